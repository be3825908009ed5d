"""How a GPU is read through pynvml where it answers some things differently, or not at all."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from watchdog.policy.evidence import EvidenceLog, GpuObserver
from watchdog.policy.signals import load_signal_table
from watchdog.simulator import Feature, Simulator, driver_environment

pytestmark = [pytest.mark.contract, pytest.mark.usefixtures("driver_library")]

READ = """
import json, sys
from watchdog.nvml.call_page import CallPage, create_page_fd
from watchdog.nvml.driver import NvmlDriver
from watchdog.nvml.enumeration import parse_gpu_slots

def told(driver):
    gpus = [{"uuid": gpu.uuid, "reading": reading(gpu), "missing": sorted(gpu.unsupported)} for gpu in driver.gpus]
    return {"gpus": gpus, "absent": sorted(driver.absent), "unreadable": sorted(driver.unreadable)}

def reading(gpu):
    try:
        return {**gpu.read_fast(), **gpu.read_slow()}
    except Exception as error:
        return str(error)

known, skip, only = map(parse_gpu_slots, sys.argv[1:])
driver = NvmlDriver(CallPage(create_page_fd()), known, skip, next(iter(only), None))
print(json.dumps(told(driver)))
driver.register_events()
driver.close()
"""


def read(directory: Path, known: str = "", skip: str = "", only: str = "") -> dict[str, Any]:
    environment = {**os.environ, **driver_environment(directory)}
    done = subprocess.run(
        [sys.executable, "-c", READ, known, skip, only], env=environment, capture_output=True, text=True, timeout=30
    )
    assert done.returncode == 0, done.stderr
    said: dict[str, Any] = json.loads(done.stdout)
    return said


@pytest.mark.parametrize(
    ("lacks", "name", "count"),
    [
        (Feature(0), "link_errors", 15),
        (Feature.NVLINK_SUMS, "link_errors", 15),
        (Feature.NVLINK_SUMS | Feature.NVLINK_ERRORS, "link_recoveries", 5),
        (Feature.NVLINK, None, 0),
    ],
)
def test_nvlink_errors_are_counted_as_the_gpu_tells_them(
    simulator: Simulator, tmp_path: Path, lacks: Feature, name: str | None, count: int
) -> None:
    """On all links at once, link by link, or as the recoveries that Blackwell counts instead."""
    simulator.unsupported(1, lacks)
    simulator.nvlink_errors(1, 3, 2)
    simulator.nvlink_errors(1, 7, 3)
    gpu = read(tmp_path)["gpus"][1]
    counted = {one: value for one, value in gpu["reading"].items() if one in ("link_errors", "link_recoveries")}
    assert counted == ({name: count} if name else {})
    assert ("link_recoveries" in gpu["missing"]) == (name is None), "what it lacks is said once, and no more than that"
    log = EvidenceLog()
    observer = GpuObserver(load_signal_table(), log)
    for now, more in ((0.0, 0), (1.0, 50_000)):
        observer.observe({"status": "ok", **({name: count + more} if name else {})}, now)
    expected = {"link_errors": {"nvlink_error_rate"}, "link_recoveries": {"nvlink_recovery_rate"}}
    assert {one.signal for one in log.entries(1.0)} == expected.get(name or "", set())


def test_gpus_are_found_by_their_slots_beside_one_that_hangs(simulator: Simulator, tmp_path: Path) -> None:
    uuids = [gpu.uuid for gpu in simulator.list()]
    slots = [f"00000000:{place:02X}:00.0" for place in range(1, 5)]
    first, second, third, fourth = (f"{uuid}@{slot}" for uuid, slot in zip(uuids, slots, strict=True))
    simulator.hang(0)
    new = simulator.replace(2)

    said = read(tmp_path, f"{first},{second},{third},{fourth}", first)
    assert {gpu["uuid"] for gpu in said["gpus"]} == {uuids[1], uuids[3], new}
    assert said["absent"] == [uuids[2]]

    assert read(tmp_path, third, "", uuids[2]) == {"gpus": [], "absent": [uuids[2]], "unreadable": []}
    assert [gpu["uuid"] for gpu in read(tmp_path, fourth, "", uuids[3])["gpus"]] == [uuids[3]]

    unplaced = read(tmp_path, f"{uuids[3]},GPU-gone", "index:0")
    assert {gpu["uuid"] for gpu in unplaced["gpus"]} == {uuids[1], uuids[3], new}
    assert unplaced["absent"] == [], "it may be the one that hangs"


def test_a_gpu_of_which_something_can_be_read_is_no_failing_one(simulator: Simulator, tmp_path: Path) -> None:
    simulator.driver_error(1)
    readings = [gpu["reading"] for gpu in read(tmp_path)["gpus"]]
    assert readings[1] == "Unknown Error"
    assert readings[0]["recovery"] == 0


def test_which_links_lead_to_which_gpu(simulator: Simulator, tmp_path: Path) -> None:
    for gpu in range(4):
        simulator.unsupported(gpu, Feature.NVSWITCH)
    simulator.lose(2)
    switched = read(tmp_path)["gpus"]
    readings = {gpu["uuid"]: gpu["reading"] for gpu in switched}
    first, _, _, fourth = (gpu.uuid for gpu in simulator.list())
    assert readings[first]["peers"] == {"00000000:02:00.0": (1 << 18) - 1}
    assert (readings[fourth]["links"], readings[fourth]["peers"]) == (0, {}), "its peer is gone"
    simulator.unsupported(0, Feature(0))
    assert read(tmp_path)["gpus"][0]["reading"]["peers"] == {}
