"""The list of GPUs at the start, by the real pynvml and the simulated driver: one that is wedged hides no other."""

from __future__ import annotations

import asyncio
import os
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from elastic_daemon.watchdog_link import gpus
from elastic_daemon.watchdog_link.gpus import GpuDiscoveryError, query_gpus
from watchdog.simulator import Simulator, driver_environment

pytestmark = pytest.mark.contract

NEXT_TIMEOUT_S = 1.0


def children() -> str:
    return Path(f"/proc/self/task/{os.getpid()}/children").read_text()


@pytest.fixture
def environment(simulator: Simulator, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[dict[str, str]]:
    monkeypatch.setattr(gpus, "LAST_GPU_TIMEOUT_S", NEXT_TIMEOUT_S)
    before = children()
    yield {**os.environ, **driver_environment(tmp_path)}
    assert children() == before, "a child is left behind"


def uuids(simulator: Simulator) -> list[str]:
    return [gpu.uuid for gpu in simulator.list()]


async def test_all_gpus_by_index_each_in_its_slot(simulator: Simulator, environment: dict[str, str]) -> None:
    listing = await query_gpus(environment)
    assert [gpu.uuid for gpu in listing.gpus] == uuids(simulator)
    assert [gpu.slot for gpu in listing.gpus] == [f"00000000:0{bus}:00.0" for bus in range(1, 5)]
    assert (listing.complete, listing.unreadable) == (True, {})
    simulator.lose(1)
    assert [gpu.slot for gpu in (await query_gpus(environment)).gpus][1] == "00000000:03:00.0", "a slot does not shift"


async def test_one_that_hangs_costs_little_and_hides_no_other(
    simulator: Simulator, environment: dict[str, str]
) -> None:
    simulator.hang(1)
    started = time.monotonic()
    listing = await query_gpus(environment)
    assert time.monotonic() - started < gpus.LIST_TIMEOUT_S / 2
    one, two, three, four = uuids(simulator)
    assert [gpu.uuid for gpu in listing.gpus] == [one, None, three, four]
    assert listing.unreadable == {"1": "no answer"}
    simulator.heal(1)
    assert [gpu.uuid for gpu in (await query_gpus(environment)).gpus] == [one, two, three, four]


ONE_AFTER_THE_OTHER = """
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


async def test_those_that_wait_behind_a_slow_one_are_listed(
    simulator: Simulator, environment: dict[str, str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(gpus, "LAST_GPU_TIMEOUT_S", 0.1)
    (tmp_path / "sitecustomize.py").write_text(ONE_AFTER_THE_OTHER)
    listing = await query_gpus({**environment, "PYTHONPATH": str(tmp_path)})
    assert len(listing.unreadable) <= 1, "only the last is in a hurry"


async def test_one_that_answers_with_an_error_is_left_out(
    simulator: Simulator, environment: dict[str, str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(gpus, "LAST_GPU_TIMEOUT_S", 20.0)
    simulator.hang(2)  # listed, and lost while it is asked
    asking = asyncio.create_task(query_gpus(environment))
    await asyncio.sleep(2.0)
    simulator._set_fields(2, lost=1, hang=0)
    listing = await asking
    assert [gpu.uuid is None for gpu in listing.gpus] == [False, False, True, False]
    assert listing.unreadable == {"2": "GPU is lost"}


async def test_where_all_hang_none_is_known(
    simulator: Simulator, environment: dict[str, str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(gpus, "LIST_TIMEOUT_S", 3.0)
    for index in range(4):
        simulator.hang(index)
    with pytest.raises(GpuDiscoveryError, match="within 3 s"):
        await query_gpus(environment)


async def test_nor_without_a_driver(environment: dict[str, str]) -> None:
    with pytest.raises(GpuDiscoveryError, match="NVML: Driver Not Loaded"):
        await query_gpus({name: value for name, value in environment.items() if not name.startswith("ELASTIC_")})
