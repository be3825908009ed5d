"""Holds requests that start generation while the group is not serving."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Iterator
from contextvars import ContextVar

from starlette.requests import ClientDisconnect
from starlette.types import Message, Receive

from elastic_daemon.frontend.middleware.keep_alive import KeepAliveSender

MAX_HELD_BYTES = 64 << 20
"""The limit on buffered body bytes, for all held requests together."""

SMALL_BODY_BYTES = 64 << 10
"""This much of a body is read even beyond that limit, because uvicorn would buffer it anyway."""

ARRIVAL_TIME: ContextVar[float] = ContextVar("ARRIVAL_TIME")
"""The `time.monotonic` at which the current request reached the gates."""


class HoldGate:
    """Holds a request before its response starts, so that it can still get a 503 and not just a stream error."""

    def __init__(self, wait_until_serving: Callable[[], Awaitable[None]], is_serving: Callable[[], bool]) -> None:
        """`wait_until_serving` raises if the request will not be served."""
        self._wait_until_serving = wait_until_serving
        self.is_serving = is_serving
        self._held_bytes = 0

    @contextlib.contextmanager
    def limit_memory(self, receive: Receive, before_pause: Callable[[], None]) -> Iterator[Receive]:
        """Yield a `receive` that pauses until the group serves if the bodies in this context exceed the limit."""
        size = 0

        async def receive_within_limit() -> Message:
            nonlocal size
            if size >= SMALL_BODY_BYTES and self._held_bytes >= MAX_HELD_BYTES and not self.is_serving():
                before_pause()
                await self._wait_until_serving()
            message = await receive()
            chunk_size = len(message.get("body", b""))
            size += chunk_size
            self._held_bytes += chunk_size
            return message

        try:
            yield receive_within_limit
        finally:
            self._held_bytes -= size

    async def hold(self, receive: Receive, stream: KeepAliveSender | None) -> None:
        """Wait until the group serves, and start `stream` if that takes longer than its interval.

        Raise ClientDisconnect. ASGI reports a disconnect only after the body, which must have been read.
        """
        waiting, disconnect = tasks = (
            asyncio.ensure_future(self._wait_until_serving()),
            asyncio.ensure_future(receive()),
        )
        try:
            if stream is not None:
                done, _ = await asyncio.wait(tasks, timeout=stream.interval_s, return_when=asyncio.FIRST_COMPLETED)
                if not done:
                    await stream.start_stream()
            await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
            if waiting.done():
                waiting.result()
            if disconnect.done():
                raise ClientDisconnect
        finally:
            waiting.cancel()
            disconnect.cancel()
