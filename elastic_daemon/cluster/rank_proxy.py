"""Local stand-ins for the head node's sockets, which relay the connections of a worker node's ranks.

They reach only the head that the agent follows, at the address where it was last found, because a recovery must not
depend on DNS.
"""

import asyncio
import contextlib
import errno
import os
import socket
import ssl
import time
from collections.abc import Collection
from functools import partial
from ipaddress import IPv4Address
from typing import Any, Final, NamedTuple, Self

import aiohappyeyeballs

from elastic_daemon.cluster.relay import StreamPair, enable_keepalive, get_unacked_s, relay
from elastic_daemon.controller.nodes.head_failover import HeadInfo
from elastic_daemon.node.loopback_peer import is_own_user
from elastic_daemon.node.network import listen_on_loopback
from elastic_daemon.node.runtime.directory import RuntimeDir
from elastic_daemon.wire.agent_messages import HEAD_DECODER, OPEN_ACK, Endpoint, OpenConnection
from elastic_daemon.wire.codec import InvalidMessage, encode
from elastic_daemon.wire.control_server import get_stream_credentials
from elastic_daemon.wire.sockets import accept_forever
from elastic_daemon.wire.tls import CONNECT_TIMEOUT_S

DNS_TIMEOUT_S = 0.3  # before the cached addresses are used
NEXT_ADDRESS_AFTER_S = 1.25  # allows for one SYN retransmission, which Linux sends after 1 s
CONNECT_ATTEMPTS, NEXT_ATTEMPT_AFTER_S = 6, 0.3
"""After a failover, a Service routes some connections to the dead head for a second. Each attempt is routed again."""
HANDSHAKE_TIMEOUT_MESSAGE: Final = (
    "connected, but the handshake timed out: check the latency, the MTU, and whether the head node is stalled"
)
HOLD_TIMEOUT_S: Final = 10.0  # a held connection is closed, and its rank opens another
NO_ROUTE_ERRNOS: Final = (errno.EADDRNOTAVAIL, errno.ENETDOWN, errno.ENETUNREACH)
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
    attempts = [(socket.AF_INET, socket.SOCK_STREAM, socket.IPPROTO_TCP, "", (address, port))] * CONNECT_ATTEMPTS
    try:
        connection = await aiohappyeyeballs.start_connection(attempts, happy_eyeballs_delay=NEXT_ATTEMPT_AFTER_S)
        streams = await asyncio.open_connection(sock=connection)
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


class HeadError(NamedTuple):
    reason: str
    event: str = "head_unreachable"  # under which it is logged

    @classmethod
    def describe(cls, head: HeadAddress, error: Exception) -> Self:
        reason = f"{head}: {getattr(error, 'strerror', None) or error}"
        if isinstance(error, socket.gaierror):
            return cls(reason, "first_host_unknown")
        has_no_route = isinstance(error, OSError) and error.errno in NO_ROUTE_ERRNOS
        return cls(reason, "first_host_without_route") if has_no_route else cls(reason)


async def connect_to_head(
    head: HeadAddress, context: ssl.SSLContext, endpoint: Endpoint, head_id: str = ""
) -> StreamPair:
    """Connect to an endpoint of any head at this address, or only of `head_id`. Raises OSError if it is unreachable."""
    remote = None
    try:
        async with asyncio.timeout(CONNECT_TIMEOUT_S):
            remote = StreamPair(*await connect_by_name(*head))
            try:
                enable_keepalive(remote.writer)
                await remote.writer.start_tls(context)
                remote.writer.write(encode(OpenConnection(endpoint, head_id)))
                if await remote.reader.readline() != OPEN_ACK:
                    raise ConnectionRefusedError(f"the head node refused the connection to its {endpoint} endpoint")
            except BaseException:
                remote.close()
                raise
            return remote
    except TimeoutError as error:
        raise ConnectionRefusedError("connection timed out" if remote is None else HANDSHAKE_TIMEOUT_MESSAGE) from error


