"""The access log: one line for each request, when it ends. It never has a query, a key or a body."""

import time
from collections.abc import Awaitable
from typing import Final

import structlog
from starlette.datastructures import Headers
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from elastic_daemon.api.paths import is_control_path, needs_admin, resolve_path_alias

log = structlog.get_logger(__name__)

MAX_FIELD_CHARS: Final = 200
"""Of what a client chooses."""


class AccessLog:
    """ASGI middleware. It omits the read-only control routes, which probes and dashboards poll."""

    def __init__(self, app: ASGIApp, excluded_paths: str | None) -> None:
        """`excluded_paths` is vLLM's `--disable-access-log-for-endpoints`."""
        self._app = app
        self._excluded = {path.strip() for path in (excluded_paths or "").split(",")}

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] != "http" or self._is_omitted(scope["method"], scope["path"]):
            return await self._app(scope, receive, send)
        started_at, state, status = time.monotonic(), scope.setdefault("state", {}), None

        def send_and_observe(message: Message) -> Awaitable[None]:  # not a coroutine: this runs for every token
            nonlocal status
            status = status or message.get("status")
            return send(message)

        try:
            await self._app(scope, receive, send_and_observe)
        except Exception:
            status = status or 500
            raise
        finally:
            metadata = state.get("request_metadata")  # vLLM's, once it has accepted the request
            request_id = metadata.request_id if metadata else Headers(scope=scope).get("x-request-id")
            log.info(
                "request",
                method=scope["method"],
                path=scope["path"][:MAX_FIELD_CHARS],
                status=status,
                request_id=request_id and request_id[:MAX_FIELD_CHARS],
                client=(scope.get("client") or (None,))[0],
                seconds=round(time.monotonic() - started_at, 3),
            )

    def _is_omitted(self, method: str, path: str) -> bool:
        canonical = resolve_path_alias(method, path)
        return path in self._excluded or (is_control_path(canonical) and not needs_admin(method, canonical))
