"""The hub, a process on the head node that relays connections from worker nodes to local sockets.

It is separate from the supervisor, so that remote ranks keep serving during a supervisor failover.
"""

import asyncio
import contextlib
import os
import resource
import socket
import ssl
from collections.abc import AsyncIterator, Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import msgspec

from elastic_daemon.cluster.relay import StreamPair, enable_keepalive, relay
from elastic_daemon.controller.nodes.head_failover import HeadInfo
from elastic_daemon.node.processes.loop_child import LoopChild
from elastic_daemon.node.runtime.directory import NODES_SOCKET, STORE_FILE
from elastic_daemon.wire.agent_messages import GATEWAY_SERVER_NAME, OPEN_ACK, OPEN_DECODER, Endpoint
from elastic_daemon.wire.codec import encode
from elastic_daemon.wire.sockets import accept_forever, wait_readable
from watchdog.system.child import RestartPolicy

Address = tuple[str, int]

OPEN_TIMEOUT_S = 5.0  # for a peer to name its endpoint
MAX_UNKNOWN_PEERS: Final = 4096  # each TLS handshake has a buffer of 256 KiB
CLIENT_HELLO_BYTES: Final = 1024  # OpenSSL puts the server name before its large key shares
HUB_POLICY: Final = RestartPolicy(backoff_s=(0.0, 0.5), window_s=1.0, hang_timeout_s=12.0, abandons_hung=True)
"""Killing the hub costs all worker nodes their ranks. After 12 s they have been given up, unless they are needed."""


def write_head_file(scratch: Path, store: Address, head: HeadInfo) -> None:
    """Tell the hub the store's address and this head's identity. Until then it accepts no worker node.

    The file is overwritten in place, because a full file system might not return space that was freed.
    """
    with open(os.open(scratch / STORE_FILE, os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC, 0o600), "wb") as file:
        file.write(msgspec.json.encode((store, head)).ljust(256))


def read_head_file(scratch: Path) -> tuple[Address, HeadInfo]:
    """Raises OSError or ValueError if no supervisor has written the file."""
    return msgspec.json.decode((scratch / STORE_FILE).read_bytes(), type=tuple[Address, HeadInfo])


class UnknownPeers:
    """Limits the connections that have yet to authenticate, so that strangers cannot use up a process's descriptors."""

    def __init__(self) -> None:
        self._limit = min(resource.getrlimit(resource.RLIMIT_NOFILE)[0] // 4, MAX_UNKNOWN_PEERS)
        self._deadlines: dict[str, dict[asyncio.Timeout, None]] = {}  # by address, oldest first
        self._count = 0

    @contextlib.asynccontextmanager
    async def admit(self, connection: socket.socket, timeout_s: float) -> AsyncIterator[None]:
        """Like `asyncio.timeout`, but at the limit the oldest block of the busiest address times out at once."""
        address = ""
        with contextlib.suppress(OSError):  # already reset
            address = connection.getpeername()[0]
        if self._count >= self._limit:
            busiest, deadlines = max(self._deadlines.items(), key=lambda item: len(item[1]))
            self._remove(busiest, oldest := next(iter(deadlines)))
            if not oldest.expired():
                oldest.reschedule(0)
        async with asyncio.timeout(timeout_s) as deadline:
            self._deadlines.setdefault(address, {})[deadline] = None
            self._count += 1
            try:
                yield
            finally:
                self._remove(address, deadline)

    def _remove(self, address: str, deadline: asyncio.Timeout) -> None:
        if deadline in (deadlines := self._deadlines.get(address, {})):
            del deadlines[deadline]
            self._count -= 1
            if not deadlines:
                del self._deadlines[address]


class Hub:
    def __init__(self, runtime_dir: Path, context: ssl.SSLContext) -> None:
        self._runtime_dir = runtime_dir
        self._context = context
        self._unknown = UnknownPeers()

    async def serve(self, listener: socket.socket) -> None:
        await accept_forever(listener, self._on_connection)

    async def _on_connection(self, connection: socket.socket) -> None:
        try:
            async with self._unknown.admit(connection, OPEN_TIMEOUT_S):
                await wait_readable(connection)
            client_hello = connection.recv(CLIENT_HELLO_BYTES, socket.MSG_PEEK | socket.MSG_DONTWAIT)
        except OSError:  # includes TimeoutError
            return connection.close()
        if GATEWAY_SERVER_NAME.encode() in client_hello:
            self._pass_to_frontend(connection)
        else:
            await self._proxy_connection(connection)

    def _pass_to_frontend(self, connection: socket.socket) -> None:
        """Relaying tokens here would delay steps and fences. Without a front end, the gateway tries again."""
        kind = socket.SOCK_STREAM | socket.SOCK_NONBLOCK
        with connection, contextlib.suppress(OSError), socket.socket(socket.AF_UNIX, kind) as frontend:
            frontend.connect(str(self._runtime_dir / NODES_SOCKET))
            socket.send_fds(frontend, [b"\0"], [connection.fileno()])

    async def _proxy_connection(self, connection: socket.socket) -> None:
        # If the endpoint is down or the peer is not one of our nodes, close the connection without a response.
        with contextlib.ExitStack() as stack, contextlib.suppress(OSError, ValueError):
            started_at = asyncio.get_running_loop().time()
            async with self._unknown.admit(connection, OPEN_TIMEOUT_S):
                peer = await StreamPair.from_accepted(connection, self._context)
                stack.callback(peer.close)
            async with asyncio.timeout_at(started_at + OPEN_TIMEOUT_S):
                enable_keepalive(peer.writer)
                if (request := OPEN_DECODER.decode(await peer.reader.readline())) is None:
                    return
                store, head = read_head_file(self._runtime_dir / "scratch")
                if request.place == "head":
                    return peer.writer.write(OPEN_ACK + encode(head))
                if request.head not in ("", head.id):
                    return
                local = await self._connect_endpoint(request.place, store)
            peer.writer.write(OPEN_ACK)
            await relay(local, peer)

    async def _connect_endpoint(self, endpoint: Endpoint, store: Address) -> StreamPair:
        if endpoint == "store":
            return StreamPair(*await asyncio.open_connection(*store))
        return StreamPair(*await asyncio.open_unix_connection(str(self._runtime_dir / f"{endpoint}.sock")))


@dataclass(frozen=True)
class NodeListener:
    """The head node's listening socket for worker nodes."""

    listener: socket.socket
    context: ssl.SSLContext


def make_hub_child(node_listener: NodeListener, runtime_dir: Callable[[], Path]) -> LoopChild:
    """Return the hub as a child. Each process calls `runtime_dir`, because the path can change."""
    return LoopChild("hub", lambda: Hub(runtime_dir(), node_listener.context).serve(node_listener.listener), HUB_POLICY)
