"""What is done where no thread can be started. tests/chaos/resources/test_shortages.py has the kernel's own refusal."""

from __future__ import annotations

import asyncio
import threading

import pytest

from elastic_daemon.concurrency import run_in_daemon_thread
from watchdog.system.threads import CallerRunsExecutor, install_caller_runs_executor


def refuse(_thread: threading.Thread) -> None:
    raise RuntimeError("can't start new thread")


def test_the_caller_does_the_work_and_nobody_does_it_again(monkeypatch: pytest.MonkeyPatch) -> None:
    done_by = []

    def work() -> None:
        done_by.append(threading.current_thread())

    with CallerRunsExecutor(1) as threads:
        with monkeypatch.context() as short:
            short.setattr(threading.Thread, "start", refuse)
            assert threads.submit(work).done()
            assert isinstance(threads.submit(int, "x").exception(), ValueError)
        threads.submit(work).result()
    assert [thread is threading.current_thread() for thread in done_by] == [True, False]
    with pytest.raises(RuntimeError, match="after shutdown"):
        threads.submit(work)


def test_a_loop_does_what_it_would_give_to_a_thread(monkeypatch: pytest.MonkeyPatch) -> None:
    async def run() -> threading.Thread:
        install_caller_runs_executor()
        with monkeypatch.context() as short:
            short.setattr(threading.Thread, "start", refuse)
            return await asyncio.to_thread(threading.current_thread)

    assert asyncio.run(run()) is threading.current_thread()


def test_long_work_waits_for_its_thread(monkeypatch: pytest.MonkeyPatch) -> None:
    async def run() -> threading.Thread:
        with monkeypatch.context() as short:
            short.setattr(threading.Thread, "start", refuse)
            work = asyncio.create_task(run_in_daemon_thread(threading.current_thread))
            await asyncio.sleep(0)
            assert not work.done()
        return await work

    assert asyncio.run(run()) is not threading.current_thread()
