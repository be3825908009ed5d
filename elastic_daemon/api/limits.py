"""Limits on client requests: body size (413), header size (431), stalled bodies (408) and idle connections."""

import asyncio
import contextlib
import os
import resource
from collections.abc import Awaitable, Collection, Iterable
from itertools import chain
from typing import cast

from starlette.responses import JSONResponse
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from elastic_daemon.api.error_responses import error_response
from elastic_daemon.api.http_protocol import FlushingTlsTransport, NoUpgradeProtocol
from elastic_daemon.api.listeners import RateLimitedLog
from elastic_daemon.errors import ConfigError

MAX_HEADER_BYTES = 64 << 10  # including the request line
MAX_HEADERS = 128
KEEP_ALIVE_ENV_VAR = "VLLM_HTTP_TIMEOUT_KEEP_ALIVE"
DEFAULT_KEEP_ALIVE_S = 120
"""Longer than the idle timeout of proxies (often 60 s, 90 s in Go). A request that a proxy sends just as this side
closes the connection would fail with a 502."""
HEADER_TIMEOUT_S = 10.0
"""The minimum time that a client may pause before its first request or within headers, whatever the keep-alive."""
BODY_TIMEOUT_S = 60.0
"""How long a client may pause within a body."""
BODY_DRAIN_TIMEOUT_S = 10.0
"""How long an early response waits for the rest of an unread body."""
RESERVED_FDS = 32
"""File descriptors kept free of connections, because handling a request needs some too."""

_BODY_ARRIVED = "elastic.body_arrived"
"""This key in an ASGI scope means that the request's body has no chunks, and that the server has received all of it."""

FD_SHORTAGE_LOG = RateLimitedLog()

HEADERS_TOO_LARGE = f"the request line and headers exceed {MAX_HEADER_BYTES} bytes or {MAX_HEADERS} lines"
_BODY_TIMEOUT_RESPONSE = error_response(
    408, "BadRequestError", f"the request body stalled for {BODY_TIMEOUT_S:g} s", Connection="close"
)


def get_keep_alive_s() -> int:
    """Return the keep-alive timeout from vLLM's environment variable. Raise ConfigError if it is invalid."""
    value = os.environ.get(KEEP_ALIVE_ENV_VAR, "").strip()
    if not value:
        return DEFAULT_KEEP_ALIVE_S
    if not value.isascii() or not value.isdigit() or len(value) > 9:
        raise ConfigError(f"{KEEP_ALIVE_ENV_VAR}: expected a whole number of seconds, got {value}")
    return int(value)


class BoundedHttpProtocol(NoUpgradeProtocol):
    """Limits header size and idle time. uvicorn would buffer headers, and wait for a first request, without limit."""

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
        # The kernel assigns the lowest free file descriptor, so a high number means that few are left.
        if transport.get_extra_info("socket").fileno() >= resource.getrlimit(resource.RLIMIT_NOFILE)[0] - RESERVED_FDS:
            self._close_idle_connections()

    def _close_idle_connections(self) -> None:
        """Close the half of the idle connections that have been idle the longest."""
        connections = cast(set[BoundedHttpProtocol], self.connections) - {self}
        idle = sorted((other for other in connections if other.is_idle), key=lambda other: other.idle_since)
        for connection in idle[: (len(idle) + 1) // 2]:
            connection.shutdown()
        FD_SHORTAGE_LOG.error(
            "file_descriptors_low", connections=len(self.connections), idle=len(idle), hint="ulimit -n"
        )

    def on_response_complete(self) -> None:
        super().on_response_complete()
        self.idle_since = self.loop.time()
        if self.scope is not self.cycle.scope:  # the next request's headers have begun
            self._unset_keepalive_if_required()
            self._arm_idle_timeout()

    @property
    def is_idle(self) -> bool:
        return self.cycle is None or self.cycle.response_complete

    def _arm_idle_timeout(self) -> None:
        if self.is_idle and self.timeout_keep_alive_task is None and not self.transport.is_closing():
            self.timeout_keep_alive_task = self.loop.call_later(
                max(self.timeout_keep_alive, HEADER_TIMEOUT_S), self.timeout_keep_alive_handler
            )

    def data_received(self, data: bytes | memoryview) -> None:
        if self.transport.is_closing():  # a closing TLS transport still delivers data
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
        if b"transfer-encoding" not in dict(self.headers):
            cast(Scope, self.scope)[_BODY_ARRIVED] = True
        # Data after this message in the same read is not counted, but a single read is bounded.
        self._header_bytes, self._in_headers, self._message_completed = 0, True, True

    def _send_431(self) -> None:
        body = bytes(error_response(431, "BadRequestError", HEADERS_TOO_LARGE).body)
        head = (
            "HTTP/1.1 431 Request Header Fields Too Large\r\ncontent-type: application/json\r\n"
            f"content-length: {len(body)}\r\nconnection: close\r\n\r\n"
        )
        self.transport.write(head.encode() + body)
        self.transport.close()


def limit_unfinished_headers(connections: Collection[BoundedHttpProtocol], limit: int) -> None:
    """If they take more than `limit` bytes together, close the connections with the largest. No key is checked yet."""
    if len(connections) * MAX_HEADER_BYTES > limit:
        unfinished = [one for one in connections if one._in_headers and one._header_bytes]
        for connection in sorted(unfinished, key=lambda one: one._header_bytes):
            if (limit := limit - connection._header_bytes) < 0:
                connection.shutdown()


class SizeLimitMiddleware:
    """ASGI middleware that limits header and body size. It must precede anything that reads the body.

    An early response waits until the rest of the body has been read and discarded. Closing a connection with unread
    data resets it, and clients and proxies would lose the response.
    """

    def __init__(self, app: ASGIApp, max_body_bytes: int) -> None:
        self._app = app
        self.max_body_bytes = max_body_bytes  # replaced on reload

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] != "http":
            return await self._app(scope, receive, send)
        has_large_headers = _headers_too_large(scope)
        has_large_body = get_content_length(scope["headers"]) > self.max_body_bytes
        if _BODY_ARRIVED in scope and not has_large_headers and not has_large_body:
            return await self._app(scope, receive, send)  # it can neither grow nor stall, so it needs no timer
        request = _LimitedRequest(self.max_body_bytes, _expects_continue(scope), receive, send)
        if has_large_headers:
            return await error_response(431, "BadRequestError", HEADERS_TOO_LARGE)(scope, receive, request.send)
        if has_large_body:
            return await request.too_large_response(scope, receive, request.send)
        await request.run(self._app, scope)


