"""WatchdogProcess with a real watchdog: start, heartbeat, hang, crash and the exit of its parent."""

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

from elastic_daemon.node.watchdog.gpus import create_simulated_gpus
from elastic_daemon.node.watchdog.process import WatchdogProcess, WatchdogState
from elastic_daemon.settings.schema import WatchdogMode
from elastic_daemon.telemetry.events import EventLog
from tests.contract.watchdog.fake_daemon import DaemonRoutes, serving
from tests.support import proc
from tests.support.documents import ROOT
from watchdog.simulator.simulator import state_path
from watchdog.simulator.state_file import HEADER, LAYOUT_VERSION, MAGIC
from watchdog.status import STATUS_WRITE_INTERVAL_S, read_status

pytestmark = [pytest.mark.contract, pytest.mark.long]

TIMEOUT_S = 30.0

PARENT = """
import asyncio, sys
from pathlib import Path
from elastic_daemon.telemetry.events import EventLog
from elastic_daemon.node.watchdog.process import WatchdogProcess
from elastic_daemon.settings.schema import WatchdogMode

async def main():
    runtime_dir = Path(sys.argv[1])
    options = ("--simulated", "--state-dir", str(runtime_dir / "state"))
    await WatchdogProcess(WatchdogMode.SPAWN, runtime_dir, options, EventLog()).run()

asyncio.run(main())
"""


@pytest.fixture
def runtime_dir(tmp_path: Path) -> Path:
    create_simulated_gpus(tmp_path, 2, 1, 0)
    return tmp_path


def options(runtime_dir: Path) -> tuple[str, ...]:
    return ("--simulated", "--state-dir", str(runtime_dir / "state"))


@contextlib.asynccontextmanager
async def supervised(mode: WatchdogMode, runtime_dir: Path) -> AsyncIterator[tuple[WatchdogProcess, EventLog]]:
    events = EventLog()
    process = WatchdogProcess(mode, runtime_dir, options(runtime_dir), events)
    task = asyncio.create_task(process.run())
    with serving(DaemonRoutes(runtime_dir / "http.sock")):
        try:
            yield process, events
        finally:
            await process.close()
            await asyncio.wait_for(task, TIMEOUT_S)


async def until(condition: Callable[[], object], description: str) -> None:
    try:
        async with asyncio.timeout(TIMEOUT_S):
            while not condition():
                await asyncio.sleep(0.02)
    except TimeoutError:
        pytest.fail(f"{TIMEOUT_S:g} s without {description}")


def start(command: list[str]) -> subprocess.Popen[bytes]:
    return subprocess.Popen(command, cwd=ROOT, stderr=subprocess.DEVNULL)


async def test_killed_or_stopped_watchdog_is_replaced_and_shuts_down_cleanly(runtime_dir: Path) -> None:
    async with supervised(WatchdogMode.SPAWN, runtime_dir) as (process, events):
        pids = []
        for signum in (signal.SIGKILL, signal.SIGSTOP):
            await until(lambda: process.state is WatchdogState.ALIVE, "a heartbeat")
            assert process.error is None
            assert process.pid is not None
            pids.append(process.pid)
            os.kill(process.pid, signum)
            await until(lambda: process.state is WatchdogState.DOWN, f"notice of {signum.name}")
            assert process.error
        await until(lambda: process.state is WatchdogState.ALIVE, "a heartbeat")
        assert process.pid is not None
        assert process.pid not in pids
        assert not proc.alive(pids)
        last = process.pid
    assert not proc.alive([last])
    assert not (runtime_dir / "watchdog.json").exists(), "a graceful shutdown removes the status file"
    names = [event["event"] for event in events.since(0)]
    assert names == [*["watchdog_spawned", "watchdog_alive", "watchdog_down"] * 2, "watchdog_spawned", "watchdog_alive"]


async def test_watchdog_is_replaced_after_an_unnamed_signal(runtime_dir: Path) -> None:
    async with supervised(WatchdogMode.SPAWN, runtime_dir) as (process, events):
        await until(lambda: process.state is WatchdogState.ALIVE, "a heartbeat")
        os.kill(first := process.pid, signal.SIGRTMIN + 1)
        await until(lambda: process.pid not in (None, first), "a new watchdog")
        [down] = [event for event in events.since(0) if event["event"] == "watchdog_down"]
        assert f"signal {signal.SIGRTMIN + 1}" in down["reason"]


