"""A connection with TLS ends like one without: when all is written, however long that takes, and no later.

Requests that offer another protocol are served as if they did not: Java's client and `curl --http2` offer h2c.
"""

from __future__ import annotations

import asyncio
import contextlib
import socket
from collections.abc import Callable
from typing import Any

import httptools
from uvicorn.protocols.http.httptools_impl import HttpToolsProtocol

INVALID_REQUEST_MESSAGE = "Invalid HTTP request received."


class NoUpgradeProtocol(HttpToolsProtocol):
    """uvicorn's parser stops after the head of such a request, and takes its body for the other protocol.

    So a new parser gets that head without `Upgrade`, and all that follows. It alone decides where the request ends.
    """

    def data_received(self, data: bytes) -> None:
        self._unset_keepalive_if_required()
        rest = memoryview(data)
        try:
            while True:
                try:
                    return self.parser.feed_data(rest)
                except httptools.HttpParserUpgrade as stop:
                    rest = rest[stop.args[0] :]
                self._reparse_without_upgrade()
        except (httptools.HttpParserError, httptools.HttpParserUpgrade):  # the latter: CONNECT
            self.logger.warning(INVALID_REQUEST_MESSAGE)
            self.send_400_response(INVALID_REQUEST_MESSAGE)

    def _reparse_without_upgrade(self) -> None:
        lines = [b"%s %s HTTP/%s" % (self.parser.get_method(), self.url, self.parser.get_http_version().encode())]
        lines += (b"%s: %s" % header for header in self.headers if header[0] != b"upgrade")
        self.parser = httptools.HttpRequestParser(self)  # after `Connection: close` the old one would read no more
        self.parser.set_dangerous_leniencies(lenient_data_after_close=True)  # as uvicorn's: what follows is ignored
        self.parser.feed_data(b"\r\n".join(lines) + b"\r\n\r\n")

    def on_headers_complete(self) -> None:
        if not self.parser.should_upgrade():
            super().on_headers_complete()

    def on_message_complete(self) -> None:
        if not self.parser.should_upgrade():
            super().on_message_complete()


FLUSH_POLL_INTERVAL_S = 0.25
"""How often it is seen whether a slow client has taken the rest."""


class FlushingTlsTransport:
    """A transport with TLS, but for `close`. The loop's own gives a client 30 s to read the rest and to answer the
    close: it cuts off a slow one, and an idle one holds up a stop."""

    def __init__(self, transport: asyncio.Transport, is_mid_request: Callable[[], bool]) -> None:
        """`is_mid_request`: whether the client is within a request."""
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
        if not self._is_mid_request():  # else a reset would take its answer away: the loop drops what still comes
            self._shutdown_read()
        self._transport.close()

    def _shutdown_read(self) -> None:
        """Not abort(): there is another buffer below TLS. At the end of its input the loop writes that, and closes."""
        with contextlib.suppress(OSError, ValueError):  # the client has left
            same = socket.socket(fileno=self._socket.fileno())  # uvloop's has no shutdown()
            try:
                same.shutdown(socket.SHUT_RD)
            finally:
                same.detach()
