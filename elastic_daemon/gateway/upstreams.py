"""Finds the daemons behind the gateway's URLs, and polls them for the dispatcher."""

import asyncio
import contextlib
import socket
from collections.abc import Callable, Collection, Mapping, Set
from typing import Any, Final

import msgspec
import structlog

from elastic_daemon.gateway.config import GatewayConfig, Target
from elastic_daemon.gateway.connection import ConnectionPool, Headers
from elastic_daemon.gateway.decisions.dispatcher import Dispatcher
from elastic_daemon.gateway.decisions.protocol import Daemon
from elastic_daemon.gateway.headers import encode_head
from elastic_daemon.wire import tunnel
from elastic_daemon.wire.tunnel import ServerState, ServerStatus

log = structlog.get_logger(__name__)

POLL_INTERVAL_S: Final = 0.5
URGENT_POLL_INTERVAL_S: Final = 0.05
"""While requests wait for an upstream."""
POLL_TIMEOUT_S: Final = 2.0
RESOLVE_INTERVAL_S: Final = 1.0
MAX_STATUS_BYTES: Final = 4 << 20  # it lists every adapter
MAX_KEPT_ADAPTERS: Final = 200  # their digests must fit in a header

NO_ANSWER, STARTING = "no answer", "it is starting"
HINTS: Final = {
    200: "it was started without --gateway-key",
    403: "it has another --gateway-key",
    404: "it is no daemon",
    503: "it has no front end",
}


class _Poll:
    """Collects one response."""

    def __init__(self) -> None:
        self.status, self.is_tunnel, self.is_starting, self.body = 0, False, False, b""
        self.done = asyncio.Event()

    def on_head(self, status: int, headers: Headers) -> None:
        self.status, self.is_tunnel = status, (b"content-type", tunnel.CONTENT_TYPE.encode()) in headers
        self.is_starting = tunnel.STARTING_HEADER.encode() in dict(headers)

    def on_data(self, data: bytes, is_complete: bool) -> None:
        self.body += data
        if is_complete or len(self.body) > MAX_STATUS_BYTES:
            self.done.set()

    def on_closed(self) -> None:
        self.status = 0
        self.done.set()


class Upstream:
    """The connections to one address of a daemon."""

    def __init__(self, target: Target, address: str, config: GatewayConfig) -> None:
        self.authority = target._replace(host=target.host.encode("idna").decode()).authority.encode()
        options: dict[str, Any] = {"host": address, "port": target.port}
        if target.scheme == "https":
            options |= {"ssl": config.upstream_tls, "server_hostname": target.server_name or target.host}
        self.pool = ConnectionPool(**options)
        self.poll_now = asyncio.Event()
        self._poll_headers = [(b"host", self.authority), (tunnel.KEY_HEADER.encode(), config.key.encode())]

    def on_request_failed(self) -> None:
        """Only a poll takes an upstream out, because the request may be at fault."""
        self.pool.close_idle()  # they may lead to the same dead process
        self.poll_now.set()

    async def poll(self, adapters: Collection[str]) -> tuple[ServerStatus | None, bool, str | None]:
        """Ask to keep `adapters`. Return the status, whether anything responded, and why the daemon is not ready."""
        poll, kept = _Poll(), ",".join(sorted(adapters)[:MAX_KEPT_ADAPTERS]).encode()
        headers = [*self._poll_headers, *([(tunnel.ADAPTER_HEADER.encode(), kept)] if kept else ())]
        try:
            async with asyncio.timeout(POLL_TIMEOUT_S):
                connection = self.pool.take() or await self.pool.connect()
                try:
                    connection.send(encode_head("GET", tunnel.STATUS_PATH.encode(), headers), (), poll)
                    await poll.done.wait()
                finally:
                    self.pool.give_back(connection)
            if not poll.status:
                raise ConnectionResetError("the connection was closed")
            status = msgspec.json.decode(poll.body, type=ServerStatus) if poll.is_tunnel else None
        except (OSError, msgspec.DecodeError) as error:
            self.pool.close_idle()
            return None, False, describe_error(error)
        if status is None:
            self.pool.close_idle()  # they lead to a supervisor, also once the front end is back
            hint = HINTS.get(poll.status, f"{tunnel.STATUS_PATH} returned {poll.status}")
            return None, True, STARTING if poll.is_starting else hint
        return status, True, None if status.state is ServerState.READY else f"it is {status.state.label}"


