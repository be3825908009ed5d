"""The daemon's hand on a real watchdog: started, seen to live, hung, dead, and gone with its parent."""

from __future__ import annotations

import asyncio
import contextlib
import errno
import os
import re
import signal
import subprocess
import sys
import threading
from collections.abc import AsyncIterator, Callable
from pathlib import Path

import pytest

from elastic_daemon.settings.schema import WatchdogMode
from elastic_daemon.telemetry.events import EventLog
from elastic_daemon.watchdog_link import process as upkeep
from elastic_daemon.watchdog_link.gpus import create_simulated_gpus
from elastic_daemon.watchdog_link.process import WatchdogProcess, WatchdogState
from tests.contract.watchdog.fake_daemon import DaemonRoutes, serving
from tests.support import proc
from tests.support.documents import ROOT
from watchdog.simulator.simulator import state_path
from watchdog.simulator.state_file import HEADER, LAYOUT_VERSION, MAGIC
from watchdog.status import STATUS_WRITE_INTERVAL_S, read_status
from watchdog.system import linux

pytestmark = pytest.mark.contract

TIMEOUT_S = 30.0

PARENT = """
import asyncio, sys
from pathlib import Path
from elastic_daemon.telemetry.events import EventLog
from elastic_daemon.watchdog_link.process import WatchdogProcess
from elastic_daemon.settings.schema import WatchdogMode

async def main():
    home = Path(sys.argv[1])
    options = ("--simulated", "--state-dir", str(home / "state"))
    await WatchdogProcess(WatchdogMode.SPAWN, home, options, EventLog()).run()

asyncio.run(main())
"""


@pytest.fixture
def home(tmp_path: Path) -> Path:
    create_simulated_gpus(tmp_path, 2, 1, 0)
    return tmp_path


def options(home: Path) -> tuple[str, ...]:
    return ("--simulated", "--state-dir", str(home / "state"))


@contextlib.asynccontextmanager
async def tended(mode: WatchdogMode, home: Path) -> AsyncIterator[tuple[WatchdogProcess, EventLog]]:
    events = EventLog()
    process = WatchdogProcess(mode, home, options(home), events)
    task = asyncio.create_task(process.run())
    with serving(DaemonRoutes(home / "http.sock")):
        try:
            yield process, events
        finally:
            await process.close()
            await asyncio.wait_for(task, TIMEOUT_S)


async def until(condition: Callable[[], object], what: str) -> None:
    try:
        async with asyncio.timeout(TIMEOUT_S):
            while not condition():
                await asyncio.sleep(0.02)
    except TimeoutError:
        pytest.fail(f"{TIMEOUT_S:g} s without {what}")


def start(command: list[str]) -> subprocess.Popen[bytes]:
    return subprocess.Popen(command, cwd=ROOT, stderr=subprocess.DEVNULL)


async def test_killed_and_stopped_it_is_replaced_and_ends_in_order(home: Path) -> None:
    async with tended(WatchdogMode.SPAWN, home) as (process, events):
        pids = []
        for number in (signal.SIGKILL, signal.SIGSTOP):
            await until(lambda: process.state is WatchdogState.ALIVE, "a sign of life")
            assert process.error is None
            assert process.pid is not None
            pids.append(process.pid)
            os.kill(process.pid, number)
            await until(lambda: process.state is WatchdogState.DOWN, f"notice of {number.name}")
            assert process.error
        await until(lambda: process.state is WatchdogState.ALIVE, "a sign of life")
        assert process.pid is not None
        assert process.pid not in pids
        assert not proc.alive(pids)
        last = process.pid
    assert not proc.alive([last])
    assert not (home / "watchdog.json").exists(), "it had the time to clean up"
    names = [event["event"] for event in events.since(0)]
    assert names == [*["watchdog_spawned", "watchdog_alive", "watchdog_down"] * 2, "watchdog_spawned", "watchdog_alive"]


async def test_it_is_replaced_after_a_signal_that_has_no_name(home: Path) -> None:
    async with tended(WatchdogMode.SPAWN, home) as (process, events):
        await until(lambda: process.state is WatchdogState.ALIVE, "a sign of life")
        os.kill(first := process.pid, signal.SIGRTMIN + 1)
        await until(lambda: process.pid not in (None, first), "another one")
        [said] = [event for event in events.since(0) if event["event"] == "watchdog_down"]
        assert f"was killed by signal {signal.SIGRTMIN + 1}" in said["reason"]


