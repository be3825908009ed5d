"""`--sse-keep-alive-interval` for all streaming routes. vLLM applies it to only two, and not to held requests."""

import asyncio
import time
from collections.abc import Awaitable

from starlette.datastructures import Headers
from starlette.types import Message, Send

from elastic_daemon.api.error_responses import EVENT_STREAM, format_error_event
from elastic_daemon.api.route_policy import ErrorFormat
from elastic_daemon.wire.tunnel import KEEP_ALIVE_COMMENT


class KeepAliveSender:
    """An ASGI `send` that adds a comment to an event stream whenever it has been idle for `interval_s`."""

    def __init__(self, send: Send, interval_s: float, error_format: ErrorFormat) -> None:
        self.interval_s = interval_s
        self._send, self._error_format = send, error_format
        self._last_sent = 0.0
        self._task: asyncio.Task[None] | None = None
        self._error_status: int | None = None
        self._error_body = b""

    async def start_stream(self) -> None:
        """Start the response before the application does. An error response then becomes the stream's error event."""
        headers = [(b"content-type", f"{EVENT_STREAM}; charset=utf-8".encode())]
        await self._start({"type": "http.response.start", "status": 200, "headers": headers})
        await self._send_comment()

    def close(self) -> None:
        if self._task is not None:
            self._task.cancel()

    def __call__(self, message: Message) -> Awaitable[None]:
        # Not a coroutine, because this runs for every token of a stream.
        if message["type"] == "http.response.start":
            return self._start(message)
        if self._error_status is not None:
            return self._send_error_event(self._error_status, message)
        self._last_sent = time.monotonic()
        if not message.get("more_body"):
            self.close()
        return self._send(message)

    async def _start(self, message: Message) -> None:
        is_stream = Headers(raw=message["headers"]).get("content-type", "").startswith(EVENT_STREAM)
        if self._task is not None:  # the stream has started
            self._error_status = None if is_stream else message["status"]
            return
        await self._send(message)
        if is_stream:
            self._last_sent = time.monotonic()
            self._task = asyncio.create_task(self._keep_alive_loop())

    async def _send_error_event(self, status: int, message: Message) -> None:
        self._error_body += message.get("body", b"")
        if not message.get("more_body"):
            self.close()
            event = format_error_event(self._error_format, status, self._error_body)
            await self._send({"type": "http.response.body", "body": event})

    async def _keep_alive_loop(self) -> None:
        while True:
            await asyncio.sleep(self._last_sent + self.interval_s - time.monotonic())
            if time.monotonic() >= self._last_sent + self.interval_s:
                await self._send_comment()

    async def _send_comment(self) -> None:
        self._last_sent = time.monotonic()
        await self._send({"type": "http.response.body", "body": KEEP_ALIVE_COMMENT, "more_body": True})
