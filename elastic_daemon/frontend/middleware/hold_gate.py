"""ASGI middleware that holds inference requests while the group is not serving."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable
from contextvars import ContextVar

from starlette.types import ASGIApp, Message, Receive, Scope, Send

from elastic_daemon.api.error_responses import unavailable

MAX_HELD_BYTES = 64 << 20
"""The limit on buffered body bytes, for all held requests together."""

ARRIVAL_TIME: ContextVar[float] = ContextVar("ARRIVAL_TIME")
"""The `time.monotonic` at which the current request reached the gate."""


def replay_messages(messages: list[Message], receive: Receive) -> Receive:
    """Return an ASGI `receive` that first consumes `messages`, which were already read."""
    messages.reverse()

    async def replay() -> Message:
        return messages.pop() if messages else await receive()

    return replay


class HoldGate:
    """Holds a request before its response starts, so that it can still get a 503 and not just a stream error.

    A request stops waiting when its client disconnects. ASGI reports that only after the body, so bodies are read
    meanwhile, up to `MAX_HELD_BYTES`.
    """

    def __init__(
        self,
        app: ASGIApp,
        wait_until_serving: Callable[[], Awaitable[str | None]],
        is_serving: Callable[[], bool] = lambda: False,
    ) -> None:
        """`wait_until_serving` returns None, or why requests will not be served. `is_serving` is a fast pre-check."""
        self._app = app
        self._wait_until_serving = wait_until_serving
        self._is_serving = is_serving
        self._held_bytes = 0

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        ARRIVAL_TIME.set(time.monotonic())
        if scope["type"] != "http" or scope["method"] != "POST" or self._is_serving():
            return await self._app(scope, receive, send)
        waiting = asyncio.ensure_future(self._wait_until_serving())
        await asyncio.sleep(0)  # usually there is nothing to wait for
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
        await self._app(scope, replay_messages(messages, receive), send)

    async def _client_disconnects(
        self, waiting: asyncio.Future[str | None], receive: Receive, messages: list[Message]
    ) -> bool:
        """Return whether the client disconnects before `waiting` is done, and append what it sends to `messages`."""
        while self._held_bytes < MAX_HELD_BYTES:
            receiving = asyncio.ensure_future(receive())
            try:
                await asyncio.wait((waiting, receiving), return_when=asyncio.FIRST_COMPLETED)
            finally:
                receiving.cancel()  # no effect if it is done
            if receiving.cancelled() or not receiving.done():
                return False
            message = receiving.result()
            if message["type"] == "http.disconnect":
                return True
            messages.append(message)
            self._held_bytes += _body_size(message)
            if waiting.done():
                return False
        return False


def _body_size(message: Message) -> int:
    return len(message.get("body", b""))
