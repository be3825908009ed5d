"""A rank's side of the control connection."""

import socket
import threading
import time
from collections.abc import Iterator
from typing import IO

from elastic_daemon.errors import ControlClosed
from elastic_daemon.wire.codec import MAX_LINE_BYTES, Decoder, encode
from elastic_daemon.wire.rank_messages import FromRank, ToRank

TO_RANK: Decoder[ToRank] = Decoder(ToRank)

RECONNECT_TIMEOUT_S = 60.0
"""How long a rank waits for a supervisor. A failover takes seconds."""
RETRY_INTERVAL_S = 0.02
MAX_RETRY_INTERVAL_S = 1.5
"""The longest backoff after connections that closed without a message. On a worker node, each attempt costs the agent
and the hub a TLS handshake even if there is no supervisor. A new supervisor waits longer than this for its ranks."""


class ControlClient:
    """A blocking connection that reconnects after a supervisor failover. Any thread may send."""

    def __init__(self, path: str, reconnect_timeout_s: float = RECONNECT_TIMEOUT_S) -> None:
        """Connect to `path`. Raise ControlClosed if no supervisor listens there within `reconnect_timeout_s`."""
        self._path = path
        self._reconnect_timeout_s = reconnect_timeout_s
        self._lock = threading.Condition(threading.Lock())  # notified on each new connection
        self._socket: socket.socket | None = None
        self._registration: list[bytes] = []
        self._pending: list[bytes] = []
        self._wait_connected()

    def register(self, message: FromRank) -> None:
        """Send a message now, and again to each later supervisor before any other message."""
        line = encode(message)
        with self._lock:
            self._registration.append(line)
            if self._socket is None:
                self._connect()
            else:
                self._send(line)

    def send(self, message: FromRank) -> None:
        """Send a message, or queue it for the next supervisor."""
        line = encode(message)
        with self._lock:
            if self._socket is None and not self._connect():
                self._pending.append(line)
            else:
                self._send(line)

    def messages(self) -> Iterator[ToRank]:
        """Yield the messages of successive supervisors, dropping truncated lines.

        Raise InvalidMessage for a malformed line, and ControlClosed if no new supervisor appears in time.
        """
        backoff_s = 0.0
        while True:
            connection = self._wait_connected()
            with connection.makefile("rb") as stream:
                while (line := _read_line(stream)).endswith(b"\n"):
                    backoff_s = 0.0
                    if (message := TO_RANK.decode(line)) is not None:
                        yield message
            with self._lock:
                self._disconnect(connection)
                self._lock.wait_for(lambda: self._socket is not None, backoff_s)  # `send` may reconnect first
            backoff_s = min(max(2 * backoff_s, RETRY_INTERVAL_S), MAX_RETRY_INTERVAL_S)

    def close(self) -> None:
        with self._lock:
            self._disconnect(self._socket)

    def _wait_connected(self) -> socket.socket:
        deadline = time.monotonic() + self._reconnect_timeout_s
        while True:
            with self._lock:
                if self._socket is not None or self._connect():
                    assert self._socket is not None
                    return self._socket
            if time.monotonic() > deadline:
                raise ControlClosed(f"no supervisor is listening at {self._path}")
            time.sleep(RETRY_INTERVAL_S)

    def _connect(self) -> bool:
        """Connect and send the registration and all queued messages. Return whether that succeeded."""
        connection = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
        try:
            connection.connect(self._path)
        except OSError:
            connection.close()
            return False
        self._socket = connection
        self._lock.notify_all()
        pending, self._pending = self._pending, []
        for line in (*self._registration, *pending):
            self._send(line)
        return self._socket is not None

    def _send(self, line: bytes) -> None:
        if self._socket is not None:
            try:
                return self._socket.sendall(line)
            except OSError:
                self._disconnect(self._socket)
        if line not in self._registration:
            self._pending.append(line)

    def _disconnect(self, connection: socket.socket | None) -> None:
        if connection is not None:
            connection.close()
        if self._socket is connection:
            self._socket = None


def _read_line(stream: IO[bytes]) -> bytes:
    try:
        return stream.readline(MAX_LINE_BYTES)
    except OSError:  # connection reset: the supervisor died with unread input
        return b""
