"""Fixtures: simulated GPUs, a process that queries them through pynvml, and a disk with free space."""

import importlib.util
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace

import pytest

from elastic_daemon.patches import registry
from tests.contract.watchdog.nvml_child import FABRIC, LISTEN, NvmlChild
from watchdog.simulator import Simulator, build_libraries, create, driver_environment

VLLM = importlib.util.find_spec("vllm")  # does not import it
if VLLM is not None and not Path(str(VLLM.origin)).with_name("v1").joinpath("worker", "gpu_model_runner.py").exists():
    # Model runner V1, which vLLM 0.36 no longer has.
    collect_ignore = ["test_cpu_drafts.py", "test_runner_v1.py", "test_sampling.py", "test_seeds.py"]


@pytest.fixture
def empty_disk(monkeypatch: pytest.MonkeyPatch) -> None:
    """Host copies are refused on a file system that is 90% full, which the tests' own may be."""
    monkeypatch.setattr("shutil.disk_usage", lambda _: SimpleNamespace(free=1 << 40, used=0))


@pytest.fixture
def undo_patches(monkeypatch):
    """Undo the permanent patches that a test applies."""
    install = registry._install

    def install_temporarily(patch_id, owner, name, replacement):
        monkeypatch.setattr(owner, name, registry._stored(owner, name))
        install(patch_id, owner, name, replacement)

    monkeypatch.setattr(registry, "_installed", dict(registry._installed))
    monkeypatch.setattr(registry, "_install", install_temporarily)


@pytest.fixture(scope="session")
def driver_library() -> None:
    """Build the simulated driver if `make setup` has not."""
    build_libraries()


@pytest.fixture
def simulator(driver_library: None, tmp_path: Path) -> Iterator[Simulator]:
    with create(tmp_path, gpus=4) as simulator:
        yield simulator


@pytest.fixture
def child(simulator: Simulator, tmp_path: Path) -> Iterator[NvmlChild]:
    with NvmlChild(driver_environment(tmp_path)) as child:
        yield child


@pytest.fixture(scope="module")
def shared(driver_library: None, tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[Simulator, NvmlChild]]:
    """A shared child, for tests that undo the faults they inject."""
    directory = tmp_path_factory.mktemp("shared")
    with create(directory, gpus=4) as simulator, NvmlChild(driver_environment(directory)) as child:
        child(FABRIC)
        child(LISTEN)
        yield simulator, child
