"""Finds the daemons behind the gateway's URLs, and keeps track of which ones are ready."""

import asyncio
import contextlib
import math
import socket
import time
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from typing import Any, Final

import aiohttp
import msgspec
import structlog
from yarl import URL

from elastic_daemon.gateway.config import GatewayConfig, Target
from elastic_daemon.wire import tunnel
from elastic_daemon.wire.tunnel import ServerState, ServerStatus

log = structlog.get_logger(__name__)

POLL_INTERVAL_S: Final = 0.5
URGENT_POLL_INTERVAL_S: Final = 0.05
"""While requests wait for an upstream."""
POLL_TIMEOUT_S: Final = 2.0
RESOLVE_INTERVAL_S: Final = 1.0
KEEP_ALIVE_S: Final = 4.0
"""A daemon closes idle connections after 5 s."""

CONNECTION_ERRORS: Final = (aiohttp.ClientError, OSError)  # which includes TimeoutError


class Upstream:
    """One address of a daemon. `status` is None while it does not answer as one."""

    def __init__(self, target: Target, address: str, config: GatewayConfig) -> None:
        self.url = str(URL.build(scheme=target.scheme, host=address, port=target.port))
        self.status: ServerStatus | None = None
        self.polled_at = -math.inf  # when the request for `status` was sent
        self.in_flight = 0
        self.poll_now = asyncio.Event()
        self._problem: str | None = ""
        self._config = config
        self._options: dict[str, Any] = {"allow_redirects": False}
        if target.scheme == "https":
            self._options |= {"server_hostname": target.server_name or target.host, "ssl": config.upstream_tls}
        self._session: aiohttp.ClientSession | None = None
        self._users: dict[aiohttp.ClientSession, int] = {}

    @property
    def is_ready(self) -> bool:
        return self.status is not None and self.status.state is ServerState.READY

    @property
    def has_room(self) -> bool:
        return self.status is not None and self.status.has_room

    @contextlib.asynccontextmanager
    async def request(
        self, method: str, path: str, headers: Mapping[str, str] | Sequence[tuple[str, str]], body: Any = None
    ) -> AsyncIterator[aiohttp.ClientResponse]:
        """`path` and its query are sent as they are. Raise one of `CONNECTION_ERRORS`."""
        session = self._session = self._session or _make_session()
        self._users[session] = self._users.get(session, 0) + 1
        try:
            url = URL(self.url + path, encoded=True)
            async with session.request(method, url, headers=headers, data=body, **self._options) as response:
                yield response
        finally:
            self._users[session] -= 1
            await self._close_unused_sessions()

    async def _close_unused_sessions(self) -> None:
        unused = [session for session, users in self._users.items() if not users and session is not self._session]
        for session in unused:  # before any await, during which other requests end too
            del self._users[session]
        for session in unused:
            await session.close()

    def on_request_failed(self) -> None:
        """Only a poll takes an upstream out, because the request may be at fault."""
        self._session = None  # its idle connections may lead to the same dead process
        self.poll_now.set()

    async def poll(self) -> None:
        started_at = time.monotonic()
        status, problem = None, None
        try:
            async with asyncio.timeout(POLL_TIMEOUT_S):
                status, problem = await self._request_status()
        except (*CONNECTION_ERRORS, msgspec.DecodeError) as error:
            self._session, problem = None, describe_error(error)
        self.polled_at = started_at
        self._set_status(status, problem)

    async def _request_status(self) -> tuple[ServerStatus | None, str | None]:
        async with self.request("GET", tunnel.STATUS_PATH, {tunnel.KEY_HEADER: self._config.key}) as response:
            if response.content_type == tunnel.CONTENT_TYPE:
                status = msgspec.json.decode(await response.read(), type=ServerStatus)
                return status, None if status.state is ServerState.READY else f"it is {status.state.label}"
            hints = {200: "it was started without --gateway-key", 403: "it has another --gateway-key"}
            return None, hints.get(response.status, f"{tunnel.STATUS_PATH} returned {response.status}")

    def _set_status(self, status: ServerStatus | None, problem: str | None) -> None:
        if status is not None and problem is None and self._problem is not None:
            log.info("upstream_ready", upstream=self.url, weights=status.weights)
        elif problem is not None and problem != self._problem:
            log.warning("upstream_not_ready", upstream=self.url, reason=problem)
        self.status, self._problem = status, problem

    async def close(self) -> None:
        """Running requests keep their connections."""
        self._session = None
        await self._close_unused_sessions()


