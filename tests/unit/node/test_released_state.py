"""The state directory of commit 18bd18e opens unchanged. That commit's code wrote the files, so never edit them."""

import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from elastic_daemon.node.runtime.state_files import load_barred, load_target
from elastic_daemon.settings.schema import Settings
from watchdog.policy import state
from watchdog.policy.evidence import Topology
from watchdog.policy.verdict import GpuHistory, Verdict

RELEASED = Path(__file__).parent / "data" / "state_18bd18e"
GPU = "GPU-00000000-0000-0000-0000-000000000001"
BOOT_ID = "11111111-2222-3333-4444-555555555555"
SEEN = 1799000000.0


def contents(directory: Path) -> dict[str, bytes]:
    return {path.name: path.read_bytes() for path in directory.iterdir()}


@pytest.fixture
def directory(tmp_path: Path) -> Iterator[Path]:
    copy = shutil.copytree(RELEASED, tmp_path / "state")
    yield copy
    assert contents(copy) == contents(RELEASED), "loading must not rewrite a file or move it aside"


def test_target_and_barred_gpus(directory: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The hostname differs, so the target is recognized by its model and size."""
    monkeypatch.setenv("STATE_DIRECTORY", str(directory))
    settings = Settings(model="org/model", data_parallel_size=8, device="cuda")
    assert load_target(settings) == 6
    assert load_barred(settings) == {GPU: "its ranks kept failing"}


def test_watchdog_state(directory: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (boot_id := tmp_path / "boot_id").write_text(BOOT_ID)
    monkeypatch.setattr(state, "BOOT_ID_PATH", boot_id)
    store = state.StateStore.load(directory)
    record = store.get_record(GPU)
    assert (record.verdict, record.seen) == (Verdict.EXCLUDE, SEEN)
    assert record.history == GpuHistory((SEEN - 3, SEEN - 2, SEEN - 1), (SEEN - 4,), quarantined=SEEN - 1)
    assert (store.get_topology(GPU), store.get_topology_fault(GPU)) == (Topology(18, True), "fabric_unhealthy")
