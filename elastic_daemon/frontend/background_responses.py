"""Tracks the background responses of `/v1/responses`, which outlive their HTTP request, for a graceful shutdown."""

import asyncio
from collections.abc import AsyncIterator
from typing import Any

FETCH_GRACE_S = 5.0
"""How long a finished response can delay a shutdown until its client fetches it. Clients poll about every 2 s."""

UNFINISHED_STATUSES = ("queued", "in_progress")


class BackgroundResponses:
    """Wraps vLLM's `OpenAIServingResponses`, and replaces it in the application's state."""

    def __init__(self, handler: Any) -> None:
        self._handler = handler
        self._running: set[asyncio.Task[None]] = set()
        self._unfetched: dict[str, asyncio.Task[None]] = {}

    def __getattr__(self, name: str) -> Any:
        return getattr(self._handler, name)

    @property
    def is_idle(self) -> bool:
        """True if no response is running, and each result was fetched or is older than `FETCH_GRACE_S`."""
        return not self._running and not self._unfetched

    async def create_responses(self, request: Any, *args: Any, **kwargs: Any) -> Any:
        result = await self._handler.create_responses(request, *args, **kwargs)
        if not request.background or (task := self._handler.background_tasks.get(request.request_id)) is None:
            return result
        self._track(request.request_id, task)
        return self._observe(request.request_id, result)

    async def retrieve_responses(self, response_id: str, *args: Any, **kwargs: Any) -> Any:
        return self._observe(response_id, await self._handler.retrieve_responses(response_id, *args, **kwargs))

    async def cancel_responses(self, response_id: str, *args: Any, **kwargs: Any) -> Any:
        return self._observe(response_id, await self._handler.cancel_responses(response_id, *args, **kwargs))

    def _track(self, response_id: str, task: asyncio.Task[None]) -> None:
        def expire() -> None:
            if self._unfetched.get(response_id) is task:  # clients can choose ids, and so reuse them
                del self._unfetched[response_id]

        self._running.add(task)
        self._unfetched[response_id] = task
        task.add_done_callback(self._running.discard)
        task.add_done_callback(lambda _: task.get_loop().call_later(FETCH_GRACE_S, expire))

    def _observe(self, response_id: str, result: Any) -> Any:
        """Return `result`, which is a response, an event stream or an error, and note if it is the final one."""
        if isinstance(result, AsyncIterator):
            return self._observe_stream(response_id, result)
        if hasattr(result, "status") and result.status not in UNFINISHED_STATUSES:
            self._unfetched.pop(response_id, None)
        return result

    async def _observe_stream(self, response_id: str, events: AsyncIterator[Any]) -> AsyncIterator[Any]:
        async for event in events:
            yield event
        self._unfetched.pop(response_id, None)
