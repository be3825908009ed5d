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
from elastic_daemon.frontend.requests.admission import SharedRequestCounts
from elastic_daemon.process.exit_status import Reaper

log = structlog.get_logger(__name__)

_SERVER_INDEX = struct.Struct("<I")


class ApiServerSockets(NamedTuple):
    """Of two sockets to an API server: for messages, and for connections of clients."""

    messages: socket.socket
    connections: socket.socket


def create_socket_pairs() -> tuple[ApiServerSockets, ApiServerSockets]:
    """For the front end, and for an API server."""
    words, connections = socket.socketpair(), socket.socketpair()
    return ApiServerSockets(words[0], connections[0]), ApiServerSockets(words[1], connections[1])


@dataclass(frozen=True)
class ApiServerLauncher:
    """The API servers of a front end. `first`: to those that were forked with it. `zygote`: to `run_api_zygote`."""

    initial_sockets: tuple[ApiServerSockets, ...]
    shared_counts: SharedRequestCounts
    zygote_socket: socket.socket

    def fork(self, index: int) -> ApiServerSockets:
        """To a new one. If it cannot be forked, they are closed from the other side. Raises OSError."""
        ours, theirs = create_socket_pairs()
        with theirs.messages, theirs.connections, contextlib.ExitStack() as unless_sent:
            for end in ours:
                unless_sent.enter_context(end)
            self.zygote_socket.setblocking(False)
            socket.send_fds(self.zygote_socket, [_SERVER_INDEX.pack(index)], [end.fileno() for end in theirs])
            unless_sent.pop_all()
        return ours


def run_api_zygote(frontend_socket: socket.socket, fork: Callable[[int, ApiServerSockets], int]) -> None:
    """Until the front end has ended. `fork` returns the pid of an API server with this number, or raises StartError."""
    signal.signal(signal.SIGTERM, signal.SIG_IGN)  # its children end with it, and have answers to finish
    reaper = Reaper()
    pids: dict[int, int] = {}
    while True:
        said, found, _, _ = socket.recv_fds(
            frontend_socket, _SERVER_INDEX.size, len(ApiServerSockets._fields), socket.MSG_CMSG_CLOEXEC
        )
        if not said:
            return
        (number,) = _SERVER_INDEX.unpack(said)
        reaper.reap_stuck()
        if number in pids:  # it has ended, or hangs in its start
            reaper.kill_and_reap([pids.pop(number)])
        with contextlib.ExitStack() as sockets:
            theirs = [sockets.enter_context(socket.socket(fileno=descriptor)) for descriptor in found]
            if len(theirs) < len(ApiServerSockets._fields):  # the kernel drops those that exceed a limit
                continue
            try:
                pids[number] = fork(number, ApiServerSockets(*theirs))
            except StartError as error:
                log.warning("api_server_not_forked", error=str(error))