class RankProxy:
    """Relays local connections to one head. Those of ranks wait for `admit_ranks`.

    A rank whose ZMQ connection broke may have lost messages. It is `cut_off` from that front end until the head
    knows of it.
    """

    def __init__(self, address: HeadAddress, context: ssl.SSLContext) -> None:
        self._address = self._head_address = address
        self._head_id = ""
        self._context = context
        self._head_found, self._ranks_admitted = asyncio.Event(), asyncio.Event()
        self.cut_off: dict[int, float] = {}  # by pid: when the connection broke
        self._servers: list[asyncio.Server] = []
        self._relay_tasks: set[asyncio.Task[None]] = set()
        self._waiting: set[asyncio.Task[None]] = set()  # those that wait for a head
        self._relaying: set[asyncio.Task[Any]] = set()  # those that are not held
        self._sources: dict[asyncio.Task[Any] | None, str] = {}  # the local address of each connection to the head
        self._control_socket: socket.socket | None = None
        self._agent_task: asyncio.Task[Any] | None = None
        self._generation = 0  # of the connections whose loss counts
        self.store_host, self.store_port = "", 0
        self.last_error: HeadError | None = None  # of the last attempt to reach the head node

    @property
    def head_ip(self) -> str:
        """Where the head was last found."""
        return self._head_address.address

    @property
    def unacked_s(self) -> float:
        """How long the agent's own control connection has been unacknowledged. The kernel closes it much later."""
        with contextlib.suppress(OSError):  # already closed
            if self._control_socket is not None:
                return get_unacked_s(self._control_socket)
        return 0.0

    def has_stranded_ranks(self, addresses: Collection[str]) -> bool:
        """Return whether a rank's connection is from none of this node's `addresses`, while the agent's own still is.

        That happens if they were opened over different interfaces. The head would not notice, and ranks would hang.
        """
        own = self._sources.get(self._agent_task)
        return own in addresses and any(source not in addresses for source in self._sources.values())

    async def open(self, runtime: RuntimeDir) -> None:
        for endpoint in ("control", "input", "output"):
            path = str(runtime.stable_path / f"{endpoint}.sock")
            self._servers.append(await asyncio.start_unix_server(partial(self._accept, endpoint), path))
            os.chmod(path, 0o600)
        store = listen_on_loopback()
        self.store_host, self.store_port, *_ = store.getsockname()
        self._relay_tasks.add(accepting := asyncio.create_task(accept_forever(store, self._accept_store)))
        accepting.add_done_callback(lambda _: store.close())

    async def probe(self) -> tuple[HeadInfo, str] | None:
        """Return the head that responds at the configured address, with its IP address."""
        try:
            with contextlib.closing(await connect_to_head(self._address, self._context, "head")) as remote:
                address = remote.writer.get_extra_info("peername")[0]
                async with asyncio.timeout(CONNECT_TIMEOUT_S):
                    head = HEAD_DECODER.decode(await remote.reader.readline())
        except (OSError, InvalidMessage) as error:
            self.last_error = HeadError.describe(self._address, error)
            return None
        return None if head is None else (head, address)

    def follow(self, head_id: str, address: str) -> None:
        """Relay to this head from now on, and drop all connections to another one."""
        previous, self._head_id = self._head_id, head_id
        self._head_address = HeadAddress(address, self._address.port)
        self._head_found.set()
        if previous not in ("", head_id):
            self.break_connections()
            self._forgive()  # the new front end has an empty ledger

    def admit_ranks(self, head_id: str) -> None:
        """Call this once all running ranks belong to `head_id`, or it could mistake others for its own."""
        if head_id == self._head_id:
            self._ranks_admitted.set()

    def drop_waiting(self) -> None:
        """Close the connections that wait for a head. If their ranks are dead, a new one may reuse their identity."""
        for task in self._waiting:
            task.cancel()

    def break_connections(self) -> None:
        """Close all connections to the head. Ranks then wait for `admit_ranks`."""
        self._ranks_admitted.clear()
        for task in self._relaying:
            task.cancel()

    def reconnect_ranks(self) -> None:
        """Give all ranks new connections, on which they introduce themselves again."""
        self._forgive()
        for task in self._relaying - {self._agent_task}:
            task.cancel()

    def _forgive(self) -> None:
        self.cut_off, self._generation = {}, self._generation + 1

    async def close(self) -> None:
        """Close all connections without an end-of-stream frame, so that the other side sees them as broken."""
        for server in self._servers:
            server.close()
        for task in tuple(self._relay_tasks):
            task.cancel()
        if self._relay_tasks:
            await asyncio.wait(self._relay_tasks)

    async def _accept_store(self, connection: socket.socket) -> None:
        """Refuse other users here, because the head node sees all relayed connections as its own."""
        if not is_own_user(connection):
            return connection.close()
        with contextlib.suppress(OSError):
            self._accept("store", *await StreamPair.from_accepted(connection))

    def _accept(self, endpoint: Endpoint, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        task = asyncio.create_task(self._relay_connection(endpoint, StreamPair(reader, writer)))
        self._relay_tasks.add(task)
        task.add_done_callback(self._relay_tasks.discard)

    async def _relay_connection(self, endpoint: Endpoint, local: StreamPair) -> None:
        """The caller reconnects whenever `local` is closed."""
        pid = 0 if endpoint == "store" else get_stream_credentials(local.writer).pid
        is_agent = endpoint == "control" and pid == os.getpid()
        gate, task = self._head_found if is_agent else self._ranks_admitted, asyncio.current_task()
        assert task is not None
        with contextlib.closing(local), contextlib.suppress(TimeoutError):
            self._waiting.add(task)
            task.add_done_callback(self._waiting.discard)
            async with asyncio.timeout(HOLD_TIMEOUT_S):
                while not gate.is_set():
                    await gate.wait()
            self._waiting.remove(task)
            self._relaying.add(task)
            task.add_done_callback(self._relaying.discard)
            if not (endpoint in ZMQ_ENDPOINTS and pid in self.cut_off):
                await self._relay_to_head(endpoint, local, pid, is_agent)

    async def _relay_to_head(self, endpoint: Endpoint, local: StreamPair, pid: int, is_agent: bool) -> None:
        generation, is_intact = self._generation, False
        try:
            remote = await connect_to_head(self._head_address, self._context, endpoint, self._head_id)
        except OSError as error:
            self.last_error = HeadError.describe(self._address, error)
            return
        self.last_error, task = None, asyncio.current_task()
        self._sources[task] = remote.writer.get_extra_info("sockname")[0]
        if is_agent:
            self._control_socket, self._agent_task = remote.writer.get_extra_info("socket"), task
        try:
            is_intact = await relay(local, remote)
        finally:
            del self._sources[task]
            if not is_intact and endpoint in ZMQ_ENDPOINTS and generation == self._generation:
                self.cut_off.setdefault(pid, time.monotonic())
