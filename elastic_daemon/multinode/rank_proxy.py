"""Local stand-ins for the head node's sockets, which relay the connections of a worker node's ranks.

The head node's addresses are cached, because a recovery must not depend on DNS.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import socket
import ssl
import time
from collections.abc import Callable
from functools import partial
from ipaddress import IPv4Address
from typing import Final, NamedTuple

from elastic_daemon.multinode.client_proxy import CLIENT_OPEN_TIMEOUT_S
from elastic_daemon.multinode.network import listen_on_loopback
from elastic_daemon.multinode.relay import StreamPair, enable_keepalive, get_unacked_s, relay
from elastic_daemon.process.runtime_dir import RuntimeDir
from elastic_daemon.wire.codec import encode
from elastic_daemon.wire.control_server import get_stream_credentials
from elastic_daemon.wire.node_messages import CLIENT_MARKER, OPEN_ACK, Endpoint, OpenConnection

DNS_TIMEOUT_S = 0.3  # before the cached addresses are used
NEXT_ADDRESS_AFTER_S = 1.25  # allows for one SYN retransmission, which Linux sends after 1 s
CONNECT_TIMEOUT_S: Final = 3.0  # for three round trips; a slower node would also respond to fences too late
HANDSHAKE_TIMEOUT_MESSAGE: Final = (
    "connected, but the handshake timed out: check the latency, the MTU, and whether the head node is stalled"
)
ZMQ_ENDPOINTS: Final = ("input", "output")  # ZMQ reconnects silently, so a broken connection loses messages

_failed_at: dict[str, float] = {}
_dns_cache: dict[str, list[str]] = {}
_dns_lookups: dict[str, asyncio.Task[OSError | None]] = {}


async def connect_by_name(name: str, port: int) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    """Connect, trying addresses that failed before last, because a silent one delays every caller. Raises OSError."""
    *first, last = sorted(await _resolve(name), key=lambda address: _failed_at.get(address, 0.0))
    for address in first:
        with contextlib.suppress(OSError):
            async with asyncio.timeout(NEXT_ADDRESS_AFTER_S):
                return await _connect_address(address, port)
    return await _connect_address(last, port)


async def _connect_address(address: str, port: int) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    try:
        streams = await asyncio.open_connection(address, port)
    except (OSError, asyncio.CancelledError) as error:
        if not isinstance(error, ConnectionRefusedError):  # a refusal is fast, and normal while the daemon restarts
            _failed_at[address] = time.monotonic()
        raise
    _failed_at.pop(address, None)
    return streams


async def _resolve(name: str) -> list[str]:
    """Resolve a name for each connection, because its address can change. Use the cache if DNS is unavailable."""
    with contextlib.suppress(ValueError):
        return [str(IPv4Address(name))]
    lookup = _dns_lookups.get(name)
    if lookup is None or lookup.done() or lookup.get_loop() is not asyncio.get_running_loop():  # another loop: a fork
        lookup = _dns_lookups[name] = asyncio.create_task(_refresh_dns_cache(name))
    await asyncio.wait((lookup,), timeout=DNS_TIMEOUT_S if name in _dns_cache else None)
    error = lookup.result() if lookup.done() else None
    if error is not None and (name not in _dns_cache or error.errno != socket.EAI_AGAIN):
        raise error
    return _dns_cache[name]


async def _refresh_dns_cache(name: str) -> OSError | None:
    """Look a name up. A result that arrives too late for this connection serves the next one."""
    try:
        infos = await asyncio.get_running_loop().getaddrinfo(name, None, family=socket.AF_INET, type=socket.SOCK_STREAM)
    except OSError as error:
        return error
    _dns_cache[name] = [str(address[0]) for *_, address in infos]
    return None


class HeadAddress(NamedTuple):
    address: str  # an IPv4 address or a DNS name
    port: int

    def __str__(self) -> str:
        return f"{self.address}:{self.port}"


async def connect_to_head(head: HeadAddress, context: ssl.SSLContext, endpoint: Endpoint) -> StreamPair:
    """Open a connection to an endpoint of the head node. Raises OSError if the node or the endpoint is unreachable."""
    remote = None
    try:
        async with asyncio.timeout(CONNECT_TIMEOUT_S) as deadline:
            remote = StreamPair(*await connect_by_name(*head))
            try:
                enable_keepalive(remote.writer)
                if endpoint == "clients":
                    remote.writer.write(CLIENT_MARKER)
                    deadline.reschedule(asyncio.get_running_loop().time() + CLIENT_OPEN_TIMEOUT_S)
                await remote.writer.start_tls(context)
                remote.writer.write(encode(OpenConnection(endpoint)))
                if await remote.reader.readline() != OPEN_ACK:
                    raise ConnectionRefusedError(f"the head node refused the connection to its {endpoint} endpoint")
            except BaseException:
                remote.close()
                raise
            return remote
    except TimeoutError as error:
        raise ConnectionRefusedError("connection timed out" if remote is None else HANDSHAKE_TIMEOUT_MESSAGE) from error


class RankProxy:
    """Relays local connections to the head node. `on_link_broken` gets the pid of a rank whose ZMQ connection broke."""

    def __init__(self, head: HeadAddress, context: ssl.SSLContext, on_link_broken: Callable[[int], None]) -> None:
        self._head = head
        self._context = context
        self._on_link_broken = on_link_broken
        self._servers: list[asyncio.Server] = []
        self._relay_tasks: set[asyncio.Task[None]] = set()
        self._control_socket: socket.socket | None = None
        self.store_host, self.store_port = "", 0
        self.last_error: str | None = None  # of the last attempt to reach the head node

    @property
    def unacked_s(self) -> float:
        """How long the agent's own control connection has been unacknowledged. The kernel closes it much later."""
        with contextlib.suppress(OSError):  # already closed
            if self._control_socket is not None:
                return get_unacked_s(self._control_socket)
        return 0.0

    async def open(self, runtime: RuntimeDir) -> None:
        for endpoint in ("control", "input", "output"):
            path = str(runtime.stable_path / f"{endpoint}.sock")
            self._servers.append(await asyncio.start_unix_server(partial(self._accept, endpoint), path))
            os.chmod(path, 0o600)
        store = await asyncio.start_server(partial(self._accept, "store"), sock=listen_on_loopback())
        self._servers.append(store)
        self.store_host, self.store_port, *_ = store.sockets[0].getsockname()

    async def close(self) -> None:
        """Close all connections without an end-of-stream frame, so that the other side sees them as broken."""
        for server in self._servers:
            server.close()
        for task in tuple(self._relay_tasks):
            task.cancel()
        if self._relay_tasks:
            await asyncio.wait(self._relay_tasks)

    def _accept(self, endpoint: Endpoint, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        task = asyncio.create_task(self._relay_connection(endpoint, StreamPair(reader, writer)))
        self._relay_tasks.add(task)
        task.add_done_callback(self._relay_tasks.discard)

    async def _relay_connection(self, endpoint: Endpoint, local: StreamPair) -> None:
        try:
            remote = await connect_to_head(self._head, self._context, endpoint)
        except OSError as error:
            self.last_error = f"{self._head}: {error.strerror or error}"
            return local.close()  # the caller reconnects
        self.last_error = None
        if endpoint == "control" and get_stream_credentials(local.writer).pid == os.getpid():
            self._control_socket = remote.writer.get_extra_info("socket")
        pid = get_stream_credentials(local.writer).pid if endpoint in ZMQ_ENDPOINTS else 0
        if not await relay(local, remote) and pid:
            self._on_link_broken(pid)
