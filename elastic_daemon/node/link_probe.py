"""Tests which nodes this one can reach, on the interface that its ranks use between nodes.

A probe connects and sends a message of many packets. It passes when the peer's kernel has acknowledged all of them, so
a busy or stopped process does not look like a broken link. Nor does a slow link: one full packet shows that it works.
Nothing is ever read from a stranger but to discard it.
"""

import asyncio
import contextlib
import fcntl
import socket
import sys
import termios
import time
from collections.abc import Callable, Mapping
from typing import Final

from elastic_daemon.wire.sockets import accept_forever, bind_source

MESSAGE: Final = bytes(32 << 10)
"""Several jumbo frames, and less than a socket's buffer."""
FIRST_ATTEMPTS, LATER_ROUNDS = 6, 4
"""The first attempts run at once, so that one of them shows a link that loses a tenth of its packets."""
POLLS_PER_ROUND, POLL_INTERVAL_S = 15, 0.01
"""Less than TCP's retransmission timeout. Polls are counted instead of time, so a stall here blames no link."""
CONNECTION_TIMEOUT_S: Final = 2.0
MAX_CONNECTIONS: Final = 512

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


def probe_links(peers: Mapping[str, Address], source: str = "") -> tuple[list[str], list[str]]:
    """Return the peers that no attempt has reached, and the others for which one was late. Raise OSError."""
    with contextlib.ExitStack() as sockets:

        def start(peer: str) -> _Attempt:
            sock = sockets.enter_context(socket.socket())
            with contextlib.suppress(OSError):  # if the address is gone, the peers' probes show that
                bind_source(sock, source)
            return _Attempt(sock, peers[peer])

        attempts = {peer: [start(peer) for _ in range(FIRST_ATTEMPTS)] for peer in peers}
        late = _wait(attempts, lambda shares: min(shares) == 1)
        unreachable = late
        for _ in range(LATER_ROUNDS):
            unreachable = _wait({peer: attempts[peer] for peer in unreachable}, any)
            for peer in unreachable:
                attempts[peer].append(start(peer))
    return unreachable, [peer for peer in late if peer not in unreachable]


def _wait(attempts: Mapping[str, list["_Attempt"]], enough: Callable[[list[float]], bool]) -> list[str]:
    """Return the peers with which not enough attempts have passed in one round."""
    waiting = list(attempts)
    for _ in range(POLLS_PER_ROUND):
        if not (waiting := [peer for peer in waiting if not enough([one.advance() for one in attempts[peer]])]):
            break
        time.sleep(POLL_INTERVAL_S)
    return waiting


class _Attempt:
    def __init__(self, sock: socket.socket, address: Address) -> None:
        self._socket, self._unsent = sock, MESSAGE
        sock.setblocking(False)
        sock.connect_ex(address)

    def advance(self) -> float:
        """Return the share of the message that the peer has."""
        try:
            self._unsent = self._unsent[self._socket.send(self._unsent) :]
            unacknowledged = fcntl.ioctl(self._socket, termios.TIOCOUTQ, bytes(4))
        except OSError:  # it is still connecting, or has failed
            return 0.0
        return max(1 - (len(self._unsent) + int.from_bytes(unacknowledged, sys.byteorder)) / len(MESSAGE), 0.0)
