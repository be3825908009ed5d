"""How much a client may send, bodies (413) and headers (431), and how long it may say nothing (408).

For both processes that accept connections.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import resource
from collections.abc import Awaitable
from typing import Any, cast

from starlette.responses import JSONResponse
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from elastic_daemon.api.http_protocol import FlushingTlsTransport, NoUpgradeProtocol
from elastic_daemon.api.listeners import RateLimitedLog
from elastic_daemon.errors import ConfigError

MAX_HEADER_BYTES = 64 << 10
"""Of request line and headers together."""

MAX_HEADERS = 128

KEEP_ALIVE_ENV_VAR = "VLLM_HTTP_TIMEOUT_KEEP_ALIVE"

DEFAULT_KEEP_ALIVE_S = 120
"""How long a connection stays open without a request. Longer than proxies keep one to use it again (many 60 s, those in
Go 90 s): who sends a request just as this side closes gets no answer, and their clients a 502."""

HEADER_TIMEOUT_S = 10.0
"""How long a client may pause before its first request and within a head, however short the time above is made."""

BODY_TIMEOUT_S = 60.0
"""How long a client may pause within a body."""

BODY_DRAIN_TIMEOUT_S = 10.0
"""How long an early answer waits for the end of a body that nobody reads."""

RESERVED_FDS = 32
"""Descriptors that connections do not take: what answers them needs some too."""

FD_SHORTAGE_LOG = RateLimitedLog()

HEADERS_TOO_LARGE = f"request line and headers may have {MAX_HEADER_BYTES} bytes and {MAX_HEADERS} lines at most"


def get_keep_alive_s() -> int:
    """vLLM's variable decides. Raises ConfigError."""
    given = os.environ.get(KEEP_ALIVE_ENV_VAR, "").strip()
    if not given:
        return DEFAULT_KEEP_ALIVE_S
    if not given.isascii() or not given.isdigit() or len(given) > 9:
        raise ConfigError(f"{KEEP_ALIVE_ENV_VAR}: {given}: expected whole seconds")
    return int(given)


def _error_body(code: int, message: str) -> dict[str, Any]:
    return {"error": {"message": message, "type": "BadRequestError", "code": code}}


class BoundedHttpProtocol(NoUpgradeProtocol):
    """uvicorn's parser, which would collect headers without end: a client that sends too many is told and cut off.

    And one that connects and says nothing would stay for ever.
    """

    _header_bytes = 0
    _in_headers = True
    _message_completed = False
    _in_request = False

    idle_since = 0.0

    def connection_made(self, transport: asyncio.Transport) -> None:  # type: ignore[override]
        if transport.get_extra_info("sslcontext") is not None:
            transport = cast(asyncio.Transport, FlushingTlsTransport(transport, lambda: self._in_request))
        super().connection_made(transport)
        self.idle_since = self.loop.time()
        self._arm_idle_timeout()
        # The lowest free number is given: a high one says that few are left.
        if transport.get_extra_info("socket").fileno() >= resource.getrlimit(resource.RLIMIT_NOFILE)[0] - RESERVED_FDS:
            self._close_idle_connections()

    def _close_idle_connections(self) -> None:
        """Close half of the idle connections, those first that have been idle for longest."""
        others = (it for it in cast(set[BoundedHttpProtocol], self.connections) if it is not self and it.is_idle)
        idle = sorted(others, key=lambda it: it.idle_since)
        for connection in idle[: (len(idle) + 1) // 2]:
            connection.shutdown()
        FD_SHORTAGE_LOG.error("descriptors_scarce", connections=len(self.connections), idle=len(idle), hint="ulimit -n")

    def on_response_complete(self) -> None:
        super().on_response_complete()
        self.idle_since = self.loop.time()
        if self.scope is not self.cycle.scope:  # the next head has begun
            self._unset_keepalive_if_required()
            self._arm_idle_timeout()

    @property
    def is_idle(self) -> bool:
        """Whether no request is being answered."""
        return self.cycle is None or self.cycle.response_complete

    def _arm_idle_timeout(self) -> None:
        if self.is_idle and self.timeout_keep_alive_task is None and not self.transport.is_closing():
            self.timeout_keep_alive_task = self.loop.call_later(
                max(self.timeout_keep_alive, HEADER_TIMEOUT_S), self.timeout_keep_alive_handler
            )

    def data_received(self, data: bytes) -> None:
        if self.transport.is_closing():  # with TLS it is still read
            return
        self._message_completed = False
        super().data_received(data)
        self._arm_idle_timeout()
        if self._in_headers and not self._message_completed:
            self._header_bytes += len(data)
            if self._header_bytes > MAX_HEADER_BYTES and not self.transport.is_closing():
                self._send_431()

    def on_message_begin(self) -> None:
        self._header_bytes, self._in_headers, self._in_request = 0, True, True
        super().on_message_begin()

    def on_headers_complete(self) -> None:
        self._in_headers = False
        super().on_headers_complete()

    def on_message_complete(self) -> None:
        super().on_message_complete()
        self._in_request = False
        # What follows the message in the same read, if anything, is not counted: one read is bounded anyway.
        self._header_bytes, self._in_headers, self._message_completed = 0, True, True

    def _send_431(self) -> None:
        body = json.dumps(_error_body(431, HEADERS_TOO_LARGE)).encode()
        head = (
            "HTTP/1.1 431 Request Header Fields Too Large\r\ncontent-type: application/json\r\n"
            f"content-length: {len(body)}\r\nconnection: close\r\n\r\n"
        )
        self.transport.write(head.encode() + body)
        self.transport.close()


class SizeLimitMiddleware:
    """ASGI middleware. It comes first: nothing reads more of a body than this lets through.

    An answer that comes before the client has sent all of its body waits for the rest, which is thrown away: a
    connection that is closed with data unread is reset, and clients and proxies then lose the answer.
    """

    def __init__(self, app: ASGIApp, max_body_bytes: int) -> None:
        self._app = app
        self.max_body_bytes = max_body_bytes
        """May be replaced while it serves."""

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] != "http":
            return await self._app(scope, receive, send)
        exchange = _LimitedRequest(self.max_body_bytes, _expects_continue(scope), receive, send)
        if _headers_too_large(scope):
            return await JSONResponse(_error_body(431, HEADERS_TOO_LARGE), 431)(scope, receive, exchange.send)
        if _content_length(scope) > self.max_body_bytes:
            return await exchange.too_large_response(scope, receive, exchange.send)
        await exchange.run(self._app, scope)


