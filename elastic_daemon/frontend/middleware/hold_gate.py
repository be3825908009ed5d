"""Holds requests that start generation while the group is not serving."""

import asyncio
from collections.abc import Awaitable, Callable
from contextvars import ContextVar

from starlette.requests import ClientDisconnect
from starlette.types import Receive

from elastic_daemon.frontend.middleware.keep_alive import KeepAliveSender

ARRIVAL_TIME: ContextVar[float] = ContextVar("ARRIVAL_TIME")
"""The `time.monotonic` at which the current request reached the gates."""


class HoldGate:
    """Holds a request before its response starts, so that it can still get a 503 and not just a stream error."""

    def __init__(self, wait_until_serving: Callable[[], Awaitable[None]], is_serving: Callable[[], bool]) -> None:
        """`wait_until_serving` raises if the request will not be served."""
        self.wait_until_serving = wait_until_serving
        self.is_serving = is_serving

    async def hold(self, receive: Receive, stream: KeepAliveSender | None) -> None:
        """Wait until the group serves, and start `stream` if that takes longer than its interval.

        Raise ClientDisconnect. ASGI reports a disconnect only after the body, which must have been read.
        """
        waiting, disconnect = tasks = (
            asyncio.ensure_future(self.wait_until_serving()),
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
