"""Requests from the front end to the zygote for a new API server. The front end has threads, so it cannot fork."""

import contextlib
import socket
import struct
from collections.abc import Callable
from dataclasses import dataclass
from typing import NamedTuple

from elastic_daemon.frontend.requests.admission import SharedRequestCounts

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
    """The front end's sockets to the API servers that were forked with it, and to the zygote."""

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


def serve_fork_request(frontend_socket: socket.socket, fork: Callable[[int, ApiServerSockets], None]) -> bool:
    """Pass the next request to `fork`, in the zygote. Return False if the front end has exited."""
    num_fds = len(ApiServerSockets._fields)
    data, fds, _, _ = socket.recv_fds(frontend_socket, _SERVER_INDEX.size, num_fds, socket.MSG_CMSG_CLOEXEC)
    with contextlib.ExitStack() as stack:
        sockets = [stack.enter_context(socket.socket(fileno=fd)) for fd in fds]
        if len(data) == _SERVER_INDEX.size and len(sockets) == num_fds:  # the kernel drops descriptors beyond the limit
            fork(_SERVER_INDEX.unpack(data)[0], ApiServerSockets(*sockets))
    return bool(data)
