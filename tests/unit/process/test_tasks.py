"""Chores beside the control loop."""

import asyncio
from functools import partial
from types import SimpleNamespace

import pytest
from structlog.testing import capture_logs

from elastic_daemon import concurrency
from elastic_daemon.concurrency import run_with_restart


async def test_a_chore_that_fails_is_heard_and_begins_again_until_it_is_cancelled():
    errors = [RuntimeError("can't start new thread"), MemoryError()]
    works = asyncio.Event()

    async def work(left):
        if left:
            raise left.pop(0)
        works.set()
        await asyncio.Future()

    with capture_logs() as lines:
        task = asyncio.create_task(run_with_restart("sweeping", partial(work, [*errors]), initial_backoff_s=0.001))
        await asyncio.wait_for(works.wait(), 10)
        task.cancel()
        with pytest.raises(asyncio.CancelledError):
            await task
    said = [(line["event"], line["chore"], line["exc_info"], line["again_in_s"]) for line in lines]
    assert said == [("chore_failed", "sweeping", errors[0], 0.001), ("chore_failed", "sweeping", errors[1], 0.002)]


async def test_failures_of_long_ago_do_not_lengthen_the_pause(monkeypatch):
    clock = SimpleNamespace(now=0.0, monotonic=lambda: clock.now)
    monkeypatch.setattr(concurrency, "time", clock)
    lives_s = [0, 0, 0, 0, 3600, 0]

    async def work():
        if lives_s:
            clock.now += lives_s.pop(0)
            raise MemoryError

    with capture_logs() as lines:
        await run_with_restart("sweeping", work, initial_backoff_s=0.001, max_backoff_s=0.004)
    assert [line["again_in_s"] for line in lines] == [0.001, 0.002, 0.004, 0.004, 0.001, 0.002]
