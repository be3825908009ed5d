"""Tests which nodes this one can reach, on the interface that its ranks use between nodes.

A probe connects and sends a message of many packets. It passes when the peer's kernel has acknowledged all of them, so
a busy or stopped process does not look like a broken link. Nothing is ever read from a stranger but to discard it.
"""

import asyncio
import contextlib
import fcntl
import socket
import sys
import termios
import time
from collections.abc import Mapping
from typing import Final

from elastic_daemon.wire.sockets import accept_forever

MESSAGE: Final = bytes(32 << 10)
"""Several jumbo frames, and less than a socket's buffer."""
ATTEMPTS: Final = 3
POLLS_PER_ATTEMPT, POLL_INTERVAL_S = 25, 0.01
"""Polls are counted instead of time, so that a stall of this node blames no link."""
CONNECTION_TIMEOUT_S: Final = 2.0
MAX_CONNECTIONS: Final = 256

Address = tuple[str, int]


async def answer_probes(listener: socket.socket) -> None:
    slots, loop = asyncio.Semaphore(MAX_CONNECTIONS), asyncio.get_running_loop()

    async def discard(connection: socket.socket) -> None:
        with connection, contextlib.suppress(OSError):
            if not slots.locked():
                async with slots, asyncio.timeout(CONNECTION_TIMEOUT_S):
                    connection.setblocking(False)
                    while await loop.sock_recv(connection, len(MESSAGE)):
                        pass

    with listener:
        await accept_forever(listener, discard)


def probe_links(peers: Mapping[str, Address]) -> tuple[list[str], list[str]]:
    """Return the peers that no attempt has reached, and those that only a later one has. Raise OSError."""
    attempts: dict[str, list[_Attempt]] = {peer: [] for peer in peers}
    lossy = []
    with contextlib.ExitStack() as sockets:
        for poll in range(ATTEMPTS * POLLS_PER_ATTEMPT):
            for peer, started in list(attempts.items()):
                if not poll % POLLS_PER_ATTEMPT:
                    started.append(_Attempt(sockets.enter_context(socket.socket()), peers[peer]))
                if any(passed := [attempt.advance() for attempt in started]):
                    del attempts[peer]
                    lossy += [peer] * (not passed[0])
            if not attempts:
                break
            time.sleep(POLL_INTERVAL_S)
    return list(attempts), lossy


class _Attempt:
    def __init__(self, sock: socket.socket, address: Address) -> None:
        self._socket, self._unsent = sock, MESSAGE
        sock.setblocking(False)
        sock.connect_ex(address)

    def advance(self) -> bool:
        """Return whether the peer has the whole message."""
        try:
            self._unsent = self._unsent[self._socket.send(self._unsent) :]
            unacknowledged = fcntl.ioctl(self._socket, termios.TIOCOUTQ, bytes(4))
        except OSError:  # it is still connecting, or has failed
            return False
        return not self._unsent and not int.from_bytes(unacknowledged, sys.byteorder)
