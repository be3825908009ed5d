"""HTTP/1.1 connections to a daemon. Data reaches its listener in the event loop's callback, without waking a task."""

import asyncio
import time
from collections import deque
from collections.abc import Sequence
from typing import Any, Final, Protocol, cast

import httptools

Headers = list[tuple[bytes, bytes]]

CONNECT_TIMEOUT_S: Final = 2.0
KEEP_ALIVE_S: Final = 4.0
"""vLLM's users may have a daemon close idle connections after 5 s."""
WRITE_BYTES: Final = 256 << 10
"""A body is written in parts, or the transport could copy all of it."""


class Listener(Protocol):
    def on_head(self, status: int, headers: Headers) -> None: ...

    def on_data(self, data: bytes, is_complete: bool) -> None: ...

    def on_closed(self) -> None:
        """The connection has ended before the response did."""


class Connection(asyncio.Protocol):
    def __init__(self) -> None:
        self.idle_since = 0.0
        self._transport: asyncio.Transport
        self._listener: Listener | None = None
        self._unsent: deque[memoryview] = deque()
        self._headers: Headers = []
        self._parts: list[bytes] = []
        self.on_body = self._parts.append
        self._parser: httptools.HttpResponseParser | None = httptools.HttpResponseParser(self)
        self._status = 0  # until the listener has it
        self._expects_body = True
        self._is_complete = self._is_reusable = self._is_write_paused = False

    @property
    def has_sent_all(self) -> bool:
        return not self._unsent

    @property
    def is_reusable(self) -> bool:
        return self._is_reusable and not self._unsent and not self._transport.is_closing()

    def send(self, head: bytes, body: Sequence[bytes], listener: Listener) -> None:
        self._listener, self._expects_body = listener, not head.startswith(b"HEAD ")
        self._is_complete = self._is_reusable = False
        if sum(map(len, body)) <= WRITE_BYTES:
            return self._transport.write(b"".join((head, *body)))
        self._unsent.extend(map(memoryview, (head, *body)))
        self.resume_writing()

    def detach(self) -> None:
        self._listener = None

    def close(self) -> None:
        self._listener = None
        self._transport.abort()

    def set_paused(self, is_paused: bool) -> None:
        if not self._transport.is_closing():
            self._transport.pause_reading() if is_paused else self._transport.resume_reading()

    # The transport's callbacks

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)

    def pause_writing(self) -> None:
        self._is_write_paused = True

    def resume_writing(self) -> None:
        self._is_write_paused = False
        while self._unsent and not self._is_write_paused and not self._transport.is_closing():
            if len(part := self._unsent.popleft()) > WRITE_BYTES:
                self._unsent.appendleft(part[WRITE_BYTES:])
            self._transport.write(part[:WRITE_BYTES])

    def data_received(self, data: bytes) -> None:
        if self._listener is None or self._parser is None:
            return self._transport.abort()
        try:
            self._parser.feed_data(data)
        except (httptools.HttpParserError, httptools.HttpParserUpgrade):
            return self._transport.abort()
        if self._status:
            status, self._status, headers, self._headers = self._status, 0, self._headers, []
            self._listener.on_head(status, headers)
        if self._listener is not None and (self._parts or self._is_complete):
            data = b"".join(self._parts)
            self._parts.clear()
            self._listener.on_data(data, self._is_complete)

    def connection_lost(self, error: Exception | None) -> None:
        listener, self._listener, self._parser = self._listener, None, None
        self._unsent.clear()
        if listener is not None and not self._is_complete:
            listener.on_closed()

    # The parser's callbacks

    def on_header(self, name: bytes, value: bytes) -> None:
        self._headers.append((name.lower(), value))

    def on_headers_complete(self) -> None:
        assert self._parser is not None
        self._status, self._is_complete = self._parser.get_status_code(), not self._expects_body

    def on_message_complete(self) -> None:
        assert self._parser is not None
        self._is_complete, self._is_reusable = True, self._parser.should_keep_alive()


class ConnectionPool:
    """The connections to one address. `options` are those of `create_connection`."""

    def __init__(self, **options: Any) -> None:
        self._options = options
        self._idle: deque[Connection] = deque()

    def take(self) -> Connection | None:
        while self._idle:
            if (connection := self._idle.pop()).is_reusable:
                return connection
        return None

    async def connect(self) -> Connection:
        """Raise OSError."""
        async with asyncio.timeout(CONNECT_TIMEOUT_S):
            return (await asyncio.get_running_loop().create_connection(Connection, **self._options))[1]

    def give_back(self, connection: Connection) -> None:
        if not connection.is_reusable:
            return connection.close()
        connection.detach()
        connection.set_paused(False)
        connection.idle_since = time.monotonic()
        self._idle.append(connection)
        self.close_idle(KEEP_ALIVE_S)

    def close_idle(self, min_age_s: float = 0.0) -> None:
        while self._idle and self._idle[0].idle_since <= time.monotonic() - min_age_s:
            self._idle.popleft().close()
