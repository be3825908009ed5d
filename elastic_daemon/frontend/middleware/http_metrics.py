"""The `http_*` metrics of vLLM's server, from which operators compute error rates."""

import functools
import time
from collections.abc import Awaitable, Iterable
from typing import Any

from prometheus_client import REGISTRY, CollectorRegistry
from prometheus_fastapi_instrumentator.metrics import default
from starlette.routing import BaseRoute, Route
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from elastic_daemon.api.limits import get_content_length

EXCLUDED_ROUTES = frozenset({"/load", "/version"})
UNMATCHED_ROUTE = "none"


class _Series:
    """The series that one combination of labels updates. Looking them up costs more than updating them."""

    def __init__(self, registry: CollectorRegistry, method: str, handler: str, status_class: int) -> None:
        metrics: dict[str, Any] = registry._names_to_collectors
        self._requests = metrics["http_requests_total"].labels(method, f"{status_class}xx", handler)
        self._request_bytes = metrics["http_request_size_bytes"].labels(handler)
        self._response_bytes = metrics["http_response_size_bytes"].labels(handler)
        self._duration = metrics["http_request_duration_seconds"].labels(method, handler)
        self._fine_duration = metrics["http_request_duration_highr_seconds"]

    def record(self, request_bytes: int, response_bytes: int, duration_s: float) -> None:
        self._requests.inc()
        self._request_bytes.observe(request_bytes)
        self._response_bytes.observe(response_bytes)
        self._duration.observe(duration_s)
        self._fine_duration.observe(duration_s)


class HttpMetrics:
    """ASGI middleware that records requests outside the gates, so that their rejections count too.

    The library defines the metrics. Its own middleware must be inside the application, and counts a client disconnect
    as a server error.
    """

    def __init__(
        self, app: ASGIApp, routes: Iterable[BaseRoute], root_path: str, registry: CollectorRegistry = REGISTRY
    ) -> None:
        self._app, self._root_path = app, root_path
        self._routes = [route for route in routes if isinstance(route, Route)]
        self._templates = {route.path for route in self._routes}
        self._get_series = functools.cache(functools.partial(_Series, registry))
        default(registry=registry)
        # Export the server errors of inference routes at 0, or Prometheus would miss the first ones.
        requests: Any = registry._names_to_collectors["http_requests_total"]
        for route in self._routes:
            if "POST" in (route.methods or ()):
                requests.labels(method="POST", status="5xx", handler=route.path)

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] != "http" or (handler := self._route_label(scope["path"])) in EXCLUDED_ROUTES:
            return await self._app(scope, receive, send)
        started_at, status, response_bytes = time.monotonic(), 0, 0

        def send_and_observe(message: Message) -> Awaitable[None]:  # not a coroutine: this runs for every token
            nonlocal status, response_bytes
            if message["type"] == "http.response.start":
                status, response_bytes = message["status"], get_content_length(message["headers"])
            return send(message)

        try:
            await self._app(scope, receive, send_and_observe)
        except Exception:
            status = status or 500
            raise
        finally:
            if status:
                series = self._get_series(scope["method"], handler, status // 100)
                series.record(get_content_length(scope["headers"]), response_bytes, time.monotonic() - started_at)

    def _route_label(self, path: str) -> str:
        """Return the route's template and never the path, with which clients could create unlimited series."""
        if path in self._templates:
            return path
        paths = path, path.removeprefix(self._root_path)
        return next((route.path for route in self._routes if any(map(route.path_regex.match, paths))), UNMATCHED_ROUTE)
