"""ASGI middleware that refuses new generation during a graceful shutdown, and counts the requests that still run."""

from starlette.types import ASGIApp, Receive, Scope, Send

from elastic_daemon.api.error_responses import unavailable
from elastic_daemon.api.route_policy import get_route_policy


class DrainGate:
    """Closes when `close_reason` is set. Routes that need no rank stay open, and do not count in `num_running`."""

    def __init__(self, app: ASGIApp, root_path: str | None = None) -> None:
        self._app, self._root_path = app, root_path
        self.close_reason: str | None = None
        self.num_running = 0

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] != "http" or not get_route_policy(scope["method"], scope["path"], self._root_path).needs_rank:
            return await self._app(scope, receive, send)
        if self.close_reason is not None:
            response = unavailable(f"not serving: {self.close_reason}")
            response.headers["Connection"] = "close"  # so that a load balancer can send the retry elsewhere
            return await response(scope, receive, send)
        self.num_running += 1
        try:
            await self._app(scope, receive, send)
        finally:
            self.num_running -= 1
