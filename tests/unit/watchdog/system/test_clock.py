"""Stored times, and those that cross processes, keep their ages when the time of day steps."""

import json
import os
import time

import pytest

from elastic_daemon.controller import protocol as p
from elastic_daemon.node.runtime.state_files import load_incidents, save_incidents
from elastic_daemon.settings.schema import Settings
from tests.support.clock import STEPS_S, step_clock
from watchdog.bindings import parse_bindings
from watchdog.policy.state import STATE_FILE_NAME, StateStore
from watchdog.policy.verdict import VerdictPolicy
from watchdog.status import status_age_s, status_path, touch_status, write_status
from watchdog.system import clock
from watchdog.system.clock import describe_clock, steady_time

pytestmark = pytest.mark.parametrize("step_s", STEPS_S)


def start_process(monkeypatch, *, after_reboot=False):
    monkeypatch.setattr(clock, "_ORIGIN", time.time() - time.monotonic())
    if after_reboot:
        monkeypatch.setattr(clock, "_BOOT_ID", "another")


@pytest.mark.parametrize("is_saved_first", [True, False])
def test_failures_keep_their_age_in_the_next_watchdog(tmp_path, monkeypatch, step_s, is_saved_first):
    policy, state = VerdictPolicy(quarantine_failures=2), StateStore.load(tmp_path)
    assert not state.add_failure("GPU-a", policy, steady_time() - 100)
    state.save()
    step_clock(monkeypatch, step_s)
    if not is_saved_first:
        state.save()
    start_process(monkeypatch)
    state = StateStore.load(tmp_path)
    assert steady_time() - state.get_record("GPU-a").history.failures[0] == pytest.approx(100, abs=20)
    assert state.add_failure("GPU-a", policy, steady_time())


def test_next_boot_gets_times_from_the_corrected_clock(tmp_path, monkeypatch, step_s):
    state = StateStore.load(tmp_path)
    state.add_restart("GPU-a", steady_time() - 100)
    step_clock(monkeypatch, step_s)
    state.save()
    [stored] = json.loads((tmp_path / STATE_FILE_NAME).read_text())["gpus"]["GPU-a"]["restarts"]
    assert time.time() - stored == pytest.approx(100, abs=20)
    start_process(monkeypatch, after_reboot=True)
    [loaded] = StateStore.load(tmp_path).get_record("GPU-a").history.restarts
    assert steady_time() - loaded == pytest.approx(100, abs=20)


def test_incidents_keep_their_age_in_the_next_daemon(tmp_path, monkeypatch, step_s):
    settings, at = Settings(state_dir=tmp_path), time.monotonic() - 100
    save_incidents(settings, [p.Incident(0, 1, "GPU-a", p.CorruptionCause.AUDIT, at)], ["GPU-a"])
    step_clock(monkeypatch, step_s)
    start_process(monkeypatch)
    assert load_incidents(settings)[0].at == pytest.approx(at, abs=0.1)


def test_release_keeps_its_age_in_a_watchdog_that_started_later(monkeypatch, step_s):
    body = {"epoch": 1, "ranks": [], "released": {"GPU-a": steady_time() - 100}, "clock": describe_clock()}
    step_clock(monkeypatch, step_s)
    start_process(monkeypatch)
    assert steady_time() - parse_bindings(body).released["GPU-a"] == pytest.approx(100, abs=20)


def test_status_keeps_its_age(tmp_path, monkeypatch, step_s):
    write_status(tmp_path, {})
    os.utime(status_path(tmp_path), (time.time() - 100,) * 2)
    step_clock(monkeypatch, step_s)
    start_process(monkeypatch)
    assert status_age_s(tmp_path) == pytest.approx(100, abs=20)
    touch_status(tmp_path)
    assert status_age_s(tmp_path) == pytest.approx(0, abs=20)
