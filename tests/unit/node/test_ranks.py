"""A rank's exit is reported once, through its lifeline or its pidfd, whichever fires first."""

import asyncio
import multiprocessing
import os
import subprocess
import sys
import threading
from collections.abc import Awaitable, Callable
from multiprocessing.process import BaseProcess
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from elastic_daemon.node.processes.exit_detection import acquire_lifeline
from elastic_daemon.node.ranks import RankProcesses
from elastic_daemon.wire.node_messages import RankExited, RankReaped

pytestmark = pytest.mark.long

IDENTITY = (2, 7)
EXIT_REPORTS = [RankExited(*IDENTITY, None), RankReaped(*IDENTITY, "killed")]
NO_PID = 1 << 30
"""An unused pid, whose exit reason is unknown."""


def _hold_lifeline(path: str, held: Any, report: Any) -> None:
    if path:
        acquire_lifeline(Path(path))
    held.set()
    report.wait()


class FakeZygote:
    """A zygote with one fake child, which exits when the test calls `exit_child`."""

    def __init__(self, worker_pids: tuple[int, ...] = ()) -> None:
        self._worker_pids = worker_pids
        self.exit_child: Callable[[], None] = lambda: None
        self.reaped = asyncio.Event()

    async def fork(self, _request: Any, on_exit: Callable[[Any], None]) -> Any:
        child = SimpleNamespace(pid=NO_PID, worker_pids=self._worker_pids, kill=lambda: None)
        self.exit_child = lambda: on_exit(child)
        return child

    async def reap(self, _child: Any) -> str:
        self.reaped.set()
        return "killed"


async def _with_rank(
    check: Callable[[RankProcesses, FakeZygote, list[Any]], Awaitable[None]], worker_pids: tuple[int, ...] = ()
) -> None:
    exits: list[Any] = []
    zygote, running = FakeZygote(worker_pids), set[asyncio.Task[None]]()
    tasks: Any = SimpleNamespace(spawn=lambda work: running.add(asyncio.create_task(work)))
    events: Any = SimpleNamespace(record=lambda *_: None)
    client: Any = zygote
    processes = RankProcesses(client, tasks, events, exits.append)
    request: Any = SimpleNamespace(rank=IDENTITY[0], incarnation=IDENTITY[1])
    await processes.fork(request)
    await check(processes, zygote, exits)


async def _wait_until(condition: Callable[[], bool]) -> None:
    async with asyncio.timeout(10):
        while not condition():
            await asyncio.sleep(0.01)


def _start_holder(path: Path) -> BaseProcess:
    spawn = multiprocessing.get_context("spawn")
    held, report = spawn.Event(), spawn.Event()
    process = spawn.Process(target=_hold_lifeline, args=(str(path), held, report))
    process.start()
    assert held.wait(30)
    return process


def test_lifeline_reports_exit_once(tmp_path: Path) -> None:
    async def check(processes: RankProcesses, zygote: FakeZygote, exits: list[Any]) -> None:
        for _supervisor in range(2):
            processes.watch_lifeline(IDENTITY, str(tmp_path / "lifeline"))
        assert [thread.name for thread in threading.enumerate()].count("lifeline") == 1
        holder.kill()
        await _wait_until(lambda: bool(exits))
        assert processes.pids == {IDENTITY: (NO_PID,)}, "it is dying, but not yet gone"
        zygote.exit_child()
        await zygote.reaped.wait()
        assert exits == EXIT_REPORTS
        assert processes.pids == {}

    holder = _start_holder(tmp_path / "lifeline")
    asyncio.run(_with_rank(check))


def test_dying_rank_gets_lowest_priority(tmp_path: Path) -> None:
    """All threads are reniced, because the last one to exit frees the memory."""

    def niceness() -> set[int]:
        threads = os.listdir(f"/proc/{worker.pid}/task")
        assert len(threads) > 1
        return {os.getpriority(os.PRIO_PROCESS, int(thread)) for thread in threads}

    async def check(processes: RankProcesses, _: FakeZygote, exits: list[Any]) -> None:
        processes.watch_lifeline(IDENTITY, str(tmp_path / "lifeline"))
        assert niceness() == {os.getpriority(os.PRIO_PROCESS, 0)}
        holder.kill()
        await _wait_until(lambda: niceness() == {19})
        assert exits

    holder = _start_holder(tmp_path / "lifeline")
    with subprocess.Popen(
        [sys.executable, "-c", "import threading; threading.Thread(target=input).start(); print(flush=True)"],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
    ) as worker:
        assert worker.stdout is not None and worker.stdout.readline()
        asyncio.run(_with_rank(check, (worker.pid,)))
        worker.kill()


def test_exit_is_reported_without_lifeline(tmp_path: Path) -> None:
    async def check(processes: RankProcesses, zygote: FakeZygote, exits: list[Any]) -> None:
        processes.watch_lifeline(IDENTITY, str(tmp_path / "missing"))
        assert exits == []
        zygote.exit_child()
        await zygote.reaped.wait()
        assert exits == EXIT_REPORTS

    asyncio.run(_with_rank(check))


def test_late_lifeline_does_not_report_again(tmp_path: Path) -> None:
    async def check(processes: RankProcesses, zygote: FakeZygote, exits: list[Any]) -> None:
        processes.watch_lifeline(IDENTITY, str(tmp_path / "lifeline"))
        zygote.exit_child()
        await zygote.reaped.wait()
        holder.kill()
        holder.join()
        await asyncio.sleep(0.2)
        assert exits == EXIT_REPORTS

    holder = _start_holder(tmp_path / "lifeline")
    asyncio.run(_with_rank(check))