def describe_error(error: BaseException) -> str:
    return NO_ANSWER if isinstance(error, TimeoutError) else str(error) or type(error).__name__


class Upstreams:
    """Keeps the dispatcher's daemons up to date, and calls `on_change` whenever it has told it something."""

    def __init__(
        self,
        config: GatewayConfig,
        dispatcher: Dispatcher,
        on_change: Callable[[], None],
        get_adapters: Callable[[], Set[str]],
    ) -> None:
        """`get_adapters` returns the digests of those that the running requests have begun with."""
        self._get_adapters = get_adapters
        self._config, self._dispatcher, self._on_change = config, dispatcher, on_change
        self._weights: Mapping[Target, float] = {}
        self._addresses: dict[Target, list[str]] = {}
        self._resolvers: dict[Target, asyncio.Task[None]] = {}
        self._pollers: dict[Daemon, asyncio.Task[None]] = {}
        self._upstreams: dict[Daemon, Upstream] = {}
        self._tasks: asyncio.TaskGroup

    def __getitem__(self, daemon: Daemon) -> Upstream:
        return self._upstreams[daemon]

    def poll_all(self) -> None:
        for upstream in self._upstreams.values():
            upstream.poll_now.set()

    def start(self, tasks: asyncio.TaskGroup) -> None:
        self._tasks = tasks

    def stop(self) -> None:
        for task in (*self._resolvers.values(), *self._pollers.values()):
            task.cancel()

    def set_targets(self, weights: Mapping[Target, float]) -> None:
        self._weights = weights
        for target in self._resolvers.keys() - weights.keys():
            self._resolvers.pop(target).cancel()
            self._addresses.pop(target, None)
        for target in weights.keys() - self._resolvers.keys():
            self._resolvers[target] = self._tasks.create_task(self._follow_addresses(target))
        self._list_daemons()

    def _list_daemons(self) -> None:
        places = {
            target._replace(host=address).url: (target, address)
            for target in self._weights
            for address in self._addresses.get(target, ())
        }
        self._dispatcher.set_daemons({url: self._weights[target] for url, (target, _) in places.items()})
        daemons = self._dispatcher.daemons.values()
        for daemon in self._pollers.keys() - daemons:
            self._pollers.pop(daemon).cancel()
            self._upstreams.pop(daemon).pool.close_idle()
        for daemon in daemons - self._pollers.keys():
            self._upstreams[daemon] = upstream = Upstream(*places[daemon.url], self._config)
            self._pollers[daemon] = self._tasks.create_task(self._keep_polling(daemon, upstream))

    async def _follow_addresses(self, target: Target) -> None:
        """A failed lookup keeps the known addresses, because DNS may be down while the daemons are not."""
        logged = None
        while True:
            try:
                found = await asyncio.get_running_loop().getaddrinfo(target.host, target.port, type=socket.SOCK_STREAM)
            except OSError as error:
                if logged != (logged := describe_error(error)):
                    log.warning("upstream_not_found", host=target.host, reason=logged)
            else:
                addresses, logged = sorted({str(address[0]) for *_, address in found}), None
                if addresses != self._addresses.get(target):
                    self._addresses[target] = addresses
                    self._list_daemons()
            await asyncio.sleep(RESOLVE_INTERVAL_S)

    async def _keep_polling(self, daemon: Daemon, upstream: Upstream) -> None:
        logged: str | None = ""
        while True:
            upstream.poll_now.clear()
            number = self._dispatcher.begin_poll()
            # A request may have to move here long after this daemon's own last request for a replaced adapter.
            retired = {digest for _, digest in daemon.last_status.retired} if daemon.last_status else set()
            status, is_reachable, problem = await upstream.poll(retired and retired & self._get_adapters())
            if problem is not None and problem != logged:
                log.warning("upstream_not_ready", upstream=daemon.url, reason=problem)
            elif status is not None and problem != logged:
                log.info("upstream_ready", upstream=daemon.url, weights=status.weights, models=list(status.models))
            logged = daemon.problem = problem
            self._dispatcher.on_poll(daemon, number, status, is_reachable, problem == NO_ANSWER, problem == STARTING)
            self._on_change()
            await asyncio.sleep(URGENT_POLL_INTERVAL_S)
            if not self._dispatcher.held:
                with contextlib.suppress(TimeoutError):
                    await asyncio.wait_for(upstream.poll_now.wait(), POLL_INTERVAL_S - URGENT_POLL_INTERVAL_S)
