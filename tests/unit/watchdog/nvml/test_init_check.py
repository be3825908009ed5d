"""The periodic check that a new process can initialize NVML."""

import sys
import threading

import pytest

from watchdog.nvml import init_check


@pytest.fixture
def hung_storage(monkeypatch):
    """Block every process start. Yield the blocked threads and the event that unblocks them."""
    threads, unblock = [], threading.Event()

    def launch(*_):
        threads.append(threading.current_thread())
        assert threads[-1] is not threading.main_thread()
        unblock.wait()
        raise OSError("stale file handle")

    monkeypatch.setattr(init_check, "spawn_child", launch)
    yield threads, unblock
    unblock.set()


def join_attempts():
    for thread in threading.enumerate():
        if thread.name == "nvml-init-check":
            thread.join(60)
            assert not thread.is_alive()


def run_for_an_hour(driver_healthy):
    check = init_check.NvmlInitCheck({}, 0)
    for now in range(3600):
        check.tick(now, driver_healthy=driver_healthy)
    return check


def fake_python(monkeypatch, directory, script):
    python = directory / "python"
    python.write_text(f"#!/bin/sh\n{script}\n")
    python.chmod(0o700)
    monkeypatch.setattr(sys, "executable", str(python))


def test_no_attempt_while_driver_is_unhealthy(hung_storage):
    threads, unblock = hung_storage
    assert run_for_an_hour(driver_healthy=False).error is None
    unblock.set()
    join_attempts()
    assert not threads


def test_hung_start_does_not_block_and_is_not_repeated(hung_storage):
    threads, unblock = hung_storage
    assert run_for_an_hour(driver_healthy=True).error.endswith("timed out")
    unblock.set()
    join_attempts()
    assert len(threads) == 1


def test_no_attempt_without_a_thread(hung_storage, monkeypatch):
    def refuse(_):
        raise RuntimeError("can't start new thread")

    monkeypatch.setattr(threading.Thread, "start", refuse)
    assert run_for_an_hour(driver_healthy=True).error is None and not hung_storage[0]


def test_hung_attempt_is_killed(tmp_path, monkeypatch):
    fake_python(monkeypatch, tmp_path, "exec /bin/sleep 600")
    check = init_check.NvmlInitCheck({}, 0)
    check.tick(init_check.CHECK_INTERVAL_S, driver_healthy=True)
    check.tick(init_check.CHECK_INTERVAL_S + init_check.RETRY_INTERVAL_S, driver_healthy=True)
    join_attempts()


def test_repeated_failures_are_reported_until_one_succeeds(tmp_path, monkeypatch):
    check = init_check.NvmlInitCheck({}, 0)

    def attempt(now, script):
        fake_python(monkeypatch, tmp_path, script)
        check.tick(now, driver_healthy=True)
        join_attempts()
        check.tick(now, driver_healthy=True)
        return check.error

    fails = """echo '{"t": "failed", "error": "mismatch"}'; exit 3"""
    assert not attempt(300, fails) and not attempt(330, fails)
    assert attempt(360, fails).endswith("mismatch")
    assert attempt(390, "exit 1").endswith("status 1")
    assert not attempt(420, "exit 0")
