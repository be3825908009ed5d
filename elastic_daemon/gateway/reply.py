"""The client's side of a request. It sends each byte of a response once, however often an upstream repeats it."""

import asyncio
import hashlib
import json
from typing import Final

from aiohttp import web

from elastic_daemon.gateway.headers import filter_headers
from elastic_daemon.gateway.memory import Allocation
from elastic_daemon.wire.tunnel import KEEP_ALIVE_COMMENT, ResponseHead

EVENT_STREAM: Final = "text/event-stream"


class Mismatch(Exception):
    """A resumed response does not begin with what the client has."""


class ClientGone(Exception):
    pass


def make_error(status: int, message: str) -> dict[str, object]:
    """Return a body that both OpenAI's and Anthropic's clients understand."""
    kind = "api_error" if status >= 500 else "invalid_request_error"
    return {"type": "error", "error": {"type": kind, "message": message, "param": None, "code": status}}


def make_error_response(status: int, message: str) -> web.Response:
    return web.json_response(
        make_error(status, message), status=status, headers={"Retry-After": "1"} if status == 503 else None
    )


class Reply:
    """Call `begin` for each attempt, then `add` and `flush` as its data arrives.

    A stream is sent as it comes. Any other response is held until it is complete, if `memory` allows, so that another
    attempt can replace it.
    """

    def __init__(self, request: web.BaseRequest, memory: Allocation, stopping: asyncio.Event) -> None:
        self._request, self._memory, self._stopping = request, memory, stopping
        self.response: web.StreamResponse | None = None  # set once the client has the headers
        self.is_stream = False
        self.sent_bytes = 0
        self._head: ResponseHead | None = None
        self._unsent: list[bytes] = []
        self._is_held = False
        self._digest = hashlib.sha256()  # of the sent data
        self._replayed = hashlib.sha256()
        self._to_skip = 0
        self._ends_event = True

    def begin(self, head: ResponseHead) -> None:
        """Raise Mismatch."""
        if self.response is not None and head.status != self.response.status:
            raise Mismatch(f"the next upstream answered with status {head.status}")
        self._head, self._unsent = head, []
        self.is_stream = any(name.lower() == "content-type" and EVENT_STREAM in value for name, value in head.headers)
        self._is_held = not self.is_stream and self.response is None
        self._replayed, self._to_skip = hashlib.sha256(), self.sent_bytes

    def add(self, data: bytes) -> None:
        """Raise Mismatch."""
        if self._to_skip:
            repeated, data = data[: self._to_skip], data[self._to_skip :]
            self._replayed.update(repeated)
            self._to_skip -= len(repeated)
            if not self._to_skip and self._replayed.digest() != self._digest.digest():
                raise Mismatch("the replay differs from what the client has received")
        if data:
            self._unsent.append(data)
            self._is_held = self._is_held and self._memory.grow(len(data))

    async def flush(self) -> bool:
        """Send what may be sent, and return whether that was anything. Raise ClientGone."""
        if self._is_held or not self._unsent:
            return False
        data, self._unsent = b"".join(self._unsent), []
        self._digest.update(data)
        self.sent_bytes += len(data)
        self._ends_event = data.endswith(b"\n\n")
        await self._write(data)
        return True

    async def send_comment(self) -> None:
        """Keep the connection of a stream from looking idle. Raise ClientGone."""
        if self.is_stream and self._ends_event:
            await self._write(KEEP_ALIVE_COMMENT)

    async def finish(self) -> web.StreamResponse:
        """Raise Mismatch or ClientGone."""
        if self._to_skip:
            raise Mismatch("the replay is shorter than what the client has received")
        assert self._head is not None
        if self.response is None:  # one write for the headers and the body
            return web.Response(
                status=self._head.status, headers=filter_headers(self._head.headers), body=b"".join(self._unsent)
            )
        await self.flush()
        return self.response

    async def fail(self, status: int, message: str) -> web.StreamResponse:
        """End the response in a way that no client can take for success. Raise ClientGone."""
        if self.response is None:
            return make_error_response(status, message)
        if self.is_stream:
            event = f"event: error\ndata: {json.dumps(make_error(status, message))}\n\n"
            await self._write(event.encode() if self._ends_event else f"\n\n{event}".encode())
        elif (transport := self._request.transport) is not None:
            transport.abort()
        return self.response

    async def _write(self, data: bytes) -> None:
        try:
            if self.response is None:
                assert self._head is not None
                self.response = web.StreamResponse(status=self._head.status, headers=filter_headers(self._head.headers))
                if self._stopping.is_set():
                    self.response.force_close()
                await self.response.prepare(self._request)
            await self.response.write(data)
        except ConnectionError as error:  # it must not count as the upstream's
            raise ClientGone from error