def _headers_too_large(scope: Scope) -> bool:
    headers: list[tuple[bytes, bytes]] = scope["headers"]
    size = len(scope.get("raw_path") or b"") + len(scope.get("query_string") or b"")
    return len(headers) > MAX_HEADERS or size + sum(len(name) + len(value) for name, value in headers) > (
        MAX_HEADER_BYTES
    )


def _content_length(scope: Scope) -> int:
    for name, value in scope["headers"]:
        if name == b"content-length":
            return int(value) if value.isdigit() and len(value) < 20 else 0
    return 0


def _expects_continue(scope: Scope) -> bool:
    """Whether the client sends its body only when asked to."""
    return any(name == b"expect" and value.lower() == b"100-continue" for name, value in scope["headers"])


class _BodyAborted(Exception):
    """What the application gets in place of the rest of a body."""


class _LimitedRequest:
    """One request with its answer. The length of its body may not be known beforehand."""

    def __init__(self, limit: int, expects_continue: bool, receive: Receive, send: Send) -> None:
        self._limit = self._remaining = limit
        self._body_expected = not expects_continue
        self._raw_receive = receive
        self._raw_send = send
        self._error_response: JSONResponse | None = None
        self._body_complete = self._response_started = False

    @property
    def too_large_response(self) -> JSONResponse:
        return JSONResponse(
            _error_body(413, f"the body is larger than {self._limit} bytes (see --max-body-size)"),
            413,
            {"Connection": "close"},
        )

    async def run(self, app: ASGIApp, scope: Scope) -> None:
        try:
            await app(scope, self._receive, self._send_unless_refused)
        except Exception:
            if self._error_response is None:
                raise
        if self._error_response is not None and not self._response_started:
            await self._error_response(scope, self._raw_receive, self.send)

    async def _receive(self) -> Message:
        if self._error_response is not None:
            raise _BodyAborted
        if self._body_complete:  # who asks is told when the client leaves
            return await self._receive_chunk()
        try:
            async with asyncio.timeout(BODY_TIMEOUT_S):
                message = await self._receive_chunk()
        except TimeoutError:
            self._error_response = _BODY_TIMEOUT_RESPONSE
            raise _BodyAborted from None
        self._remaining -= len(cast(bytes, message.get("body") or b""))
        if self._remaining < 0:
            self._error_response = self.too_large_response
            raise _BodyAborted
        return message

    async def _receive_chunk(self) -> Message:
        self._body_expected = True  # whoever waits to be asked is asked now
        message = await self._raw_receive()
        self._body_complete = not message.get("more_body", False)
        return message

    def _send_unless_refused(self, message: Message) -> Awaitable[None]:
        # No coroutine of its own: this is called for each token of a stream.
        return self._raw_send(message) if self._response_started else self._start_unless_refused(message)

    async def _start_unless_refused(self, message: Message) -> None:
        if self._error_response is None:  # else it is what the application makes of a body that breaks off
            await self.send(message)

    async def send(self, message: Message) -> None:
        if not self._response_started:
            self._response_started = True
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(
                    BODY_DRAIN_TIMEOUT_S if self._error_response is not _BODY_TIMEOUT_RESPONSE else 0
                ):
                    while self._body_expected and not self._body_complete:
                        await self._receive_chunk()
        await self._raw_send(message)


_BODY_TIMEOUT_RESPONSE = JSONResponse(
    _error_body(408, f"the body has not come to its end, and nothing of it for {BODY_TIMEOUT_S:g} s"),
    408,
    {"Connection": "close"},
)
