"""The routes that the gateway answers itself: its probes, metrics, events and reload, and the dashboard's files."""

import asyncio
import os
import signal
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any, Final, cast

from prometheus_client import CONTENT_TYPE_LATEST, generate_latest
from starlette.requests import Request
from starlette.responses import JSONResponse, Response
from starlette.types import Receive, Scope, Send

from elastic_daemon.api.auth import AuthMiddleware, AuthRules
from elastic_daemon.api.dashboard.files import respond_with_file
from elastic_daemon.api.error_responses import bad_request, unavailable
from elastic_daemon.api.paths import SAFE_METHODS, is_dashboard_path
from elastic_daemon.gateway.config import GatewayConfig
from elastic_daemon.gateway.events import GatewayEvents
from elastic_daemon.gateway.forwarding import Forwarding
from elastic_daemon.gateway.metrics import Metrics
from elastic_daemon.gateway.upstream_list import UpstreamList

DAEMON_METRICS_QUERY: Final = b"of=daemon"
"""With this, `/metrics` goes to the same daemon as the dashboard's other requests."""
RELOAD_POLL_S, RELOAD_TIMEOUT_S = 0.01, 10.0


class OwnRoutes:
    """`refresh` brings the worker's list of daemons and its gauges up to date, which all do within `refresh_s`."""

    def __init__(
        self,
        forwarding: Forwarding,
        config: GatewayConfig,
        metrics: Metrics,
        upstreams: UpstreamList,
        events: GatewayEvents,
        refresh: Callable[[], None],
        refresh_s: float,
    ) -> None:
        self._forwarding, self._config, self._metrics, self._upstreams = forwarding, config, metrics, upstreams
        self._dispatcher, self._refresh, self._refresh_s = forwarding.exchanges.dispatcher, refresh, refresh_s
        self._guarded_reload = AuthMiddleware(self._reload, AuthRules((), loopback=True))
        self._events, self.is_stopping = events, False

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        method, path = scope["method"], scope["path"]
        if method == "POST" and path == "/reload" and self._config.upstreams_file is not None:
            return await self._guarded_reload(scope, receive, send)
        is_probe = method in SAFE_METHODS and self._config.has_own_probes
        app = self._answer_probe(path, Request(scope)) if is_probe else None
        await (app or self._forwarding)(scope, receive, send)

    def _answer_probe(self, path: str, request: Request) -> Response | None:
        if is_dashboard_path(path):  # it must load while no daemon answers
            return respond_with_file(path, request)
        if path == "/events" and self._has_own_events():
            return self._events.respond(request, lambda: self.is_stopping or not self._has_own_events())
        if path == "/livez":
            return JSONResponse({"turning": True})
        if path == "/readyz":
            if self.is_stopping:
                status, reason = "stopping", "the gateway is stopping"
            elif not any(one.is_ready for one in self._dispatcher.daemons.values()):
                status, reason = "unavailable", "no daemon is ready; /health says why"
            else:
                status, reason = "ok", None
            warning = self._dispatcher.names.warning or None
            body = {"ready": not reason, "status": status, "reason": reason, "warning": warning}
            return JSONResponse(body, 503 if reason else 200)
        if path == "/metrics" and DAEMON_METRICS_QUERY not in request.scope["query_string"].split(b"&"):
            self._refresh()
            families = list(self._metrics.collect(self._dispatcher.daemons.values(), self._dispatcher.names))
            registry = cast(Any, SimpleNamespace(collect=lambda: families))
            return Response(generate_latest(registry), media_type=CONTENT_TYPE_LATEST)
        return None

    def _has_own_events(self) -> bool:
        """One daemon's events tell the whole story, if it can be asked."""
        daemons = list(self._dispatcher.daemons.values())
        return len(daemons) != 1 or bool(daemons[0].polled and not daemons[0].is_reachable)

    async def _reload(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Respond as a daemon does, for `elastic-daemon reload`."""
        before = self._upstreams.read()
        os.kill(os.getppid(), signal.SIGHUP)
        try:
            async with asyncio.timeout(RELOAD_TIMEOUT_S):
                while (after := self._upstreams.read()).serial == before.serial:
                    await asyncio.sleep(RELOAD_POLL_S)
        except TimeoutError:
            return await unavailable("the gateway has not read its --upstreams file yet")(scope, receive, send)
        if after.error is not None:
            return await bad_request(after.error)(scope, receive, send)
        await asyncio.sleep(2 * self._refresh_s)  # to list a new daemon, and to poll it
        listed = ", ".join(f"{target.url} weight={weight:g}" for target, weight in after.weights)
        values = {} if after.weights == before.weights else {"upstreams": listed}
        self._refresh()
        body = {"applied": list(values), "needs_restart": [], "values": values}
        await JSONResponse(body | {"warning": self._dispatcher.names.warning or None})(scope, receive, send)
