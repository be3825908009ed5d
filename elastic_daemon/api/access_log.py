"""The access log: one line for each request, when it ends. It never has a query, a key or a body."""

import time
from collections.abc import Awaitable, Iterable
from typing import Final

import structlog
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from elastic_daemon.api.paths import is_control_path, needs_admin, resolve_path_alias

log = structlog.get_logger(__name__)

MAX_FIELD_CHARS: Final = 200
"""Of what a client chooses."""
LOG_FIELDS: Final = "elastic_log_fields"
"""The key in a request's ASGI state under which the application can add fields, or correct them."""


def get_request_id(scope: Scope) -> str | None:
    """Return the id of the response, once vLLM has accepted the request."""
    metadata = scope.get("state", {}).get("request_metadata")
    return metadata.request_id if metadata else None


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
        headers = scope["headers"]  # the response's take precedence

        def send_and_observe(message: Message) -> Awaitable[None]:  # not a coroutine: this runs for every token
            nonlocal status, headers
            if status is None:
                status, headers = message.get("status"), [*message.get("headers", ()), *headers]
            return send(message)

        try:
            await self._app(scope, receive, send_and_observe)
        except Exception:
            status = status or 500
            raise
        finally:
            fields = {
                "method": scope["method"],
                "path": scope["path"],
                "status": status,
                "request_id": get_request_id(scope) or _find_request_id(headers),
                "client": (scope.get("client") or (None,))[0],
                "seconds": round(time.monotonic() - started_at, 3),
            }
            fields |= {name: value for name, value in state.get(LOG_FIELDS, {}).items() if value or name not in fields}
            log.info("request", **{name: _shorten(value) for name, value in fields.items()})

    def _is_omitted(self, method: str, path: str) -> bool:
        canonical = resolve_path_alias(method, path)
        return path in self._excluded or (is_control_path(canonical) and not needs_admin(method, canonical))


def _find_request_id(headers: Iterable[tuple[bytes, bytes]]) -> str | None:
    for name, value in headers:
        if name == b"x-request-id":
            return value.decode("latin-1")
    return None


def _shorten(value: object) -> object:
    return value[:MAX_FIELD_CHARS] if isinstance(value, str) else value