@pytest.mark.slow
@pytest.mark.ci
async def test_a_driver_that_tells_it_nothing_is_told_of(home: Path) -> None:
    """As after an update of the driver without a reboot: who has it open goes on, who opens it anew is refused."""
    async with tended(WatchdogMode.SPAWN, home) as (process, events):
        await until(
            lambda: process.state is WatchdogState.ALIVE and read_status(home)["gpus"], "a watchdog that sees GPUs"
        )
        other = home / "another version"
        other.write_bytes(HEADER.pack(MAGIC, LAYOUT_VERSION + 1, 100))
        os.replace(other, state_path(home))
        for pid in read_status(home)["driver"]["children"].values():
            os.kill(pid, signal.SIGKILL)
        await until(lambda: process.error, "trouble")
        assert process.error is not None
        assert re.fullmatch("the watchdog cannot use the driver: .* version mismatch.*", process.error)
        assert process.state is WatchdogState.ALIVE
        [said] = [event for event in events.since(0) if event["event"] == "watchdog_down"]
        assert (said["reason"], said["final"]) == (process.error, False)


async def test_one_that_cannot_reach_the_daemon_is_told_of(home: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async with tended(WatchdogMode.SPAWN, home) as (process, events):
        await until(lambda: process.state is WatchdogState.ALIVE, "a sign of life")
        (home / "http.sock").rename(home / "aside")
        monkeypatch.setattr(upkeep, "ERROR_DEBOUNCE_S", 0.0)
        await until(lambda: "cannot reach the daemon: " in (process.error or ""), "trouble")
        assert events.since(0)[-1]["event"] == "watchdog_down"
        (home / "aside").rename(home / "http.sock")
        await until(lambda: process.error is None, "its end")


async def test_it_goes_on_where_it_cannot_write_its_status(home: Path) -> None:
    async with tended(WatchdogMode.SPAWN, home) as (process, _):
        await until(lambda: process.state is WatchdogState.ALIVE, "a sign of life")
        path = home / "watchdog.json"
        path.unlink()
        path.mkdir()
        await asyncio.sleep(2 * STATUS_WRITE_INTERVAL_S)
        pid = process.pid
        path.rmdir()
        await until(path.exists, "a status")
        assert read_status(home)["pid"] == pid


async def test_external_is_only_watched(home: Path) -> None:
    async with tended(WatchdogMode.EXTERNAL, home) as (process, _):
        command = [sys.executable, "-m", "watchdog.cli", "run", "--runtime-dir", str(home), *options(home)]
        other = start(command)
        try:
            await until(lambda: process.state is WatchdogState.ALIVE, "a sign of life of another's watchdog")
            assert process.pid is None
            other.send_signal(signal.SIGSTOP)
            await until(lambda: process.state is WatchdogState.DOWN, "notice that it hangs")
            other.send_signal(signal.SIGCONT)
            await until(lambda: process.state is WatchdogState.ALIVE, "notice that it goes on")
        finally:
            other.send_signal(signal.SIGCONT)
            other.terminate()
            assert other.wait(TIMEOUT_S) == 0


async def test_it_dies_with_a_supervisor_that_is_killed(home: Path) -> None:
    parent = start([sys.executable, "-c", PARENT, str(home)])
    try:
        await until((home / "watchdog.json").exists, "a watchdog")
        status = read_status(home)
        pids = [status["pid"], *status["driver"]["children"].values()]
        assert proc.alive(pids) == pids
    finally:
        parent.kill()
        parent.wait()
    await until(lambda: not proc.alive(pids), "the end of the watchdog and its children")


async def test_a_start_that_hangs_holds_up_neither_the_loop_nor_the_end(home: Path, monkeypatch) -> None:
    hangs, goes_on, started = threading.Event(), threading.Event(), []

    class Slow(subprocess.Popen):
        def __init__(self, *arguments, **options) -> None:
            hangs.set()
            assert goes_on.wait(TIMEOUT_S)
            super().__init__(*arguments, **options)
            started.append(self)

    monkeypatch.setattr(subprocess, "Popen", Slow)
    async with tended(WatchdogMode.SPAWN, home) as (process, _):
        await until(hangs.is_set, "a start")
        await process.close()
        goes_on.set()
    await until(lambda: started[0].returncode == -signal.SIGKILL, "the end of one that came too late")


async def test_one_that_cannot_be_held_for_lack_of_descriptors_is_ended_and_replaced(home: Path, monkeypatch) -> None:
    unheld = []

    def refuse(pid: int) -> int:
        unheld.append(pid)
        monkeypatch.undo()
        raise OSError(errno.EMFILE, os.strerror(errno.EMFILE))

    monkeypatch.setattr(linux, "pidfd_open", refuse)
    async with tended(WatchdogMode.SPAWN, home) as (process, events):
        await until(lambda: process.pid, "another one")
        await until(lambda: not proc.alive(unheld), "the end of the first")
        assert "cannot be started: Too many open files" in events.since(0)[0]["reason"]
