"""The API zygote, which forks replacement API servers at the front end's request.

The front end cannot fork because it has threads, and the main zygote takes requests only from the supervisor.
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
from elastic_daemon.node.processes.exit_status import Reaper

log = structlog.get_logger(__name__)

_SERVER_INDEX = struct.Struct("<I")


class ApiServerSockets(NamedTuple):
    """One end of the two socket pairs between the front end and an API server."""

    messages: socket.socket
    connections: socket.socket


def create_socket_pairs() -> tuple[ApiServerSockets, ApiServerSockets]:
    """Return the front end's ends and the API server's ends."""
    messages, connections = socket.socketpair(), socket.socketpair()
    return ApiServerSockets(messages[0], connections[0]), ApiServerSockets(messages[1], connections[1])


@dataclass(frozen=True)
class ApiServerLauncher:
    """The front end's sockets to the API servers that were forked with it, and to the API zygote."""

    initial_sockets: tuple[ApiServerSockets, ...]
    shared_counts: SharedRequestCounts
    zygote_socket: socket.socket

    def fork(self, index: int) -> ApiServerSockets:
        """Request a new API server and return its sockets, or raise OSError. If the fork fails, they reach EOF."""
        frontend_ends, server_ends = create_socket_pairs()
        with server_ends.messages, server_ends.connections, contextlib.ExitStack() as on_failure:
            for sock in frontend_ends:
                on_failure.enter_context(sock)
            self.zygote_socket.setblocking(False)
            socket.send_fds(self.zygote_socket, [_SERVER_INDEX.pack(index)], [sock.fileno() for sock in server_ends])
            on_failure.pop_all()
        return frontend_ends


def run_api_zygote(frontend_socket: socket.socket, fork: Callable[[int, ApiServerSockets], int]) -> None:
    """Serve fork requests until the front end exits. `fork` returns the new pid, or raises StartError."""
    signal.signal(signal.SIGTERM, signal.SIG_IGN)  # its children would die with it, and have requests to finish
    reaper, num_fds = Reaper(), len(ApiServerSockets._fields)
    pids: dict[int, int] = {}
    while True:
        data, fds, _, _ = socket.recv_fds(frontend_socket, _SERVER_INDEX.size, num_fds, socket.MSG_CMSG_CLOEXEC)
        if not data:
            return
        (index,) = _SERVER_INDEX.unpack(data)
        reaper.reap_stuck()
        if index in pids:  # the previous server has exited, or hangs during startup
            reaper.kill_and_reap([pids.pop(index)])
        with contextlib.ExitStack() as stack:
            sockets = [stack.enter_context(socket.socket(fileno=fd)) for fd in fds]
            if len(sockets) < num_fds:  # the kernel drops descriptors beyond the limit
                continue
            try:
                pids[index] = fork(index, ApiServerSockets(*sockets))
            except StartError as error:
                log.warning("api_server_not_forked", error=str(error))
