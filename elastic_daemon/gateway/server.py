"""One worker's HTTP server. It is the daemon's own, with the same limits and the same middleware."""

import asyncio
import socket
import time
from collections.abc import Mapping, Sequence
from functools import partial
from typing import Any, Final, cast

import structlog
from starlette.types import ASGIApp, Receive, Scope, Send

from elastic_daemon.api.access_log import AccessLog
from elastic_daemon.api.edge import add_edge_middleware, parse_edge_flags
from elastic_daemon.api.http_protocol import get_cycle
from elastic_daemon.api.limits import BoundedHttpProtocol, SizeLimitMiddleware, limit_unfinished_headers
from elastic_daemon.api.listeners import suppress_accept_tracebacks
from elastic_daemon.api.server import EmbeddedServer, make_server_config
from elastic_daemon.api.ssl_refresh import reload_certificate, watch_files
from elastic_daemon.errors import ConfigError
from elastic_daemon.gateway.config import GatewayConfig
from elastic_daemon.gateway.events import POLL_INTERVAL_S, GatewayEvents
from elastic_daemon.gateway.forwarding import CYCLE, Forwarding
from elastic_daemon.gateway.metrics import Metrics
from elastic_daemon.gateway.own_routes import OwnRoutes
from elastic_daemon.gateway.upstream_list import UpstreamList
from elastic_daemon.settings.tls import TlsConfig
from elastic_daemon.wire.sockets import BACKLOG

log = structlog.get_logger(__name__)

TICK_S: Final = 0.25
KEEP_ALIVE_S: Final = 650
"""Longer than the idle timeouts of common load balancers, which would otherwise send requests into a closing socket."""
ABORT_TIMEOUT_S: Final = 2.0
"""For clients to receive their error at the end of a shutdown."""


class GatewayServer:
    def __init__(self, config: GatewayConfig, metrics: Metrics, upstreams: UpstreamList, events: GatewayEvents) -> None:
        self._config, self._metrics, self._upstreams, self._events = config, metrics, upstreams, events
        self._forwarding = Forwarding(config, metrics, events)
        self._exchanges = self._forwarding.exchanges
        self._routes = OwnRoutes(self._forwarding, config, metrics, upstreams, events, self._refresh, TICK_S)
        self._listing_serial = -1
        self._default_edge, self._edge = parse_edge_flags(()), cast(Mapping[str, Any], None)
        self._app: ASGIApp
        options = {"lifespan": "off", "interface": "asgi3", "backlog": BACKLOG, "log_config": None}
        self._server = EmbeddedServer(make_server_config(self._handle, config.tls, KEEP_ALIVE_S, **options))

    def drain(self) -> None:
        self._routes.is_stopping = self._server.should_exit = True

    def abort(self) -> None:
        """End the running requests with an error."""
        self.drain()
        self._exchanges.dispatcher.shut_down()
        self._exchanges.act()
        asyncio.get_running_loop().call_later(ABORT_TIMEOUT_S, self._close_connections)

    def _close_connections(self) -> None:
        for connection in tuple(self._server.server_state.connections):
            connection.transport.abort()

    async def serve(self, listeners: Sequence[socket.socket]) -> None:
        """Serve until `drain`, and then until the running requests have ended."""
        suppress_accept_tracebacks(asyncio.get_running_loop())
        async with asyncio.TaskGroup() as tasks:
            self._exchanges.upstreams.start(tasks)
            self._refresh()
            jobs = [tasks.create_task(self._tick())]
            if self._metrics.worker == 0 and self._config.has_own_probes:
                jobs.append(tasks.create_task(self._record_events()))
            if (tls := self._config.tls) is not None:
                jobs.append(tasks.create_task(watch_files(tls.files, partial(self._renew_certificate, tls))))
            await self._server.serve(list(listeners))
            self._exchanges.upstreams.stop()
            for job in jobs:
                job.cancel()

    async def _handle(self, scope: Scope, receive: Receive, send: Send) -> None:
        state = scope["state"]
        state[CYCLE] = get_cycle(send)
        try:
            await self._app(scope, receive, send)
        finally:
            del state[CYCLE]  # it refers to the scope

    async def _tick(self) -> None:
        """The dispatcher's time skips a stall of this process, which must not be blamed on a daemon."""
        dispatcher = self._exchanges.dispatcher
        while True:
            before = time.monotonic()
            await asyncio.sleep(TICK_S)
            self._refresh()
            if self._routes.is_stopping:
                self._exchanges.end_subscriptions()
            self._exchanges.tick(dispatcher.now + min(time.monotonic() - before, 2 * TICK_S))
            connections = cast(set[BoundedHttpProtocol], self._server.server_state.connections)
            limit_unfinished_headers(connections, self._forwarding.stranger_bytes)

    async def _record_events(self) -> None:
        while True:
            self._events.record_changes(self._exchanges.dispatcher.daemons.values(), self._metrics.read())
            await asyncio.sleep(POLL_INTERVAL_S)

    def _refresh(self) -> None:
        forwarding, dispatcher, metrics = self._forwarding, self._exchanges.dispatcher, self._metrics
        if (listing := self._upstreams.read()).serial != self._listing_serial:
            self._listing_serial = listing.serial
            self._exchanges.upstreams.set_targets(dict(listing.weights))
        warning = dispatcher.names.warning
        dispatcher.names.update(dispatcher.daemons.values(), dispatcher.now)
        if dispatcher.names.warning not in ("", warning):
            log.warning("model_names_changed", reason=dispatcher.names.warning)
        statuses = (one.last_status for one in dispatcher.daemons.values() if one.last_status is not None)
        if (edge := {**self._default_edge, **next((status.edge for status in statuses), {})}) != self._edge:
            self._edge, forwarding.root_path = edge, edge["root_path"]
            app = SizeLimitMiddleware(self._routes, self._config.max_body_bytes)
            self._app = AccessLog(add_edge_middleware(app, edge), None)
        metrics.set(forwarding.in_flight, "requests_in_flight")
        metrics.set(dispatcher.count_waiting(), "requests_held")
        metrics.set(self._exchanges.memory.used + forwarding.uploads.used, "memory_bytes")
        for daemon in dispatcher.daemons.values():
            metrics.set(daemon.in_flight, "upstream_requests_in_flight", daemon.url)

    def _renew_certificate(self, tls: TlsConfig) -> None:
        try:
            tls.check()  # a failure halfway through loading would leave the context without a usable key
            reload_certificate(tls, self._server.config)
        except ConfigError as error:
            log.warning("certificate_unreadable", reason=str(error))
