"""Starting child processes while the storage that holds the interpreter hangs."""

import asyncio
import fcntl
import json
import os
import signal
import subprocess
import sys
import threading
from collections.abc import AsyncIterator, Callable, Iterator
from pathlib import Path

import pytest

from tests.unit.watchdog.nvml.fake_children import GPUS, World
from watchdog.nvml.child_handle import ChildHandle
from watchdog.nvml.monitor import START_FAILED_REASON, NvmlMonitor, NvmlPolicy
from watchdog.system.linux import die_with_parent

pytestmark = pytest.mark.long

POLICY = NvmlPolicy()


class HungPython:
    """An interpreter whose exec blocks in the kernel, on a file lease, until `unblock`."""

    def __init__(self, path: Path, script: str) -> None:
        self.path = path
        path.write_text(f"#!/bin/sh\n{script}\n")
        path.chmod(0o700)
        self._lease = path.open()
        fcntl.fcntl(self._lease, fcntl.F_SETSIG, signal.SIGURG)  # SIGURG is ignored by default
        fcntl.fcntl(self._lease, fcntl.F_SETLEASE, fcntl.F_WRLCK)

    def is_pending(self) -> bool:
        return fcntl.fcntl(self._lease, fcntl.F_GETLEASE) != fcntl.F_WRLCK

    def unblock(self) -> None:
        self._lease.close()


@pytest.fixture
def python(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[HungPython]:
    """The child echoes each command, and dies with the thread that started it."""
    echo = f"""
import json, sys
from {die_with_parent.__module__} import die_with_parent
die_with_parent({os.getpid()})
for line in sys.stdin: print(json.dumps(dict(t=line.strip())), flush=True)
"""
    hung = HungPython(tmp_path / "python", f"exec {sys.executable} -c '{echo}'")
    monkeypatch.setattr(sys, "executable", str(hung.path))
    yield hung
    hung.unblock()


@pytest.fixture
async def monitor(python: HungPython) -> AsyncIterator[NvmlMonitor]:
    monitor = World().monitor
    yield monitor
    monitor.close()
    python.unblock()
    await until(lambda: not child_threads())


def child_threads() -> list[threading.Thread]:
    """Return the children's threads, each of which exits once it has reaped its process."""
    return [thread for thread in threading.enumerate() if thread.name in ("nvml-poll", "nvml-events")]


async def until(condition: Callable[[], object]) -> None:
    async with asyncio.timeout(30):
        while not condition():
            await asyncio.sleep(0.01)


async def test_late_child_receives_earlier_commands_and_lives_until_killed(python: HungPython) -> None:
    messages, exited = [], []
    child = ChildHandle("poll", (), {}, 0.0, lambda _, message: messages.append(message["t"]), exited.append)
    child.send("first")
    await until(python.is_pending)
    assert (child.pid, child.current_call(1.0), child.is_starved(1.0)) == (None, None, False)
    python.unblock()
    await until(lambda: messages)
    child.send("second")
    await until(lambda: messages == ["first", "second"])
    assert child_threads() and not exited
    child.kill(2.0)
    await until(lambda: exited)
    child.close()
    assert child.returncode == -signal.SIGKILL


async def test_hung_starts_are_a_temporary_driver_error_and_blame_no_gpu(
    monitor: NvmlMonitor, python: HungPython
) -> None:
    monitor.set_detached({GPUS[0]}, 0.0)
    for tenth in range(3000):
        monitor.tick(tenth / 10)
        assert (monitor.driver_error is not None) == (tenth / 10 > POLICY.cycle_timeout_s)
    await until(python.is_pending)
    threads = child_threads()
    assert len(threads) == 3, "one per child, however long the storage hangs"
    assert not (monitor.pids or monitor.stuck_pids or monitor.sink.conditions)
    python.unblock()
    await until(lambda: not child_threads())
    await until(lambda: monitor.tick(300.0) or len(monitor.pids) == 3 or monitor.stuck_pids)
    assert not (monitor.stuck_pids or monitor.sink.conditions)


async def test_child_that_starts_after_close_is_killed(monitor: NvmlMonitor, python: HungPython) -> None:
    before = set(os.listdir("/proc/self/fd"))
    monitor.tick(0.0)
    await until(python.is_pending)
    monitor.close()
    python.unblock()
    await until(lambda: not child_threads())
    await until(lambda: len(set(os.listdir("/proc/self/fd")) - before) <= 2)  # the archive, and the listing itself


async def test_failed_start_is_retried_after_backoff(monitor: NvmlMonitor, python: HungPython) -> None:
    python.path.unlink()
    monitor.tick(0.0)
    await until(lambda: monitor.poller.child is None)
    assert (monitor.poller.start_at, monitor.driver_error) == (POLICY.restart_backoff_s[0], START_FAILED_REASON)


async def test_start_without_memory_is_retried_after_backoff(
    monitor: NvmlMonitor, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse() -> int:
        raise MemoryError

    monkeypatch.setattr("watchdog.nvml.child_handle.source_archive_fd", refuse)
    monitor.tick(0.0)
    await until(lambda: not child_threads())
    await asyncio.sleep(0)  # run the callbacks that the threads scheduled
    assert (monitor.poller.child, monitor.poller.start_at, monitor.driver_error) == (
        None,
        POLICY.restart_backoff_s[0],
        START_FAILED_REASON,
    )


async def test_start_without_a_thread_is_retried_after_backoff(
    monitor: NvmlMonitor, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(_: threading.Thread) -> None:
        raise RuntimeError("can't start new thread")

    with monkeypatch.context() as patch:
        patch.setattr(threading.Thread, "start", refuse)
        monitor.tick(0.0)
    assert (monitor.poller.child, monitor.poller.start_at, monitor.driver_error) == (
        None,
        POLICY.restart_backoff_s[0],
        START_FAILED_REASON,
    )


def test_logging_does_not_wait_for_relay_restart(tmp_path: Path) -> None:
    python = HungPython(tmp_path / "python", f'exec {sys.executable} "$@"')
    program = """
import os, sys
from watchdog.system.logs import configure_logging, log
configure_logging()
sys.executable = sys.argv[1]
relay = int(open(f"/proc/self/task/{os.getpid()}/children").read())
os.kill(relay, 9)
os.waitid(os.P_PID, relay, os.WEXITED | os.WNOWAIT)
log.info("first")
log.info("second")
open(sys.argv[2], "w").close()
"""
    command = [sys.executable, "-c", program, python.path, tmp_path / "logged"]
    with subprocess.Popen(command, env={}, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE) as process:
        try:
            asyncio.run(until(lambda: python.is_pending() and (tmp_path / "logged").exists()))
        finally:
            python.unblock()
        lines = process.communicate(timeout=60)[1].splitlines()
    assert [json.loads(line)["event"] for line in lines] == ["first", "second"]
