"""A rank's end of the control connection."""

from __future__ import annotations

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
"""So long a rank waits for a supervisor: a new one follows one that has died within seconds."""

RETRY_INTERVAL_S = 0.02

MAX_RETRY_INTERVAL_S = 1.5
"""The longest pause after connections over which nothing came. On a further host the agent accepts each, and pays with
the hub for a TLS handshake before it knows that there is no supervisor. The next one waits longer for its ranks."""


class ControlClient:
    """Blocking. Sending is safe from any thread.

    When the supervisor dies, the connection goes over to the next one. What is said meanwhile waits for it.
    """

    def __init__(self, path: str, reconnect_timeout_s: float = RECONNECT_TIMEOUT_S) -> None:
        """Raises ControlClosed when nobody listens there for `reconnect_timeout_s`."""
        self._path = path
        self._reconnect_timeout_s = reconnect_timeout_s
        self._lock = threading.Condition(threading.Lock())  # notified of each new connection
        self._socket: socket.socket | None = None
        self._registration: list[bytes] = []
        self._pending: list[bytes] = []
        self._wait_connected()

    def register(self, message: FromRank) -> None:
        """Say it now, and before all else to each supervisor that follows."""
        line = encode(message)
        with self._lock:
            self._registration.append(line)
            if self._socket is None:
                self._connect()
            else:
                self._send(line)

    def send(self, message: FromRank) -> None:
        """Never fails: without a supervisor it waits for the next one."""
        line = encode(message)
        with self._lock:
            if self._socket is None and not self._connect():
                self._pending.append(line)
            else:
                self._send(line)

    def messages(self) -> Iterator[ToRank]:
        """Messages of the supervisors, one after the other. What was cut off is no message.

        Raises:
            BadMessage: one that is not understood.
            ControlClosed: there is no supervisor any more.
        """
        pause_s = 0.0
        while True:
            connection = self._wait_connected()
            with connection.makefile("rb") as stream:
                while (line := _read_line(stream)).endswith(b"\n"):
                    pause_s = 0.0
                    if (message := TO_RANK.decode(line)) is not None:
                        yield message
            with self._lock:
                self._disconnect(connection)
                self._lock.wait_for(lambda: self._socket is not None, pause_s)  # `send` connects too
            pause_s = min(max(2 * pause_s, RETRY_INTERVAL_S), MAX_RETRY_INTERVAL_S)

    def close(self) -> None:
        with self._lock:
            self._disconnect(self._socket)

    def _wait_connected(self) -> socket.socket:
        until = time.monotonic() + self._reconnect_timeout_s
        while True:
            with self._lock:
                if self._socket is not None or self._connect():
                    assert self._socket is not None
                    return self._socket
            if time.monotonic() > until:
                raise ControlClosed(f"no supervisor at {self._path}")
            time.sleep(RETRY_INTERVAL_S)

    def _connect(self) -> bool:
        """Say who this is, and what has waited. False: there is nobody, or not any more."""
        connection = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
        try:
            connection.connect(self._path)
        except OSError:
            connection.close()
            return False
        self._socket = connection
        self._lock.notify_all()
        waiting, self._pending = self._pending, []
        for line in (*self._registration, *waiting):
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
    except OSError:  # a reset: the supervisor died before it had read all that was sent to it
        return b""
