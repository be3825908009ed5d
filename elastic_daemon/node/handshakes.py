"""Accepts the connections that pass a handshake, on a port that strangers can reach too."""

import contextlib
import select
import socket
from collections.abc import Callable
from typing import Final, Self

from elastic_daemon.wire.sockets import BACKLOG

MAX_PENDING: Final = 128
"""Unfinished handshakes. The oldest makes room, so strangers can use up neither the descriptors nor the places."""
SILENT_S: Final = 30
"""How long the kernel keeps a connection that has sent nothing from us."""


class HandshakeListener[ResultT]:
    """Listens on a free port of `address`. Clients must send first.

    `shake` advances a connection's handshake whenever data has arrived, and returns its result. It raises
    BlockingIOError if it needs more, and another OSError to refuse.
    """

    def __init__(self, address: str, shake: Callable[[socket.socket], ResultT]) -> None:
        self._shake = shake
        self._listener = socket.create_server((address, 0), backlog=BACKLOG)
        self._listener.setblocking(False)
        with contextlib.suppress(OSError):  # some sandboxes lack it
            self._listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_DEFER_ACCEPT, SILENT_S)
        self.port: int = self._listener.getsockname()[1]
        self._pending: dict[int, socket.socket] = {}  # oldest first
        self._passed: list[tuple[ResultT, socket.socket]] = []

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        for sock in (self._listener, *self._pending.values(), *(sock for _, sock in self._passed)):
            sock.close()

    def take(self) -> list[tuple[ResultT, socket.socket]]:
        """Return the connections that have passed, which are non-blocking. The caller must close them."""
        passed, self._passed = self._passed, []
        return passed

    def poll(self, timeout_s: float) -> None:
        """Handle what arrives within the timeout. Call this often, or strangers fill the backlog. Raises OSError."""
        poll = select.poll()
        for fd in (self._listener.fileno(), *self._pending):
            poll.register(fd, select.POLLIN)
        for fd, _ in poll.poll(0 if self._passed else timeout_s * 1000):
            if fd in self._pending:
                self._advance(fd)
        for _ in range(MAX_PENDING // 2):  # so that a handshake gets its turn before newer ones displace it
            try:
                connection, _ = self._listener.accept()
            except BlockingIOError:
                return
            except ConnectionError:
                continue
            self._add(connection)

    def _add(self, connection: socket.socket) -> None:
        connection.setblocking(False)
        self._pending[fd := connection.fileno()] = connection
        self._advance(fd)
        if len(self._pending) > MAX_PENDING:
            self._pending.pop(next(iter(self._pending))).close()

    def _advance(self, fd: int) -> None:
        try:
            result = self._shake(self._pending[fd])
        except BlockingIOError:
            pass
        except OSError:
            self._pending.pop(fd).close()
        else:
            self._passed.append((result, self._pending.pop(fd)))
