"""Fallbacks when no thread can start. tests/chaos/resources/test_shortages.py tests real task limits."""

import asyncio
import threading

import pytest

from elastic_daemon.concurrency import run_in_daemon_thread
from watchdog.system.threads import CallerRunsExecutor, install_caller_runs_executor


def refuse(_thread: threading.Thread) -> None:
    raise RuntimeError("can't start new thread")


def test_caller_runs_the_work_exactly_once(monkeypatch: pytest.MonkeyPatch) -> None:
    done_by = []

    def work() -> None:
        done_by.append(threading.current_thread())

    with CallerRunsExecutor(1) as executor:
        with monkeypatch.context() as patch:
            patch.setattr(threading.Thread, "start", refuse)
            assert executor.submit(work).done()
            assert isinstance(executor.submit(int, "x").exception(), ValueError)
        executor.submit(work).result()
    assert [thread is threading.current_thread() for thread in done_by] == [True, False]
    with pytest.raises(RuntimeError, match="after shutdown"):
        executor.submit(work)


def test_to_thread_falls_back_to_the_event_loop(monkeypatch: pytest.MonkeyPatch) -> None:
    async def run() -> threading.Thread:
        install_caller_runs_executor()
        with monkeypatch.context() as patch:
            patch.setattr(threading.Thread, "start", refuse)
            return await asyncio.to_thread(threading.current_thread)

    assert asyncio.run(run()) is threading.current_thread()


def test_run_in_daemon_thread_waits_for_a_thread(monkeypatch: pytest.MonkeyPatch) -> None:
    async def run() -> threading.Thread:
        with monkeypatch.context() as patch:
            patch.setattr(threading.Thread, "start", refuse)
            work = asyncio.create_task(run_in_daemon_thread(threading.current_thread))
            await asyncio.sleep(0)
            assert not work.done()
        return await work

    assert asyncio.run(run()) is not threading.current_thread()
