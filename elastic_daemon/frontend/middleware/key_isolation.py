"""Gives each API key its own prefix cache. Otherwise `cached_tokens` would tell one key what another has sent."""

import hmac
from collections.abc import Callable
from contextvars import ContextVar

from starlette.datastructures import Headers
from starlette.types import ASGIApp, Receive, Scope, Send

from elastic_daemon.api.auth import get_authorization

_CURRENT_KEY: ContextVar[bytes | None] = ContextVar("CURRENT_KEY", default=None)

CURRENT_CLIENT: ContextVar[tuple[bytes | None, str | None]] = ContextVar("CURRENT_CLIENT", default=(None, None))
"""Tells clients apart as far as possible: by their key, or without keys by their address."""


class KeyIsolation:
    """ASGI middleware behind authentication, which records the key of each request."""

    def __init__(self, app: ASGIApp, requires_key: Callable[[], bool]) -> None:
        self._app, self._requires_key = app, requires_key

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        key = None
        if scope["type"] == "http" and self._requires_key():
            key = (get_authorization(Headers(scope=scope)) or "").partition(" ")[2].encode()
        _CURRENT_KEY.set(key)
        CURRENT_CLIENT.set((key, peer[0] if key is None and (peer := scope.get("client")) else None))
        await self._app(scope, receive, send)


def get_cache_salt(client_salt: str | None) -> str | None:
    """Return the current request's salt, which ranks, the KV pool and routing all mix into their keys."""
    if (key := _CURRENT_KEY.get()) is None:
        return client_salt
    return hmac.new(key, b"cache salt " + (client_salt or "").encode(), "sha256").hexdigest()
