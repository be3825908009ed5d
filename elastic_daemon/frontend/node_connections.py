"""Receives the connections of worker nodes' gateways from the hub, before their TLS handshake."""

import contextlib
import socket
from collections.abc import Awaitable, Callable

from elastic_daemon.api.listeners import bind_private_listener
from elastic_daemon.wire.sockets import accept_forever, wait_readable


async def receive_node_connections(path: str, serve: Callable[[socket.socket], Awaitable[None]]) -> None:
    """The hub connects to `path` once for each socket that it passes."""

    async def receive(hub: socket.socket) -> None:
        with hub, contextlib.suppress(OSError):
            await wait_readable(hub)
            for fd in socket.recv_fds(hub, 1, 1, socket.MSG_CMSG_CLOEXEC)[1]:
                (connection := socket.socket(fileno=fd)).setblocking(False)
                await serve(connection)

    with bind_private_listener(path) as listener:
        await accept_forever(listener, receive)
