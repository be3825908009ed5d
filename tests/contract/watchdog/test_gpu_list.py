"""GPU discovery at startup, with the real pynvml and the simulated driver."""

import asyncio
import os
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from elastic_daemon.node.watchdog import gpus
from elastic_daemon.node.watchdog.gpus import GpuDiscoveryError, query_gpus
from watchdog.simulator import Simulator, driver_environment

pytestmark = pytest.mark.contract

LAST_GPU_TIMEOUT_S = 1.0


def children() -> str:
    return Path(f"/proc/self/task/{os.getpid()}/children").read_text()


@pytest.fixture
def environment(simulator: Simulator, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[dict[str, str]]:
    monkeypatch.setattr(gpus, "LAST_GPU_TIMEOUT_S", LAST_GPU_TIMEOUT_S)
    before = children()
    yield {**os.environ, **driver_environment(tmp_path)}
    assert children() == before, "a child is left behind"


def uuids(simulator: Simulator) -> list[str]:
    return [gpu.uuid for gpu in simulator.list()]


async def test_lists_all_gpus_with_their_pci_addresses(simulator: Simulator, environment: dict[str, str]) -> None:
    listing = await query_gpus(environment)
    assert [gpu.uuid for gpu in listing.gpus] == uuids(simulator)
    assert [gpu.slot for gpu in listing.gpus] == [f"00000000:0{bus}:00.0" for bus in range(1, 5)]
    assert (listing.complete, listing.unreadable) == (True, {})
    simulator.lose(1)
    assert [gpu.slot for gpu in (await query_gpus(environment)).gpus][1] == "00000000:03:00.0", "a slot does not shift"


async def test_hung_gpu_costs_little_time_and_hides_no_other(simulator: Simulator, environment: dict[str, str]) -> None:
    simulator.hang(1)
    started = time.monotonic()
    listing = await query_gpus(environment)
    assert time.monotonic() - started < gpus.LIST_TIMEOUT_S / 2
    first, second, third, fourth = uuids(simulator)
    assert [gpu.uuid for gpu in listing.gpus] == [first, None, third, fourth]
    assert listing.unreadable == {"1": "no answer"}
    simulator.heal(1)
    assert [gpu.uuid for gpu in (await query_gpus(environment)).gpus] == [first, second, third, fourth]


SERIALIZED_DRIVER = """
import threading, time, pynvml as nv
turns = [threading.Event() for _ in range(5)]
turns[0].set()
def handle(index, real=nv.nvmlDeviceGetHandleByIndex):
    turns[index].wait()
    time.sleep(0.5 if index == 1 else 0)
    turns[index + 1].set()
    return real(index)
nv.nvmlDeviceGetHandleByIndex = handle
"""


async def test_gpus_waiting_behind_a_slow_one_are_listed(
    simulator: Simulator, environment: dict[str, str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(gpus, "LAST_GPU_TIMEOUT_S", 0.1)
    (tmp_path / "sitecustomize.py").write_text(SERIALIZED_DRIVER)
    listing = await query_gpus({**environment, "PYTHONPATH": str(tmp_path)})
    assert len(listing.unreadable) <= 1, "only the last GPU has the short timeout"


async def test_gpu_that_returns_an_error_is_unreadable(
    simulator: Simulator, environment: dict[str, str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(gpus, "LAST_GPU_TIMEOUT_S", 20.0)
    simulator.hang(2)  # the GPU is listed, and then lost during the query
    query = asyncio.create_task(query_gpus(environment))
    await asyncio.sleep(2.0)
    simulator._set_fields(2, lost=1, hang=0)
    listing = await query
    assert [gpu.uuid is None for gpu in listing.gpus] == [False, False, True, False]
    assert listing.unreadable == {"2": "GPU is lost"}


async def test_discovery_fails_if_all_gpus_hang(
    simulator: Simulator, environment: dict[str, str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(gpus, "LIST_TIMEOUT_S", 3.0)
    for index in range(4):
        simulator.hang(index)
    with pytest.raises(GpuDiscoveryError, match="within 3 s"):
        await query_gpus(environment)


async def test_discovery_fails_without_a_driver(environment: dict[str, str]) -> None:
    with pytest.raises(GpuDiscoveryError, match="NVML: Driver Not Loaded"):
        await query_gpus({name: value for name, value in environment.items() if not name.startswith("ELASTIC_")})