def _make_session() -> aiohttp.ClientSession:
    return aiohttp.ClientSession(
        connector=aiohttp.TCPConnector(limit=0, keepalive_timeout=KEEP_ALIVE_S),
        timeout=aiohttp.ClientTimeout(sock_connect=POLL_TIMEOUT_S),
        cookie_jar=aiohttp.DummyCookieJar(),  # or one client would get another's cookies
        auto_decompress=False,
        skip_auto_headers=("Accept", "Accept-Encoding", "Content-Type", "User-Agent"),
    )


def describe_error(error: BaseException) -> str:
    return "no answer" if isinstance(error, TimeoutError) else str(error) or type(error).__name__


class Upstreams:
    """All upstreams, in the order of their URLs."""

    def __init__(self, config: GatewayConfig) -> None:
        self._config = config
        self._by_target: dict[Target, dict[str, Upstream]] = {target: {} for target in config.targets}
        self._polled = asyncio.Event()
        self._waiting = 0

    @property
    def all(self) -> list[Upstream]:
        return [upstream for by_address in self._by_target.values() for upstream in by_address.values()]

    def find_ready(self, weights: str | None = None) -> list[Upstream]:
        return [one for one in self.all if one.status and one.is_ready and weights in (None, one.status.weights)]

    async def wait_for(self, find: Callable[[], list[Upstream]]) -> list[Upstream]:
        """Wait until `find` returns any upstream."""
        self._waiting += 1
        try:
            for upstream in self.all if self._waiting == 1 else ():
                upstream.poll_now.set()
            while not (found := find()):
                await self._polled.wait()
            return found
        finally:
            self._waiting -= 1

    async def run(self) -> None:
        async with asyncio.TaskGroup() as tasks:
            for target in self._by_target:
                tasks.create_task(self._follow_addresses(target, tasks))

    async def _follow_addresses(self, target: Target, tasks: asyncio.TaskGroup) -> None:
        """A failed lookup keeps the known addresses, because DNS may be down while the daemons are not."""
        upstreams, pollers, logged = self._by_target[target], dict[str, asyncio.Task[None]](), None
        while True:
            try:
                found = await asyncio.get_running_loop().getaddrinfo(target.host, target.port, type=socket.SOCK_STREAM)
            except OSError as error:
                if logged != (logged := describe_error(error)):
                    log.warning("upstream_not_found", host=target.host, reason=logged)
            else:
                addresses, logged = {str(address[0]) for *_, address in found}, None
                for address in upstreams.keys() - addresses:
                    del upstreams[address]
                    pollers.pop(address).cancel()
                for address in sorted(addresses - upstreams.keys()):
                    upstream = upstreams[address] = Upstream(target, address, self._config)
                    pollers[address] = tasks.create_task(self._keep_polling(upstream))
            await asyncio.sleep(RESOLVE_INTERVAL_S)

    async def _keep_polling(self, upstream: Upstream) -> None:
        try:
            while True:
                upstream.poll_now.clear()
                await upstream.poll()
                self._polled.set()
                self._polled = asyncio.Event()
                await asyncio.sleep(URGENT_POLL_INTERVAL_S)
                if not self._waiting:
                    with contextlib.suppress(TimeoutError):
                        await asyncio.wait_for(upstream.poll_now.wait(), POLL_INTERVAL_S - URGENT_POLL_INTERVAL_S)
        finally:
            await upstream.close()
