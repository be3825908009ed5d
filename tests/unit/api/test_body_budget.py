"""The memory budget of request bodies, with clients that send, stall and disconnect on command."""

import asyncio

import pytest
from starlette.requests import ClientDisconnect

from elastic_daemon.api import body_budget
from elastic_daemon.api.body_budget import COPIES, SMALL_BODY_BYTES, BodyBudget
from elastic_daemon.api.error_responses import RejectedError

CHUNK = b"x" * SMALL_BODY_BYTES
BUDGET_CHUNKS = 32
CHUNK_COST = COPIES * len(CHUNK)


@pytest.fixture
def budget(monkeypatch):
    monkeypatch.setattr(body_budget, "BUDGET_BYTES", BUDGET_CHUNKS * CHUNK_COST)
    monkeypatch.setattr(body_budget, "POLL_INTERVAL_S", 0.001)
    monkeypatch.setattr(body_budget, "MAX_LAG_S", 600.0)
    return BodyBudget()


class Upload:
    """Sends `chunks`, and then stalls unless `complete`. A complete body is processed once `processed` is set."""

    def __init__(self, budget, chunks, *, complete=True, processed=True):
        self.messages, self.processed, self.is_read, self.peak = asyncio.Queue(), asyncio.Event(), False, 0
        for index in range(1, chunks + 1):
            self.messages.put_nowait(
                {"type": "http.request", "body": CHUNK, "more_body": index < chunks or not complete}
            )
        if processed:
            self.processed.set()
        self._budget = budget
        self.task = asyncio.create_task(self._run())

    async def _receive(self):
        await asyncio.sleep(0)
        self.peak = max(self.peak, self._budget.used)
        return await self.messages.get()

    async def _run(self):
        with self._budget.open(self._receive) as self.body:
            await self.body.read()
            self.is_read = True
            await self.processed.wait()
            return len(self.body.take()) // len(CHUNK)


async def until(condition):
    async with asyncio.timeout(30):
        while not condition():
            await asyncio.sleep(0.001)


async def finish(*uploads):
    async with asyncio.timeout(30):
        return await asyncio.gather(*(upload.task for upload in uploads))


async def test_concurrent_uploads_all_finish_within_the_budget(budget):
    uploads = [Upload(budget, 20) for _ in range(25)]
    assert await finish(*uploads) == [20] * 25
    assert max(upload.peak for upload in uploads) <= (BUDGET_CHUNKS + 20 + 25) * CHUNK_COST, "one body, one chunk each"
    assert budget.used == 0


async def test_one_body_may_exceed_the_budget(budget):
    assert await finish(Upload(budget, 3 * BUDGET_CHUNKS)) == [3 * BUDGET_CHUNKS]


async def test_stalled_uploads_leave_room_for_smaller_ones(budget):
    stalled = [Upload(budget, 10, complete=False) for _ in range(2)]
    await until(lambda: all(upload.messages.empty() for upload in stalled))
    assert await finish(Upload(budget, 4)) == [4]
    for upload in stalled:
        upload.messages.put_nowait({"type": "http.disconnect"})
        with pytest.raises(ClientDisconnect):
            await finish(upload)
    assert budget.used == 0


async def test_stalled_upload_gives_way_only_when_its_room_is_needed(budget, monkeypatch):
    stalled = Upload(budget, 2 * BUDGET_CHUNKS, complete=False)
    await until(lambda: budget.used == 2 * BUDGET_CHUNKS * CHUNK_COST)
    monkeypatch.setattr(body_budget, "MAX_LAG_S", 0.0)
    assert await finish(Upload(budget, 10)) == [10]
    assert not stalled.task.done()
    assert await finish(Upload(budget, 20)) == [20]
    with pytest.raises(RejectedError) as error:
        await finish(stalled)
    response = error.value.response
    assert response.status_code == 503 and "retry-after" in response.headers
    assert b"%d MiB" % (body_budget.BUDGET_BYTES >> 20) in response.body
    assert (budget.used, stalled.body.chunks) == (0, [])


async def test_body_counts_until_it_is_processed(budget, monkeypatch):
    first = Upload(budget, 2 * BUDGET_CHUNKS, processed=False)
    await until(lambda: first.is_read)
    with monkeypatch.context() as patch, pytest.raises(RejectedError):
        patch.setattr(body_budget, "MAX_PAUSE_S", 0.01)
        await finish(Upload(budget, 20))
    second = Upload(budget, 20)
    first.body.is_processed = lambda: True
    assert await finish(second) == [20]
    assert budget.used == 0
    first.processed.set()
    await finish(first)


async def test_complete_upload_does_not_queue_behind_stalled_ones(budget, monkeypatch):
    stalled = [Upload(budget, 20, complete=False) for _ in range(25)]
    await until(lambda: any(upload.messages.empty() for upload in stalled))
    monkeypatch.setattr(body_budget, "MAX_LAG_S", 0.02)
    assert await finish(Upload(budget, 20)) == [20]
    assert sum(upload.task.done() for upload in stalled) <= 3
    for upload in stalled:
        upload.task.cancel()
    await asyncio.gather(*(upload.task for upload in stalled), return_exceptions=True)
    assert budget.used == 0
