"""Refuses the clients that reach a standby head, unless it is about to take over.

Clients wait in the listen backlog, so that the front end can accept them after a handover. But a Service may also lead
to a standby that will not serve, such as the restarted container of a leader.
"""

import asyncio
import contextlib
import socket
import struct
from collections import deque
from collections.abc import Callable
from typing import Final, Protocol

SWEEP_INTERVAL_S: Final = 0.25
LISTENER_INFO: Final = struct.Struct("=24xI")  # tcpi_unacked, which for a listener is the length of its backlog
RESET_ON_CLOSE: Final = struct.pack("ii", 1, 0)  # SO_LINGER without a timeout


class Backlog(Protocol):
    def __len__(self) -> int: ...
    def reset_oldest(self) -> None: ...


class ListenBacklog:
    """The connections that wait on a TCP listener."""

    def __init__(self, listener: socket.socket) -> None:
        self._listener = listener
        listener.setblocking(False)

    def __len__(self) -> int:
        info = self._listener.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, LISTENER_INFO.size)
        return int(LISTENER_INFO.unpack(info)[0])

    def reset_oldest(self) -> None:
        with contextlib.suppress(OSError), self._listener.accept()[0] as connection:
            connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, RESET_ON_CLOSE)


async def refuse_clients(backlog: Backlog, get_cutoff: Callable[[float], float | None]) -> None:
    """Reset the connections that arrived up to `get_cutoff(now)`, until that is None. Nobody else may accept before."""
    seen_at: deque[float] = deque()  # for each waiting connection, oldest first
    while True:
        waiting, now = len(backlog), asyncio.get_running_loop().time()
        if (cutoff := get_cutoff(now)) is None:
            return
        seen_at.extend([now] * (waiting - len(seen_at)))
        while seen_at and seen_at[0] <= cutoff:
            seen_at.popleft()
            backlog.reset_oldest()
        await asyncio.sleep(SWEEP_INTERVAL_S)
