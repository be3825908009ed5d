"""What the watchdog makes of what the polling child really sends. Time is made up; the driver is the simulated one."""

from __future__ import annotations

import json
import os
import subprocess
import sys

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
from watchdog.simulator import Feature, Simulator

sim = Simulator.open(Path(sys.argv[1]))
exec(sys.argv[2])
child = PollChild(CallPage(create_page_fd()), {}, {}, None, 0.25)
for step in sys.argv[3:]:
    exec(step)
    child._poll_all(full=True)
"""


def polls(directory, *steps, before=""):
    """The readings that are sent after each step, by GPU."""
    environment = {**os.environ, **driver_environment(directory)}
    command = [sys.executable, "-c", POLL, directory, before, *steps]
    done = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=60)
    assert done.returncode == 0, done.stderr
    return [json.loads(line)["gpus"] for line in done.stdout.splitlines()]


def verdicts(directory, sent):
    """All that are given when one poll comes each second."""
    docket = HealthTracker(load_signal_table(), VerdictPolicy(), Mode.ACT, StateStore.load(directory / "state"))
    given = []
    for now, readings in enumerate(sent):
        for gpu, reading in readings.items():
            docket.gpu_record(gpu).observer.observe(reading, now)
        docket.correlate_gpus(docket.gpus, now)
        given += [ruling.verdict for ruling in docket.evaluate(now, 1e9 + now)]
    return given


@pytest.mark.parametrize("burst", ["sim.pcie_replays(1, 600)", "sim.nvlink_errors(1, 0, 5000)"])
def test_a_counter_that_has_stopped_rising_drains_nobody(simulator, tmp_path, burst):
    sent = polls(tmp_path, "", burst, *[""] * 120)
    assert not any(sent[2:]), "nothing has changed since"
    assert verdicts(tmp_path, sent) == ["suspect", "ok"]
    assert verdicts(tmp_path, polls(tmp_path, *[burst] * 120)) == ["suspect", "drain"]


@pytest.mark.parametrize("reopen", ["", "child.reinitialize()"])
@pytest.mark.parametrize("lacks", ["0", "Feature.NVLINK_SUMS", "Feature.NVLINK_SUMS | Feature.NVLINK_ERRORS"])
def test_what_has_answered_once_is_asked_for_again(simulator, tmp_path, reopen, lacks):
    gpu = simulator.list()[1].uuid
    steps = ("", f"{reopen}\nsim.driver_error(1, 3)", "sim.heal(1)", "child.reinitialize()", "sim.remap_failure(1)")
    first, refused, again, reopened, failed = polls(tmp_path, *steps, before=f"sim.unsupported(1, {lacks})")
    assert refused[gpu]["status"] == "ok", "a GPU that says so is not lost"
    assert {"recovery", "failure", "celsius", "links"} <= refused[gpu]["errors"].keys() - refused[gpu].keys()
    assert again[gpu] == first[gpu]
    assert not reopened
    assert failed[gpu]["failure"]


def test_a_slowdown_that_cannot_be_read_any_more_drains_nobody(simulator, tmp_path):
    sent = polls(tmp_path, "sim.throttle(1)", "sim.driver_error(1, 3)", *[""] * 70)
    assert verdicts(tmp_path, sent) == ["suspect", "ok"]


def test_the_others_do_not_wait_for_all_of_a_slow_reading(simulator, tmp_path):
    gpu = simulator.list()[1].uuid
    steps = ("child._slow_reading_s = 0", "sim.temperature(1, 77); sim.remap_failure(1)", "child._slow_reading_s = 60")
    first, cut_short, whole = (sent[gpu] for sent in polls(tmp_path, *steps))
    assert cut_short["failure"]
    assert cut_short["celsius"] == first["celsius"] != whole["celsius"] == 77


ONE_LINK_SAYS = """
import pynvml as nv
def fields(handle, wanted, real=nv.nvmlDeviceGetFieldValues):
    values = real(handle, wanted)
    if wanted[0] == (nv.NVML_FI_DEV_NVLINK_GET_STATE, 0) and nv.nvmlDeviceGetIndex(handle) == 1:
        values[3].nvmlReturn = nv.NVML_ERROR_{}
    return values
nv.nvmlDeviceGetFieldValues = fields
"""


@pytest.mark.parametrize(("error", "given"), [("TIMEOUT", []), ("NOT_SUPPORTED", ["suspect", "drain"])])
def test_a_link_whose_state_cannot_be_read_is_not_down(simulator, tmp_path, error, given):
    assert verdicts(tmp_path, polls(tmp_path, "", ONE_LINK_SAYS.format(error), *[""] * 10)) == given


A_COUNTER_FLICKERS = """
import itertools, pynvml as nv
def fields(handle, wanted, real=nv.nvmlDeviceGetFieldValues, turn=itertools.cycle((True, False))):
    values = real(handle, wanted)
    of_errors = isinstance(wanted[0], tuple) and wanted[0][0] != nv.NVML_FI_DEV_NVLINK_GET_STATE
    if of_errors and nv.nvmlDeviceGetIndex(handle) == 1 and next(turn):
        max(values, key=lambda one: one.value.ullVal).nvmlReturn = nv.NVML_ERROR_TIMEOUT
    return values
nv.nvmlDeviceGetFieldValues = fields
"""


def test_old_errors_of_a_link_do_not_count_again_when_their_counter_is_back(simulator, tmp_path):
    simulator.nvlink_errors(1, 0, 10**6)
    assert verdicts(tmp_path, polls(tmp_path, "", A_COUNTER_FLICKERS, *[""] * 70)) == []
