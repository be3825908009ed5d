"""The sockets that ranks of this host find where the daemon's would be. What they say there goes to the first host.

Connections to a host by its name, also while no name server answers: a recovery must not depend on one.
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

DNS_TIMEOUT_S = 0.3
"""How long an answer is waited for where the last one is known."""

NEXT_ADDRESS_AFTER_S = 1.25
"""How long an address is waited for where the name has another. Linux calls again after one second."""

_failed_at: dict[str, float] = {}
_dns_cache: dict[str, list[str]] = {}
_dns_lookups: dict[str, asyncio.Task[OSError | None]] = {}


async def connect_by_name(name: str, port: int) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    """Addresses that have failed come last: a silent one would use up the time of each caller. Raises OSError."""
    *first, last = sorted(await _resolve(name), key=lambda address: _failed_at.get(address, 0.0))
    for address in first:
        with contextlib.suppress(OSError):
            async with asyncio.timeout(NEXT_ADDRESS_AFTER_S):
                return await _connect_address(address, port)
    return await _connect_address(last, port)


async def _connect_address(address: str, port: int) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    try:
        ends = await asyncio.open_connection(address, port)
    except (OSError, asyncio.CancelledError) as error:
        if not isinstance(error, ConnectionRefusedError):  # that costs no time, and is how a daemon's restart looks
            _failed_at[address] = time.monotonic()
        raise
    _failed_at.pop(address, None)
    return ends


async def _resolve(name: str) -> list[str]:
    """The name is asked for each time, since it may lead elsewhere after a while."""
    with contextlib.suppress(ValueError):
        return [str(IPv4Address(name))]
    asking = _dns_lookups.get(name)
    if asking is None or asking.done() or asking.get_loop() is not asyncio.get_running_loop():  # as in a fork
        asking = _dns_lookups[name] = asyncio.create_task(_refresh_dns_cache(name))
    await asyncio.wait((asking,), timeout=DNS_TIMEOUT_S if name in _dns_cache else None)
    error = asking.result() if asking.done() else None
    if error is not None and (name not in _dns_cache or error.errno != socket.EAI_AGAIN):
        raise error
    return _dns_cache[name]


async def _refresh_dns_cache(name: str) -> OSError | None:
    """An answer that comes late counts for the next connection."""
    try:
        found = await asyncio.get_running_loop().getaddrinfo(name, None, family=socket.AF_INET, type=socket.SOCK_STREAM)
    except OSError as error:
        return error
    _dns_cache[name] = [str(address[0]) for *_, address in found]
    return None


CONNECT_TIMEOUT_S: Final = 3.0
"""For three round trips. Where that is too little, a host would not answer fences in time either."""

HANDSHAKE_TIMEOUT_MESSAGE: Final = (
    "connected, but no answer in time: check the round trip, the MTU, and whether that host stands still"
)

ZMQ_ENDPOINTS: Final = ("input", "output")
"""Where what is lost stays lost: the libraries at both ends connect again without a word."""


class HeadAddress(NamedTuple):
    """`address`: or a name, which may lead to another address after a while."""

    address: str
    port: int

    def __str__(self) -> str:
        return f"{self.address}:{self.port}"


async def connect_to_head(head: HeadAddress, context: ssl.SSLContext, endpoint: Endpoint) -> StreamPair:
    """Raises OSError when the first host, or `place` there, does not answer."""
    far = None
    try:
        async with asyncio.timeout(CONNECT_TIMEOUT_S) as deadline:
            far = StreamPair(*await connect_by_name(*head))
            try:
                enable_keepalive(far.writer)
                if endpoint == "clients":
                    far.writer.write(CLIENT_MARKER)
                    deadline.reschedule(asyncio.get_running_loop().time() + CLIENT_OPEN_TIMEOUT_S)
                await far.writer.start_tls(context)
                far.writer.write(encode(OpenConnection(endpoint)))
                if await far.reader.readline() != OPEN_ACK:
                    raise ConnectionRefusedError(f"nobody answers there for {endpoint}")
            except BaseException:
                far.close()
                raise
            return far
    except TimeoutError as error:
        raise ConnectionRefusedError("no answer" if far is None else HANDSHAKE_TIMEOUT_MESSAGE) from error


class RankProxy:
    """`on_break(pid)`: a connection broke over which requests and answers of this process went."""

    def __init__(self, head: HeadAddress, context: ssl.SSLContext, on_link_broken: Callable[[int], None]) -> None:
        self._head = head
        self._context = context
        self._on_link_broken = on_link_broken
        self._servers: list[asyncio.Server] = []
        self._relay_tasks: set[asyncio.Task[None]] = set()
        self._control_socket: socket.socket | None = None
        self.store_host, self.store_port = "", 0
        self.last_error: str | None = None
        """Why the first host was not reached the last time."""

    @property
    def unacked_s(self) -> float:
        """On the last connection of this process itself. The kernel ends that only long after the link is cut."""
        with contextlib.suppress(OSError):  # it has ended
            if self._control_socket is not None:
                return get_unacked_s(self._control_socket)
        return 0.0

    async def open(self, runtime: RuntimeDir) -> None:
        for place in ("control", "input", "output"):
            path = str(runtime.stable_path / f"{place}.sock")
            self._servers.append(await asyncio.start_unix_server(partial(self._accept, place), path))
            os.chmod(path, 0o600)
        store = await asyncio.start_server(partial(self._accept, "store"), sock=listen_on_loopback())
        self._servers.append(store)
        self.store_host, self.store_port, *_ = store.sockets[0].getsockname()

    async def close(self) -> None:
        """With all connections, which end without a word: whoever is on the other side is to notice."""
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
            far = await connect_to_head(self._head, self._context, endpoint)
        except OSError as error:
            self.last_error = f"{self._head}: {error.strerror or error}"
            return local.close()  # it will try again
        self.last_error = None
        if endpoint == "control" and get_stream_credentials(local.writer).pid == os.getpid():
            self._control_socket = far.writer.get_extra_info("socket")
        pid = get_stream_credentials(local.writer).pid if endpoint in ZMQ_ENDPOINTS else 0
        if not await relay(local, far) and pid:
            self._on_link_broken(pid)
