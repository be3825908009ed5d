"""Processes that the watchdog starts while the storage that Python is on hangs."""

from __future__ import annotations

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
from watchdog.nvml.monitor import NvmlMonitor, NvmlPolicy
from watchdog.system.linux import die_with_parent

pytestmark = pytest.mark.long

POLICY = NvmlPolicy()
NO_START = "the process that is to ask it does not start"


class Python:
    """An interpreter whose exec waits in the kernel, for a lease, until `come_back`."""

    def __init__(self, path: Path, script: str) -> None:
        self.path = path
        path.write_text(f"#!/bin/sh\n{script}\n")
        path.chmod(0o700)
        self._lease = path.open()
        fcntl.fcntl(self._lease, fcntl.F_SETSIG, signal.SIGURG)  # which ends nobody
        fcntl.fcntl(self._lease, fcntl.F_SETLEASE, fcntl.F_WRLCK)

    def is_pending(self) -> bool:
        return fcntl.fcntl(self._lease, fcntl.F_GETLEASE) != fcntl.F_WRLCK

    def come_back(self) -> None:
        self._lease.close()


@pytest.fixture
def python(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Python]:
    """What it runs says each order back, and dies with the thread that has started it."""
    echo = f"""
import json, sys
from {die_with_parent.__module__} import die_with_parent
die_with_parent({os.getpid()})
for line in sys.stdin: print(json.dumps(dict(t=line.strip())), flush=True)
"""
    hung = Python(tmp_path / "python", f"exec {sys.executable} -c '{echo}'")
    monkeypatch.setattr(sys, "executable", str(hung.path))
    yield hung
    hung.come_back()


@pytest.fixture
async def prober(python: Python) -> AsyncIterator[NvmlMonitor]:
    one = World().prober
    yield one
    one.close()
    python.come_back()
    await until(lambda: not keepers())


def keepers() -> list[threading.Thread]:
    """Each ends when it has reaped its process."""
    return [thread for thread in threading.enumerate() if thread.name in ("nvml-poll", "nvml-events")]


async def until(holds: Callable[[], object]) -> None:
    async with asyncio.timeout(30):
        while not holds():
            await asyncio.sleep(0.01)


async def test_a_late_child_hears_what_it_was_told_and_lives_until_it_is_killed(python: Python) -> None:
    said, ended = [], []
    child = ChildHandle("poll", (), {}, 0.0, lambda _, message: said.append(message["t"]), ended.append)
    child.send("first")
    await until(python.is_pending)
    assert (child.pid, child.current_call(1.0), child.is_starved(1.0)) == (None, None, False)
    python.come_back()
    await until(lambda: said)
    child.send("second")
    await until(lambda: said == ["first", "second"])
    assert keepers() and not ended
    child.kill(2.0)
    await until(lambda: ended)
    child.close()
    assert child.returncode == -signal.SIGKILL


async def test_starts_that_hang_are_a_trouble_that_blames_no_gpu_and_passes(
    prober: NvmlMonitor, python: Python
) -> None:
    prober.set_detached({GPUS[0]}, 0.0)
    for tenth in range(3000):
        prober.tick(tenth / 10)
        assert (prober.driver_error is not None) == (tenth / 10 > POLICY.cycle_timeout_s)
    await until(python.is_pending)
    late = keepers()
    assert len(late) == 3, "one for each place, however long it lasts"
    assert not (prober.pids or prober.stuck_pids or prober.sink.conditions)
    python.come_back()
    await until(lambda: not keepers())
    await until(lambda: prober.tick(300.0) or len(prober.pids) == 3 or prober.stuck_pids)
    assert not (prober.stuck_pids or prober.sink.conditions)


async def test_a_child_that_starts_after_the_end_is_killed(prober: NvmlMonitor, python: Python) -> None:
    before = set(os.listdir("/proc/self/fd"))
    prober.tick(0.0)
    await until(python.is_pending)
    prober.close()
    python.come_back()
    await until(lambda: not keepers())
    await until(lambda: len(set(os.listdir("/proc/self/fd")) - before) <= 2)  # the archive, and the listing itself


async def test_a_start_that_fails_is_tried_again_after_a_pause(prober: NvmlMonitor, python: Python) -> None:
    python.path.unlink()
    prober.tick(0.0)
    await until(lambda: prober.poller.child is None)
    assert (prober.poller.start_at, prober.driver_error) == (POLICY.restart_backoff_s[0], NO_START)


async def test_so_is_one_without_memory(prober: NvmlMonitor, monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse() -> int:
        raise MemoryError

    monkeypatch.setattr("watchdog.nvml.child_handle.source_archive_fd", refuse)
    prober.tick(0.0)
    await until(lambda: not keepers())
    await asyncio.sleep(0)  # for what they have left to the loop
    assert (prober.poller.child, prober.poller.start_at, prober.driver_error) == (
        None,
        POLICY.restart_backoff_s[0],
        NO_START,
    )


async def test_so_is_one_without_a_thread(prober: NvmlMonitor, monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(_: threading.Thread) -> None:
        raise RuntimeError("can't start new thread")

    with monkeypatch.context() as short:
        short.setattr(threading.Thread, "start", refuse)
        prober.tick(0.0)
    assert (prober.poller.child, prober.poller.start_at, prober.driver_error) == (
        None,
        POLICY.restart_backoff_s[0],
        NO_START,
    )


def test_no_line_of_the_log_waits_for_another_relay(tmp_path: Path) -> None:
    python = Python(tmp_path / "python", f'exec {sys.executable} "$@"')
    program = """
import os, sys, watchdog.system.output
from watchdog.system.logs import configure_logging, log
configure_logging()
watchdog.system.output.RELAY_RESTART_INTERVAL_S, sys.executable = 0.0, sys.argv[1]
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
            python.come_back()
        lines = process.communicate(timeout=60)[1].splitlines()
    assert [json.loads(line)["event"] for line in lines] == ["first", "second"]
