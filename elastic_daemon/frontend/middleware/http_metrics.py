"""The metrics `http_…` that vLLM's server has, by which operators watch the share of errors."""

from __future__ import annotations

import functools
import time
from collections.abc import Callable, Iterable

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
    """What counts a request in the metrics of this process."""
    count = default()
    assert count is not None, "nobody else registers them"
    return count


class HttpMetrics:
    """ASGI middleware before the gates, whose refusals count too.

    The library's own has to stand behind them, within the application. And it takes a client that has left without an
    answer for an error of the server.
    """

    def __init__(
        self, app: ASGIApp, routes: Iterable[BaseRoute], root_path: str, record: Callable[[Info], None]
    ) -> None:
        """`root`: what may stand before the path of a route."""
        self._app = app
        self._routes = [route for route in routes if isinstance(route, Route)]
        self._root_path = root_path
        self._record = record

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] != "http" or (handler := self._route_label(scope["path"])) in EXCLUDED_ROUTES:
            return await self._app(scope, receive, send)
        began = time.monotonic()
        answer: Response | None = None

        async def watched(message: Message) -> None:
            nonlocal answer
            if message["type"] == "http.response.start":
                answer = Response(status_code=message["status"], headers=Headers(raw=list(message["headers"])))
            await send(message)

        try:
            await self._app(scope, receive, watched)
        except Exception:
            answer = answer or Response(status_code=500)
            raise
        finally:
            if answer is not None:
                status = f"{answer.status_code // 100}xx"
                self._record(Info(Request(scope), answer, scope["method"], handler, status, time.monotonic() - began))

    def _route_label(self, path: str) -> str:
        """Never the path itself: clients would make series without end."""
        paths = path, path.removeprefix(self._root_path)
        return next((route.path for route in self._routes if any(map(route.path_regex.match, paths))), UNMATCHED_ROUTE)