@pytest.mark.slow
async def test_driver_error_is_reported(runtime_dir: Path) -> None:
    """After a driver update without a reboot, open handles keep working and new processes are refused."""
    async with supervised(WatchdogMode.SPAWN, runtime_dir) as (process, events):
        await until(
            lambda: process.state is WatchdogState.ALIVE and read_status(runtime_dir)["gpus"],
            "a watchdog that sees GPUs",
        )
        other = runtime_dir / "another version"
        other.write_bytes(HEADER.pack(MAGIC, LAYOUT_VERSION + 1, 100))
        os.replace(other, state_path(runtime_dir))
        for pid in read_status(runtime_dir)["driver"]["children"].values():
            os.kill(pid, signal.SIGKILL)
        await until(lambda: process.error, "an error")
        assert process.error is not None
        assert re.fullmatch(".*driver: .* version mismatch.*", process.error)
        assert process.state is WatchdogState.ALIVE
        [down] = [event for event in events.since(0) if event["event"] == "watchdog_down"]
        assert (down["reason"], down["final"]) == (process.error, False)


async def test_unreachable_daemon_is_reported(runtime_dir: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async with supervised(WatchdogMode.SPAWN, runtime_dir) as (process, events):
        await until(lambda: process.state is WatchdogState.ALIVE, "a heartbeat")
        (runtime_dir / "http.sock").rename(runtime_dir / "aside")
        monkeypatch.setattr("elastic_daemon.node.watchdog.process.ERROR_DEBOUNCE_S", 0.0)
        await until(lambda: "http.sock" in (process.error or ""), "an error")
        assert events.since(0)[-1]["event"] == "watchdog_down"
        (runtime_dir / "aside").rename(runtime_dir / "http.sock")
        await until(lambda: process.error is None, "recovery")


async def test_watchdog_survives_an_unwritable_status_file(runtime_dir: Path) -> None:
    async with supervised(WatchdogMode.SPAWN, runtime_dir) as (process, _):
        await until(lambda: process.state is WatchdogState.ALIVE, "a heartbeat")
        path = runtime_dir / "watchdog.json"
        path.unlink()
        path.mkdir()
        await asyncio.sleep(2 * STATUS_WRITE_INTERVAL_S)
        pid = process.pid
        path.rmdir()
        await until(path.exists, "a status")
        assert read_status(runtime_dir)["pid"] == pid


async def test_external_watchdog_is_only_monitored(runtime_dir: Path) -> None:
    async with supervised(WatchdogMode.EXTERNAL, runtime_dir) as (process, _):
        command = [
            sys.executable,
            "-m",
            "watchdog.cli",
            "run",
            "--runtime-dir",
            str(runtime_dir),
            *options(runtime_dir),
        ]
        other = start(command)
        try:
            await until(lambda: process.state is WatchdogState.ALIVE, "a heartbeat of the external watchdog")
            assert process.pid is None
            other.send_signal(signal.SIGSTOP)
            await until(lambda: process.state is WatchdogState.DOWN, "state down")
            other.send_signal(signal.SIGCONT)
            await until(lambda: process.state is WatchdogState.ALIVE, "state alive")
        finally:
            other.send_signal(signal.SIGCONT)
            other.terminate()
            assert other.wait(TIMEOUT_S) == 0


async def test_watchdog_dies_with_a_killed_supervisor(runtime_dir: Path) -> None:
    parent = start([sys.executable, "-c", PARENT, str(runtime_dir)])
    try:
        await until((runtime_dir / "watchdog.json").exists, "a watchdog")
        status = read_status(runtime_dir)
        pids = [status["pid"], *status["driver"]["children"].values()]
        assert proc.alive(pids) == pids
    finally:
        parent.kill()
        parent.wait()
    await until(lambda: not proc.alive(pids), "the exit of the watchdog and its children")


async def test_hung_start_blocks_neither_the_loop_nor_close(runtime_dir: Path, monkeypatch) -> None:
    entered, resume, started = threading.Event(), threading.Event(), []

    class SlowPopen(subprocess.Popen):
        def __init__(self, *args, **kwargs) -> None:
            entered.set()
            assert resume.wait(TIMEOUT_S)
            super().__init__(*args, **kwargs)
            started.append(self)

    monkeypatch.setattr(subprocess, "Popen", SlowPopen)
    async with supervised(WatchdogMode.SPAWN, runtime_dir) as (process, _):
        await until(entered.is_set, "a start")
        await process.close()
        resume.set()
    await until(lambda: started[0].poll() == -signal.SIGKILL, "the late process to be killed")


async def test_failed_start_is_reported_and_retried(runtime_dir: Path, monkeypatch) -> None:
    def refuse(*_: object, **__: object) -> None:
        monkeypatch.undo()
        raise OSError(errno.EMFILE, os.strerror(errno.EMFILE))

    monkeypatch.setattr(subprocess, "Popen", refuse)
    async with supervised(WatchdogMode.SPAWN, runtime_dir) as (process, events):
        await until(lambda: process.state is WatchdogState.ALIVE, "a heartbeat")
        assert os.strerror(errno.EMFILE) in events.since(0)[0]["reason"]
