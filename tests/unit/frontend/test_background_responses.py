"""A shutdown waits for background responses, and for a bounded time for their clients to fetch the result."""

import asyncio
from types import SimpleNamespace

import pytest

from elastic_daemon.frontend import background_responses
from elastic_daemon.frontend.background_responses import BackgroundResponses

ERROR = SimpleNamespace(error="not found")


class FakeHandler:
    """Stores responses as vLLM's handler does."""

    def __init__(self):
        self.background_tasks, self.status, self.finish = {}, {}, asyncio.Event()

    async def create_responses(self, request, raw_request):
        if request.background:
            self.status[request.request_id] = "queued"
            self.background_tasks[request.request_id] = asyncio.create_task(self._run(request.request_id, self.finish))
        return await self.retrieve_responses(request.request_id, stream=request.stream)

    async def _run(self, response_id, finish):
        await finish.wait()
        self.status[response_id] = "completed"

    async def _events(self, response_id):
        yield "created"
        await self.background_tasks[response_id]
        yield "completed"

    async def retrieve_responses(self, response_id, stream=False):
        if response_id not in self.status:
            return ERROR
        return self._events(response_id) if stream else SimpleNamespace(status=self.status[response_id])

    async def cancel_responses(self, response_id):
        self.status[response_id] = "cancelled"
        self.background_tasks[response_id].cancel()
        await asyncio.wait([self.background_tasks[response_id]])
        return await self.retrieve_responses(response_id)


@pytest.fixture
def responses(monkeypatch):
    monkeypatch.setattr(background_responses, "FETCH_GRACE_S", 3600)
    return BackgroundResponses(FakeHandler())


async def create(responses, background=True, stream=False):
    return await responses.create_responses(SimpleNamespace(request_id="r", background=background, stream=stream), None)


async def finish(responses):
    responses.finish.set()
    await asyncio.wait(responses.background_tasks.values())


async def test_foreground_requests_and_errors_are_not_tracked(responses):
    assert await create(responses, background=False) is await responses.retrieve_responses("other") is ERROR
    assert responses.is_idle


async def test_response_is_awaited_until_its_result_is_fetched(responses):
    await create(responses)
    assert (await responses.retrieve_responses("r")).status == "queued"
    assert not responses.is_idle
    await finish(responses)
    assert not responses.is_idle
    assert (await responses.retrieve_responses("r")).status == "completed"
    assert responses.is_idle


async def test_unfetched_result_expires(responses, monkeypatch):
    monkeypatch.setattr(background_responses, "FETCH_GRACE_S", 0)
    await create(responses)
    await finish(responses)
    async with asyncio.timeout(30):
        while not responses.is_idle:
            await asyncio.sleep(0)


async def test_cancelled_response_is_not_awaited(responses):
    await create(responses)
    assert (await responses.cancel_responses("r")).status == "cancelled"
    assert responses.is_idle


async def test_only_a_complete_stream_delivers_the_result(responses):
    dropped = await create(responses, stream=True)
    assert await anext(dropped) == "created"
    await dropped.aclose()
    await finish(responses)
    assert not responses.is_idle
    assert [event async for event in await responses.retrieve_responses("r", stream=True)] == ["created", "completed"]
    assert responses.is_idle


async def test_reused_id_does_not_hide_a_running_response(responses):
    await create(responses)
    first = responses.background_tasks["r"]
    await create(responses)
    await responses.cancel_responses("r")
    assert not responses.is_idle
    responses.finish.set()
    await asyncio.wait([first])
    assert responses.is_idle
