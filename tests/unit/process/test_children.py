"""The end of a rank is told once, by whatever speaks first."""

from __future__ import annotations

import asyncio
import multiprocessing
import os
import subprocess
import sys
from collections.abc import Awaitable, Callable
from multiprocessing.process import BaseProcess
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from elastic_daemon.process.children import ChildProcesses
from elastic_daemon.process.lifeline import acquire_lifeline

pytestmark = pytest.mark.long

IDENTITY = (2, 7)
NO_PID = 1 << 30
"""No process has it: of how it ended nothing can be said."""


def _live(path: str, held: Any, end: Any) -> None:
    if path:
        acquire_lifeline(Path(path))
    held.set()
    end.wait()


class FakeZygote:
    """Forks nothing: its child is there already, and ends when a test says so."""

    def __init__(self, followers: tuple[int, ...] = ()) -> None:
        self._followers = followers
        self.end: Callable[[], None] = lambda: None
        self.reaped = asyncio.Event()

    async def fork(self, _order: Any, on_exit: Callable[[Any], None]) -> Any:
        child = SimpleNamespace(pid=NO_PID, worker_pids=self._followers, kill=lambda: None)
        self.end = lambda: on_exit(child)
        return child

    async def reap(self, _child: Any) -> str:
        self.reaped.set()
        return "killed"


async def _with_rank(
    check: Callable[[ChildProcesses, FakeZygote, list[Any]], Awaitable[None]], followers: tuple[int, ...] = ()
) -> None:
    ended: list[Any] = []
    zygote, running = FakeZygote(followers), set[asyncio.Task[None]]()
    tasks: Any = SimpleNamespace(spawn=lambda work: running.add(asyncio.create_task(work)))
    events: Any = SimpleNamespace(record=lambda *_: None)
    given: Any = zygote
    processes = ChildProcesses(given, tasks, events, lambda *end: ended.append(end), lambda: None, lambda _: None)
    order: Any = SimpleNamespace(rank=IDENTITY[0], incarnation=IDENTITY[1])
    await processes.fork_rank(order)
    await check(processes, zygote, ended)


async def _until(true: Callable[[], bool]) -> None:
    async with asyncio.timeout(10):
        while not true():
            await asyncio.sleep(0.01)


def _holder(path: Path) -> BaseProcess:
    spawn = multiprocessing.get_context("spawn")
    held, end = spawn.Event(), spawn.Event()
    process = spawn.Process(target=_live, args=(str(path), held, end))
    process.start()
    assert held.wait(30)
    return process


def test_a_death_is_told_by_the_lifeline_and_not_again(tmp_path: Path) -> None:
    async def check(processes: ChildProcesses, zygote: FakeZygote, ended: list[Any]) -> None:
        processes.watch_lifeline(IDENTITY, str(tmp_path / "lifeline"))
        holder.kill()
        await _until(lambda: bool(ended))
        assert processes.rank_pids == {IDENTITY: (NO_PID,)}, "it is dying, and not gone"
        zygote.end()
        await zygote.reaped.wait()
        assert ended == [(IDENTITY, None)]
        assert processes.rank_pids == {}

    holder = _holder(tmp_path / "lifeline")
    asyncio.run(_with_rank(check))


def test_what_is_left_of_a_rank_gives_way_to_those_that_compute(tmp_path: Path) -> None:
    """All threads of its processes: the last one to end has to give the memory back."""

    def niceness() -> set[int]:
        threads = os.listdir(f"/proc/{follower.pid}/task")
        assert len(threads) > 1
        return {os.getpriority(os.PRIO_PROCESS, int(thread)) for thread in threads}

    async def check(processes: ChildProcesses, _: FakeZygote, ended: list[Any]) -> None:
        processes.watch_lifeline(IDENTITY, str(tmp_path / "lifeline"))
        assert niceness() == {os.getpriority(os.PRIO_PROCESS, 0)}
        holder.kill()
        await _until(lambda: niceness() == {19})
        assert ended

    holder = _holder(tmp_path / "lifeline")
    with subprocess.Popen(
        [sys.executable, "-c", "import threading; threading.Thread(target=input).start(); print(flush=True)"],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
    ) as follower:
        assert follower.stdout is not None and follower.stdout.readline()
        asyncio.run(_with_rank(check, (follower.pid,)))
        follower.kill()


def test_without_a_lifeline_its_end_is_told(tmp_path: Path) -> None:
    async def check(processes: ChildProcesses, zygote: FakeZygote, ended: list[Any]) -> None:
        processes.watch_lifeline(IDENTITY, str(tmp_path / "there is none"))
        assert ended == []
        zygote.end()
        await zygote.reaped.wait()
        assert ended == [(IDENTITY, None)]

    asyncio.run(_with_rank(check))


def test_a_lifeline_that_comes_free_after_the_end_says_nothing(tmp_path: Path) -> None:
    async def check(processes: ChildProcesses, zygote: FakeZygote, ended: list[Any]) -> None:
        processes.watch_lifeline(IDENTITY, str(tmp_path / "lifeline"))
        zygote.end()
        await zygote.reaped.wait()
        holder.kill()
        holder.join()
        await asyncio.sleep(0.2)
        assert ended == [(IDENTITY, None)]

    holder = _holder(tmp_path / "lifeline")
    asyncio.run(_with_rank(check))
