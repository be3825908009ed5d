"""`run_with_restart`, which runs tasks beside the control loop."""

import asyncio
from functools import partial
from types import SimpleNamespace

import pytest
from structlog.testing import capture_logs

from elastic_daemon import concurrency
from elastic_daemon.concurrency import run_with_restart


async def test_failed_task_is_logged_and_restarted():
    errors = [RuntimeError("can't start new thread"), MemoryError()]
    running = asyncio.Event()

    async def work(remaining):
        if remaining:
            raise remaining.pop(0)
        running.set()
        await asyncio.Future()

    with capture_logs() as logs:
        task = asyncio.create_task(run_with_restart("sweeping", partial(work, [*errors]), initial_backoff_s=0.001))
        await asyncio.wait_for(running.wait(), 10)
        task.cancel()
        with pytest.raises(asyncio.CancelledError):
            await task
    logged = [(record["event"], record["chore"], record["exc_info"], record["again_in_s"]) for record in logs]
    assert logged == [("chore_failed", "sweeping", errors[0], 0.001), ("chore_failed", "sweeping", errors[1], 0.002)]


async def test_backoff_resets_after_long_run(monkeypatch):
    clock = SimpleNamespace(now=0.0, monotonic=lambda: clock.now)
    monkeypatch.setattr(concurrency, "time", clock)
    run_times_s = [0, 0, 0, 0, 3600, 0]

    async def work():
        if run_times_s:
            clock.now += run_times_s.pop(0)
            raise MemoryError

    with capture_logs() as logs:
        await run_with_restart("sweeping", work, initial_backoff_s=0.001, max_backoff_s=0.004)
    assert [record["again_in_s"] for record in logs] == [0.001, 0.002, 0.004, 0.004, 0.001, 0.002]
