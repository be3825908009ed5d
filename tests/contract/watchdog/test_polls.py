"""Verdicts from the real poller's output, with the simulated driver and simulated time."""

import json
import os
import subprocess
import sys
from itertools import groupby

import pytest

from watchdog.policy.signals import load_signal_table
from watchdog.policy.state import StateStore
from watchdog.policy.tracker import HealthTracker, Mode
from watchdog.policy.verdict import VerdictPolicy
from watchdog.simulator import driver_environment

pytestmark = [pytest.mark.contract, pytest.mark.usefixtures("driver_library")]

POLL = """
import sys
from pathlib import Path
from watchdog.nvml.call_page import CallPage, create_page_fd
from watchdog.nvml.child_main import PollChild
from watchdog.simulator import Simulator
from watchdog.simulator.state_file import Feature

sim = Simulator.open(Path(sys.argv[1]))
exec(sys.argv[2])
child = PollChild(CallPage(create_page_fd()), {}, {}, None, 0.25)
for step in sys.argv[3:]:
    exec(step)
    child._poll_all(full=True)
"""


def polls(directory, *steps, before=""):
    """Return the readings that the poller sends after each step, by GPU."""
    environment = {**os.environ, **driver_environment(directory)}
    command = [sys.executable, "-c", POLL, directory, before, *steps]
    result = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=60)
    assert result.returncode == 0, result.stderr
    return [json.loads(line)["gpus"] for line in result.stdout.splitlines()]


def verdicts(directory, sent):
    """Return each change of verdict that results from one poll per second."""
    tracker = HealthTracker(load_signal_table(), VerdictPolicy(), Mode.ACT, StateStore.load(directory / "state"))
    issued = []
    for now, readings in enumerate(sent):
        for gpu, reading in readings.items():
            tracker.gpu_record(gpu).observer.observe(reading, now)
        tracker.correlate_gpus(tracker.gpus, now)
        issued += [update.verdict for update in tracker.evaluate(now, 1e9 + now)]
    return [verdict for verdict, _ in groupby(issued)]


@pytest.mark.parametrize("burst", ["sim.pcie_replays(1, 600)", "sim.nvlink_errors(1, 0, 5000)"])
def test_counter_that_stops_rising_drains_no_gpu(simulator, tmp_path, burst):
    sent = polls(tmp_path, "", burst, *[""] * 120)
    assert not any(sent[2:]), "nothing has changed since"
    assert verdicts(tmp_path, sent) == ["suspect", "ok"]
    assert verdicts(tmp_path, polls(tmp_path, *[burst] * 120)) == ["suspect", "drain"]


@pytest.mark.parametrize("reopen", ["", "child.reinitialize()"])
@pytest.mark.parametrize("unsupported", ["0", "Feature.NVLINK_SUMS", "Feature.NVLINK_SUMS | Feature.NVLINK_ERRORS"])
def test_query_that_once_worked_is_retried(simulator, tmp_path, reopen, unsupported):
    gpu = simulator.list()[1].uuid
    steps = ("", f"{reopen}\nsim.driver_error(1, 3)", "sim.heal(1)", "child.reinitialize()", "sim.remap_failure(1)")
    first, refused, healed, reopened, failed = polls(tmp_path, *steps, before=f"sim.unsupported(1, {unsupported})")
    assert refused[gpu]["status"] == "ok", "an unsupported query does not mean a lost GPU"
    assert {"recovery", "failure", "celsius", "links"} <= refused[gpu]["errors"].keys() - refused[gpu].keys()
    assert healed[gpu] == first[gpu]
    assert not reopened
    assert failed[gpu]["failure"]


def test_throttling_that_becomes_unreadable_drains_no_gpu(simulator, tmp_path):
    sent = polls(tmp_path, "sim.throttle(1)", "sim.driver_error(1, 3)", *[""] * 70)
    assert verdicts(tmp_path, sent) == ["suspect", "ok"]


def test_slow_gpu_skips_the_rest_of_a_full_reading(simulator, tmp_path):
    gpu = simulator.list()[1].uuid
    steps = ("child._slow_reading_s = 0", "sim.temperature(1, 77); sim.remap_failure(1)", "child._slow_reading_s = 60")
    first, cut_short, complete = (sent[gpu] for sent in polls(tmp_path, *steps))
    assert cut_short["failure"]
    assert cut_short["celsius"] == first["celsius"] != complete["celsius"] == 77


ONE_LINK_FAILS = """
import pynvml as nv
def fields(handle, wanted, real=nv.nvmlDeviceGetFieldValues):
    values = real(handle, wanted)
    if wanted[0] == (nv.NVML_FI_DEV_NVLINK_GET_STATE, 0) and nv.nvmlDeviceGetIndex(handle) == 1:
        values[3].nvmlReturn = nv.NVML_ERROR_{}
    return values
nv.nvmlDeviceGetFieldValues = fields
"""


@pytest.mark.parametrize(("error", "expected"), [("TIMEOUT", []), ("NOT_SUPPORTED", ["suspect", "drain"])])
def test_unreadable_link_is_not_down(simulator, tmp_path, error, expected):
    assert verdicts(tmp_path, polls(tmp_path, "", ONE_LINK_FAILS.format(error), *[""] * 10)) == expected


FLICKERING_COUNTER = """
import itertools, pynvml as nv
def fields(handle, wanted, real=nv.nvmlDeviceGetFieldValues, turn=itertools.cycle((True, False))):
    values = real(handle, wanted)
    is_counter = isinstance(wanted[0], tuple) and wanted[0][0] != nv.NVML_FI_DEV_NVLINK_GET_STATE
    if is_counter and nv.nvmlDeviceGetIndex(handle) == 1 and next(turn):
        max(values, key=lambda field: field.value.ullVal).nvmlReturn = nv.NVML_ERROR_TIMEOUT
    return values
nv.nvmlDeviceGetFieldValues = fields
"""


def test_returning_counter_does_not_count_old_errors_again(simulator, tmp_path):
    simulator.nvlink_errors(1, 0, 10**6)
    assert verdicts(tmp_path, polls(tmp_path, "", FLICKERING_COUNTER, *[""] * 70)) == []
