"""The `http_*` metrics of vLLM's server, from which operators compute error rates."""

import functools
import time
from collections.abc import Callable, Iterable
from typing import cast

from prometheus_client import REGISTRY, Counter
from prometheus_fastapi_instrumentator.metrics import Info, default
from starlette.datastructures import Headers
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import BaseRoute, Route
from starlette.types import ASGIApp, Message, Receive, Scope, Send

EXCLUDED_ROUTES = frozenset({"/load", "/version"})
UNMATCHED_ROUTE = "none"


@functools.cache
def get_request_recorder() -> Callable[[Info], None]:
    """Return the function that records a request in this process's metrics."""
    recorder = default()
    assert recorder is not None, "the HTTP metrics are registered only here"
    return recorder


def create_error_series(routes: Iterable[BaseRoute]) -> None:
    """Export the server errors of inference routes at 0, or Prometheus would miss the first ones."""
    get_request_recorder()
    requests = cast(Counter, REGISTRY._names_to_collectors["http_requests_total"])
    for route in routes:
        if isinstance(route, Route) and "POST" in (route.methods or ()):
            requests.labels(method="POST", status="5xx", handler=route.path)


class HttpMetrics:
    """ASGI middleware that records requests outside the gates, so that their rejections count too.

    The library's own middleware must be inside the application, and counts a client disconnect as a server error.
    """

    def __init__(
        self, app: ASGIApp, routes: Iterable[BaseRoute], root_path: str, record: Callable[[Info], None]
    ) -> None:
        self._app = app
        self._routes = [route for route in routes if isinstance(route, Route)]
        self._root_path = root_path
        self._record = record

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] != "http" or (handler := self._route_label(scope["path"])) in EXCLUDED_ROUTES:
            return await self._app(scope, receive, send)
        started_at = time.monotonic()
        response: Response | None = None

        async def send_and_observe(message: Message) -> None:
            nonlocal response
            if message["type"] == "http.response.start":
                response = Response(status_code=message["status"], headers=Headers(raw=list(message["headers"])))
            await send(message)

        try:
            await self._app(scope, receive, send_and_observe)
        except Exception:
            response = response or Response(status_code=500)
            raise
        finally:
            if response is not None:
                status, duration_s = f"{response.status_code // 100}xx", time.monotonic() - started_at
                self._record(Info(Request(scope), response, scope["method"], handler, status, duration_s))

    def _route_label(self, path: str) -> str:
        """Return the route's template and never the path, with which clients could create unlimited series."""
        paths = path, path.removeprefix(self._root_path)
        return next((route.path for route in self._routes if any(map(route.path_regex.match, paths))), UNMATCHED_ROUTE)
