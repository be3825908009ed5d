"""When a new process tries the driver, and when none may."""

from __future__ import annotations

import sys
import threading

import pytest

from watchdog.nvml import init_check


@pytest.fixture
def storage(monkeypatch):
    """It hangs in each start of a process. Lists the threads that were caught."""
    caught, back = [], threading.Event()

    def launch(*_):
        caught.append(threading.current_thread())
        assert caught[-1] is not threading.main_thread()
        back.wait()
        raise OSError("stale file handle")

    monkeypatch.setattr(init_check, "spawn_child", launch)
    yield caught, back
    back.set()


def join():
    for thread in threading.enumerate():
        if thread.name == "nvml-trial":
            thread.join(60)
            assert not thread.is_alive()


def an_hour(calm):
    trials = init_check.NvmlInitCheck({}, 0)
    for now in range(3600):
        trials.tick(now, driver_healthy=calm)
    return trials


def python_is(monkeypatch, directory, script):
    python = directory / "python"
    python.write_text(f"#!/bin/sh\n{script}\n")
    python.chmod(0o700)
    monkeypatch.setattr(sys, "executable", str(python))


def test_none_is_sent_to_a_driver_that_is_not_calm(storage):
    caught, back = storage
    assert an_hour(calm=False).error is None
    back.set()
    join()
    assert not caught


def test_one_that_hangs_holds_nothing_up_and_stays_the_only_one(storage):
    caught, back = storage
    assert "does not return" in an_hour(calm=True).error
    back.set()
    join()
    assert len(caught) == 1


def test_without_a_thread_there_is_no_trial(storage, monkeypatch):
    def refuse(_):
        raise RuntimeError("can't start new thread")

    monkeypatch.setattr(threading.Thread, "start", refuse)
    assert an_hour(calm=True).error is None and not storage[0]


def test_one_that_does_not_end_is_killed(tmp_path, monkeypatch):
    python_is(monkeypatch, tmp_path, "exec /bin/sleep 600")
    trials = init_check.NvmlInitCheck({}, 0)
    trials.tick(init_check.CHECK_INTERVAL_S, driver_healthy=True)
    trials.tick(init_check.CHECK_INTERVAL_S + init_check.RETRY_INTERVAL_S, driver_healthy=True)
    join()


def test_failures_are_a_trouble_until_one_succeeds(tmp_path, monkeypatch):
    trials = init_check.NvmlInitCheck({}, 0)

    def attempt(now, script):
        python_is(monkeypatch, tmp_path, script)
        trials.tick(now, driver_healthy=True)
        join()
        trials.tick(now, driver_healthy=True)
        return trials.error

    fails = """echo '{"t": "failed", "error": "mismatch"}'; exit 3"""
    assert not attempt(300, fails) and not attempt(330, fails)
    assert attempt(360, fails).endswith("mismatch")
    assert attempt(390, "exit 1").endswith("status 1")
    assert not attempt(420, "exit 0")
