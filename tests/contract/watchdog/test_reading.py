"""Reading GPUs through pynvml when some queries are unsupported or fail."""

import json
import os
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from watchdog.policy.evidence import EvidenceLog, GpuObserver
from watchdog.policy.signals import load_signal_table
from watchdog.simulator import Simulator, driver_environment
from watchdog.simulator.state_file import Feature

pytestmark = [pytest.mark.contract, pytest.mark.usefixtures("driver_library")]

READ = """
import json, sys
from watchdog.nvml.call_page import CallPage, create_page_fd
from watchdog.nvml.driver import NvmlDriver
from watchdog.nvml.enumeration import parse_gpu_slots

def describe(driver):
    gpus = [{"uuid": gpu.uuid, "reading": reading(gpu), "missing": sorted(gpu.unsupported)} for gpu in driver.gpus]
    return {"gpus": gpus, "absent": sorted(driver.absent), "unreadable": sorted(driver.unreadable)}

def reading(gpu):
    try:
        return {**gpu.read_fast(), **gpu.read_slow()}
    except Exception as error:
        return str(error)

known, skip, only = map(parse_gpu_slots, sys.argv[1:])
driver = NvmlDriver(CallPage(create_page_fd()), known, skip, next(iter(only), None))
print(json.dumps(describe(driver)))
driver.register_events()
driver.close()
"""


def read(directory: Path, known: str = "", skip: str = "", only: str = "") -> dict[str, Any]:
    environment = {**os.environ, **driver_environment(directory)}
    result = subprocess.run(
        [sys.executable, "-c", READ, known, skip, only], env=environment, capture_output=True, text=True, timeout=30
    )
    assert result.returncode == 0, result.stderr
    output: dict[str, Any] = json.loads(result.stdout)
    return output


@pytest.mark.parametrize(
    ("unsupported", "name", "count"),
    [
        (Feature(0), "link_errors", 15),
        (Feature.NVLINK_SUMS, "link_errors", 15),
        (Feature.NVLINK_SUMS | Feature.NVLINK_ERRORS, "link_recoveries", 5),
        (Feature.NVLINK, None, 0),
    ],
)
def test_nvlink_errors_use_the_supported_counters(
    simulator: Simulator, tmp_path: Path, unsupported: Feature, name: str | None, count: int
) -> None:
    """The options are a total of all links, per-link errors, or Blackwell's recoveries."""
    simulator.unsupported(1, unsupported)
    simulator.nvlink_errors(1, 3, 2)
    simulator.nvlink_errors(1, 7, 3)
    gpu = read(tmp_path)["gpus"][1]
    counted = {field: value for field, value in gpu["reading"].items() if field in ("link_errors", "link_recoveries")}
    assert counted == ({name: count} if name else {})
    assert ("link_recoveries" in gpu["missing"]) == (name is None)
    log = EvidenceLog()
    observer = GpuObserver(load_signal_table(), log)
    for now, increase in ((0.0, 0), (1.0, 50_000)):
        observer.observe({"status": "ok", **({name: count + increase} if name else {})}, now)
    expected = {"link_errors": {"nvlink_error_rate"}, "link_recoveries": {"nvlink_recovery_rate"}}
    assert {item.signal for item in log.entries(1.0)} == expected.get(name or "", set())


def test_gpus_are_opened_by_slot_next_to_a_hung_one(simulator: Simulator, tmp_path: Path) -> None:
    uuids = [gpu.uuid for gpu in simulator.list()]
    slots = [f"00000000:{bus:02X}:00.0" for bus in range(1, 5)]
    first, second, third, fourth = (f"{uuid}@{slot}" for uuid, slot in zip(uuids, slots, strict=True))
    simulator.hang(0)
    new = simulator.replace(2)

    output = read(tmp_path, f"{first},{second},{third},{fourth}", first)
    assert {gpu["uuid"] for gpu in output["gpus"]} == {uuids[1], uuids[3], new}
    assert output["absent"] == [uuids[2]]

    assert read(tmp_path, third, "", uuids[2]) == {"gpus": [], "absent": [uuids[2]], "unreadable": []}
    assert [gpu["uuid"] for gpu in read(tmp_path, fourth, "", uuids[3])["gpus"]] == [uuids[3]]

    without_slots = read(tmp_path, f"{uuids[3]},GPU-gone", "index:0")
    assert {gpu["uuid"] for gpu in without_slots["gpus"]} == {uuids[1], uuids[3], new}
    assert without_slots["absent"] == [], "it may be the one that hangs"


def test_errors_on_one_gpu_leave_the_others_readable(simulator: Simulator, tmp_path: Path) -> None:
    simulator.driver_error(1)
    readings = [gpu["reading"] for gpu in read(tmp_path)["gpus"]]
    assert readings[1] == "Unknown Error"
    assert readings[0]["recovery"] == 0


def test_peers_of_gpu_to_gpu_links(simulator: Simulator, tmp_path: Path) -> None:
    for gpu in range(4):
        simulator.unsupported(gpu, Feature.NVSWITCH)
    simulator.lose(2)
    gpus = read(tmp_path)["gpus"]
    readings = {gpu["uuid"]: gpu["reading"] for gpu in gpus}
    first, _, _, fourth = (gpu.uuid for gpu in simulator.list())
    assert readings[first]["peers"] == {"00000000:02:00.0": (1 << 18) - 1}
    assert (readings[fourth]["links"], readings[fourth]["peers"]) == (0, {}), "its peer is gone"
    simulator.unsupported(0, Feature(0))
    assert read(tmp_path)["gpus"][0]["reading"]["peers"] == {}
