"""Where requests for inference wait while nothing is served, before a response has begun."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable
from contextvars import ContextVar

from starlette.types import ASGIApp, Message, Receive, Scope, Send

from elastic_daemon.api.error_responses import unavailable

MAX_HELD_BYTES = 64 << 20
"""Of bodies, for all requests that wait."""

ARRIVAL_TIME: ContextVar[float] = ContextVar("ARRIVAL_TIME")
"""When the request that is being answered came here, by `time.monotonic`."""


class HoldGate:
    """ASGI middleware that holds requests for inference while nothing is served.

    A stream that has begun can only end in an error event; held here, a request still gets its 503. One whose client
    has left waits no longer. That is seen behind the end of its body only, so bodies are read as long as there is room.
    """

    def __init__(
        self,
        app: ASGIApp,
        wait_until_serving: Callable[[], Awaitable[str | None]],
        is_serving: Callable[[], bool] = lambda: False,
    ) -> None:
        """`wait`: until requests are served. Returns why they will not be, or None. `is_serving`: whether there is
        nothing to wait for, as far as that is known at once."""
        self._app = app
        self._wait_until_serving = wait_until_serving
        self._is_serving = is_serving
        self._held_bytes = 0

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        ARRIVAL_TIME.set(time.monotonic())
        if scope["type"] != "http" or scope["method"] != "POST" or self._is_serving():
            return await self._app(scope, receive, send)
        waiting = asyncio.ensure_future(self._wait_until_serving())
        await asyncio.sleep(0)  # as a rule there is nothing to wait for
        messages: list[Message] = []
        try:
            if not waiting.done() and await self._client_disconnects(waiting, receive, messages):
                return
            reason = await waiting
        finally:
            waiting.cancel()
            self._held_bytes -= sum(map(_body_size, messages))
        if reason is not None:
            return await unavailable(reason)(scope, receive, send)
        messages.reverse()

        async def again() -> Message:
            return messages.pop() if messages else await receive()

        await self._app(scope, again, send)

    async def _client_disconnects(
        self, waiting: asyncio.Future[str | None], receive: Receive, messages: list[Message]
    ) -> bool:
        """Whether the client leaves before the wait is over. What it sends meanwhile is put into `messages`."""
        while self._held_bytes < MAX_HELD_BYTES:
            coming = asyncio.ensure_future(receive())
            try:
                await asyncio.wait((waiting, coming), return_when=asyncio.FIRST_COMPLETED)
            finally:
                if not coming.done():
                    coming.cancel()
            if coming.cancelled() or not coming.done():
                return False
            message = coming.result()
            if message["type"] == "http.disconnect":
                return True
            messages.append(message)
            self._held_bytes += _body_size(message)
            if waiting.done():
                return False
        return False


def _body_size(message: Message) -> int:
    return len(message.get("body", b""))
