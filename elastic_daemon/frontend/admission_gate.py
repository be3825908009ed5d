"""The door of the front end: requests for inference that would wait too long get 503 before they wait at all."""

from __future__ import annotations

import time

from starlette.types import ASGIApp, Message, Receive, Scope, Send

from elastic_daemon.api.error_responses import bad_request, too_large, unavailable
from elastic_daemon.frontend.admission import Limits, Queue, requests_in
from elastic_daemon.frontend.json_body import PARSED, parse_json
from elastic_daemon.frontend.json_shape import Bounds, Shape
from elastic_daemon.frontend.repeated import too_often


class AdmissionGate:
    """ASGI middleware that refuses requests for inference which would wait too long, before they wait at all."""

    def __init__(self, app: ASGIApp, queue: Queue, limits: Limits) -> None:
        self._app = app
        self._queue = queue
        self.limits = limits
        """May be replaced while it serves."""

    def refusal(self) -> str | None:
        """Why a request for inference that came now would be refused here."""
        return self._queue.refusal(self.limits, time.monotonic())

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] != "http" or scope["method"] != "POST":
            return await self._app(scope, receive, send)
        seconds = self._queue.retry_after(self.limits, time.monotonic())
        if seconds is not None:
            message = f"{self._queue.in_all} requests wait already: come again in {seconds} s"
            return await unavailable(message, seconds)(scope, receive, send)
        over = self._queue.arrive(time.monotonic())
        try:
            await self._app(scope, receive, send)
        finally:
            over()


class BatchGate:
    """ASGI middleware, within the gate, that refuses an HTTP request whose prompts and choices would not all find room.

    It reads the body, so it stands behind whatever holds requests back: what is held should not fill the memory. A body
    with more in it than `bounds` is refused while it comes in: to parse it would hold up all other clients.
    """

    def __init__(self, app: ASGIApp, queue: Queue, limits: Limits, bounds: Bounds | None = None) -> None:
        self._app = app
        self._queue = queue
        self.limits = limits
        """May be replaced while it serves."""
        self._bounds = bounds or Bounds()

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] != "http" or scope["method"] != "POST":
            return await self._app(scope, receive, send)
        try:
            body = await _read(receive, self._bounds.of(scope["path"]))
        except _TooMuch as error:
            message = f"the body takes too long to read: {error}; send several requests instead"
            return await too_large(message)(scope, receive, send)
        if body is None:
            return  # the client has left
        try:
            content = parse_json(body)
        except (ValueError, RecursionError):  # whoever answers says what is wrong with it
            content = None
        else:
            scope = {**scope, PARSED: content}
        requests = requests_in(content)
        if requests > (most := self.limits.max_waiting):
            message = f"this makes {requests} requests, one for each choice of each prompt: at most {most} can wait"
            return await bad_request(message)(scope, receive, send)
        if (excess := too_often(content)) is not None:
            return await bad_request(f"{excess}: shorten them, or send several requests")(scope, receive, send)
        seconds = self._queue.widen(requests, self.limits, time.monotonic())
        if seconds is not None:
            others = self._queue.in_all - 1
            message = f"{others} requests wait already, and this makes {requests}: come again in {seconds} s"
            return await unavailable(message, seconds)(scope, receive, send)
        del content
        whole: list[Message] = [{"type": "http.request", "body": body, "more_body": False}]

        async def again() -> Message:
            return whole.pop() if whole else await receive()

        await self._app(scope, again, send)


class _TooMuch(Exception):
    """The message says of what."""


async def _read(receive: Receive, bounds: Bounds) -> bytes | None:
    """All of a body; None if the connection ends first. Raises _TooMuch."""
    shape, pieces, more = Shape(), [], True
    while more:
        message = await receive()
        if message["type"] == "http.disconnect":
            return None
        pieces.append(piece := bytes(message.get("body", b"")))
        shape.feed(piece)
        if (excess := shape.excess(bounds)) is not None:
            raise _TooMuch(excess)
        more = message.get("more_body", False)
    return b"".join(pieces)