def _headers_too_large(scope: Scope) -> bool:
    headers: list[tuple[bytes, bytes]] = scope["headers"]
    size = len(scope.get("raw_path") or b"") + len(scope.get("query_string") or b"")
    size += sum(map(len, chain.from_iterable(headers)))
    return len(headers) > MAX_HEADERS or size > MAX_HEADER_BYTES


def get_content_length(headers: Iterable[tuple[bytes, bytes]]) -> int:
    """Return 0 if the header is missing or invalid."""
    for name, value in headers:
        if name == b"content-length":
            digits = value.lstrip(b"0")
            return int(digits) if digits.isdigit() and len(digits) < 20 else 0
    return 0


def _expects_continue(scope: Scope) -> bool:
    return any(name == b"expect" and value.lower() == b"100-continue" for name, value in scope["headers"])


class _BodyAborted(Exception):
    """Raised into the application when it reads past the size limit or the timeout."""


class _LimitedRequest:
    """Enforces the body limits while a request is read, since a chunked body has no declared length."""

    def __init__(self, limit: int, expects_continue: bool, receive: Receive, send: Send) -> None:
        self._limit = self._remaining = limit
        self._body_expected = not expects_continue
        self._raw_receive = receive
        self._raw_send = send
        self._error_response: JSONResponse | None = None
        self._body_complete = self._response_started = False

    @property
    def too_large_response(self) -> JSONResponse:
        message = f"the body is larger than {self._limit} bytes (see --max-body-size)"
        return error_response(413, "BadRequestError", message, Connection="close")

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
        if self._body_complete:  # the application is waiting for a disconnect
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
        self._body_expected = True  # the first read sends "100 Continue"
        message = await self._raw_receive()
        self._body_complete = not message.get("more_body", False)
        return message

    def _send_unless_refused(self, message: Message) -> Awaitable[None]:
        # Not a coroutine, because this runs for every token of a stream.
        return self._raw_send(message) if self._response_started else self._start_unless_refused(message)

    async def _start_unless_refused(self, message: Message) -> None:
        if self._error_response is None:  # otherwise drop the application's own response to the aborted body
            await self.send(message)

    async def send(self, message: Message) -> None:
        if not self._response_started:
            self._response_started = True
            timeout_s = 0 if self._error_response is _BODY_TIMEOUT_RESPONSE else BODY_DRAIN_TIMEOUT_S
            if not self._body_complete:
                await self._discard_body(timeout_s)
        await self._raw_send(message)

    async def _discard_body(self, timeout_s: float) -> None:
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                while self._body_expected and not self._body_complete:
                    await self._receive_chunk()
