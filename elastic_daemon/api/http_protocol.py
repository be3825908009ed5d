"""Workarounds for uvicorn and the event loop: protocol upgrades, extra writes, and closing TLS connections."""

import asyncio
import contextlib
import socket
from collections.abc import Callable
from typing import Any, cast

import httptools
from starlette.types import Send
from uvicorn.protocols.http.httptools_impl import HttpToolsProtocol, RequestResponseCycle

INVALID_REQUEST_MESSAGE = "Invalid HTTP request received."
FLUSH_POLL_INTERVAL_S = 0.25


class NoUpgradeProtocol(HttpToolsProtocol):
    """Serves requests with an `Upgrade` header as plain HTTP/1.1. Java's client and `curl --http2` offer h2c this way.

    uvicorn's parser stops after the headers of such a request and drops its body. A new parser therefore gets the same
    headers without `Upgrade`, followed by the remaining data, and it alone decides where the request ends.
    """

    _offers_websocket = False

    def data_received(self, data: bytes | memoryview) -> None:
        self._unset_keepalive_if_required()
        rest = memoryview(data)
        try:
            while True:
                try:
                    return self.parser.feed_data(rest)
                except httptools.HttpParserUpgrade as upgrade:
                    rest = rest[upgrade.args[0] :]
                self._reparse_without_upgrade()
        except (httptools.HttpParserError, httptools.HttpParserUpgrade):  # CONNECT raises the latter again
            self.logger.warning(INVALID_REQUEST_MESSAGE)
            self.send_400_response(INVALID_REQUEST_MESSAGE)

    def _reparse_without_upgrade(self) -> None:
        lines = [b"%s %s HTTP/%s" % (self.parser.get_method(), self.url, self.parser.get_http_version().encode())]
        self._offers_websocket = any(
            name == b"upgrade" and value.lower() == b"websocket" for name, value in self.headers
        )
        lines += (b"%s: %s" % header for header in self.headers if header[0] != b"upgrade")
        self.parser = httptools.HttpRequestParser(self)  # the old one reads nothing after `Connection: close`
        self.parser.set_dangerous_leniencies(lenient_data_after_close=True)  # ignore trailing data, as uvicorn does
        self.parser.feed_data(b"\r\n".join(lines) + b"\r\n\r\n")

    def on_headers_complete(self) -> None:
        if not self.parser.should_upgrade():
            if self._offers_websocket:  # the application refuses it
                self.headers.append((b"upgrade", b"websocket"))
                self._offers_websocket = False
            super().on_headers_complete()
            if self.cycle is not None and self.cycle.scope is self.scope:
                self.cycle.transport = cast(asyncio.Transport, _HeadBuffer(self.cycle))

    def on_message_complete(self) -> None:
        if not self.parser.should_upgrade():
            super().on_message_complete()


def get_cycle(send: Send) -> RequestResponseCycle:
    """Return uvicorn's object for a request, given the `send` of the outermost middleware."""
    return cast(Any, send).__self__


def try_write_chunk(cycle: RequestResponseCycle, data: bytes) -> bool:
    """Write a part of a chunked response without a task. Return False if it has to go through `send`."""
    if not cycle.chunked_encoding or cycle.flow.write_paused or cycle.transport.is_closing():
        return False
    cycle.transport.write(b"%x\r\n%b\r\n" % (len(data), data))
    return True


class _HeadBuffer:
    """Sends a response's head together with its body, because each write is a system call that wakes the client.

    It stands in for a cycle's transport until then. A stream's head goes out at once, since its body may take long.
    """

    def __init__(self, cycle: RequestResponseCycle) -> None:
        self._cycle, self._transport, self._head = cycle, cycle.transport, b""
        self.is_closing = self._transport.is_closing

    def write(self, data: bytes) -> None:
        if not self._head and b"\r\ncontent-length: " in data:
            self._head = data
            asyncio.get_running_loop().call_soon(self._flush)
        else:
            self._flush(data)

    def close(self) -> None:
        self._flush()
        self._transport.close()

    def _flush(self, body: bytes = b"") -> None:
        head, self._head, self._cycle.transport = self._head, b"", self._transport
        if (head or body) and not self._transport.is_closing():
            self._transport.write(head + body)


class FlushingTlsTransport:
    """Wraps a TLS transport so that `close` behaves as without TLS: write everything, then close at once.

    The event loop's own `close` gives the client 30 s to read the rest and acknowledge. That truncates responses to
    slow clients, and lets idle ones delay a shutdown.
    """

    def __init__(self, transport: asyncio.Transport, is_mid_request: Callable[[], bool]) -> None:
        self._transport, self._is_mid_request = transport, is_mid_request
        self._socket = transport.get_extra_info("socket")
        self._closing = False
        self.write = transport.write

    def __getattr__(self, name: str) -> Any:
        return getattr(self._transport, name)

    def is_closing(self) -> bool:
        return self._closing or self._transport.is_closing()

    def close(self) -> None:
        if not self._closing:
            self._closing = True
            self._close_when_flushed()

    def _close_when_flushed(self) -> None:
        if self._transport.is_closing():
            return
        if self._transport.get_write_buffer_size():
            asyncio.get_running_loop().call_later(FLUSH_POLL_INTERVAL_S, self._close_when_flushed)
            return
        if not self._is_mid_request():  # more input would cause a reset, and the client would lose the response
            self._shutdown_read()
        self._transport.close()

    def _shutdown_read(self) -> None:
        """Make the loop see EOF, so that it flushes and closes. `abort` would discard the buffer below TLS."""
        with contextlib.suppress(OSError, ValueError):  # the client has disconnected
            sock = socket.socket(fileno=self._socket.fileno())  # uvloop's socket object has no shutdown()
            try:
                sock.shutdown(socket.SHUT_RD)
            finally:
                sock.detach()
