"""The process that forks API servers in place of those that have ended, and how the front end asks it to.

The front end has threads, and cannot fork. The daemon's zygote speaks with the supervisor alone, which need not know.
"""

from __future__ import annotations

import contextlib
import signal
import socket
import struct
from collections.abc import Callable
from dataclasses import dataclass
from typing import NamedTuple

import structlog

from elastic_daemon.errors import StartError
from elastic_daemon.frontend.admission import Waiting
from elastic_daemon.host.reaper import Reaper

log = structlog.get_logger(__name__)

_NUMBER = struct.Struct("<I")


class Ends(NamedTuple):
    """Of two sockets to an API server: for messages, and for connections of clients."""

    words: socket.socket
    connections: socket.socket


def ends() -> tuple[Ends, Ends]:
    """For the front end, and for an API server."""
    words, connections = socket.socketpair(), socket.socketpair()
    return Ends(words[0], connections[0]), Ends(words[1], connections[1])


@dataclass(frozen=True)
class ApiPool:
    """The API servers of a front end. `first`: to those that were forked with it. `zygote`: to `run_api_zygote`."""

    first: tuple[Ends, ...]
    waiting: Waiting
    zygote: socket.socket

    def fork(self, number: int) -> Ends:
        """To a new one. If it cannot be forked, they are closed from the other side. Raises OSError."""
        ours, theirs = ends()
        with theirs.words, theirs.connections, contextlib.ExitStack() as unless_sent:
            for end in ours:
                unless_sent.enter_context(end)
            self.zygote.setblocking(False)
            socket.send_fds(self.zygote, [_NUMBER.pack(number)], [end.fileno() for end in theirs])
            unless_sent.pop_all()
        return ours


def run_api_zygote(front_end: socket.socket, fork: Callable[[int, Ends], int]) -> None:
    """Until the front end has ended. `fork` returns the pid of an API server with this number, or raises StartError."""
    signal.signal(signal.SIGTERM, signal.SIG_IGN)  # its children end with it, and have answers to finish
    reaper = Reaper()
    pids: dict[int, int] = {}
    while True:
        said, found, _, _ = socket.recv_fds(front_end, _NUMBER.size, len(Ends._fields), socket.MSG_CMSG_CLOEXEC)
        if not said:
            return
        (number,) = _NUMBER.unpack(said)
        reaper.sweep()
        if number in pids:  # it has ended, or hangs in its start
            reaper.end([pids.pop(number)])
        with contextlib.ExitStack() as sockets:
            theirs = [sockets.enter_context(socket.socket(fileno=descriptor)) for descriptor in found]
            if len(theirs) < len(Ends._fields):  # the kernel drops those that exceed a limit
                continue
            try:
                pids[number] = fork(number, Ends(*theirs))
            except StartError as error:
                log.warning("api_server_not_forked", error=str(error))
