"""Who may ask what: API keys for what is served, the admin key for what changes the deployment.

One ASGI middleware for both processes that accept connections, the front end and, while there is none, the supervisor.
The supervisor's Unix socket is not guarded: its directory is private.
"""

from __future__ import annotations

import hashlib
import hmac
import json
from collections.abc import MutableMapping, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple
from urllib.parse import urlsplit

from starlette.datastructures import Headers
from starlette.responses import JSONResponse
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from elastic_daemon.api.listeners import is_loopback
from elastic_daemon.api.paths import EXPENSIVE_PATHS, is_control_path, is_dashboard_path, needs_admin
from elastic_daemon.settings.schema import Settings

__all__ = ["AuthFailure", "AuthMiddleware", "AuthRules", "make_auth_rules"]

UNAUTHENTICATED_PATHS = frozenset({"/livez", "/readyz", "/metrics"})
"""For probes and scrapers, which have no key."""

STATUS_ONLY_PATH = "/health"
"""Without a key it tells the status and nothing else."""

ADMIN_HINT = "set $ELASTIC_ADMIN_KEY (or --admin-key) for the daemon, or use the Unix socket in its runtime directory"


AUTH_CHALLENGE = {"WWW-Authenticate": 'Bearer realm="elastic-daemon"'}


class AuthFailure(NamedTuple):
    status: int
    reason: str


@dataclass(frozen=True)
class AuthRules:
    """`keys`: API keys. `admin_key`: opens everything. `loopback`: the socket is reachable from this machine only."""

    keys: tuple[str, ...] = field(repr=False)
    loopback: bool
    admin_key: str | None = field(default=None, repr=False)

    def has_key(self, authorization: str | None) -> bool:
        """Whether it is an API key, or the admin key."""
        return _matches_any_key(authorization, self.keys) | self.has_admin_key(authorization)

    def has_admin_key(self, authorization: str | None) -> bool:
        return self.admin_key is not None and _matches_any_key(authorization, (self.admin_key,))

    def check(self, method: str, path: str, headers: Headers) -> AuthFailure | None:
        """Why to refuse a request, if at all."""
        if needs_admin(method, path):
            return self._check_admin_request(headers, has_body=path not in EXPENSIVE_PATHS)
        if path in UNAUTHENTICATED_PATHS or path == STATUS_ONLY_PATH or is_dashboard_path(path):
            return None
        if _is_preflight(method, headers) and not is_control_path(path):
            return None
        known = self.has_key(get_authorization(headers))
        if self.keys:
            return None if known else AuthFailure(401, "a valid API key is required")
        if is_control_path(path) and not self.loopback and not known:
            return AuthFailure(
                403, "this route needs an API key on an address that others can reach; start with --api-key"
            )
        return None

    def _check_admin_request(self, headers: Headers, *, has_body: bool) -> AuthFailure | None:
        """Orders can take GPUs away: a web page that an operator looks at must not be able to give any."""
        if refusal := self._check_admin_key(headers.get("authorization")):
            return refusal
        hosts, origins = headers.getlist("host"), headers.getlist("origin")
        # A page that was served under a name which now leads here (DNS rebinding) has no key, but has its own name.
        if not self.keys and self.admin_key is None and not (len(hosts) == 1 and _is_loopback_authority(hosts[0])):
            return AuthFailure(403, "without a key, control routes accept only localhost or a loopback address as Host")
        # Browsers tell with all requests whose page they are for, and no page can change that. A GET for an image, say,
        # has no Origin.
        sites = _lowercase(headers.getlist("sec-fetch-site"))
        if any(site not in ("same-origin", "none") for site in sites):
            return AuthFailure(403, "control routes accept no requests from pages of another origin")
        # Over plain HTTP they do not tell, and a page under a rebound name has the same origin: there the names decide.
        # Behind a proxy Host may be another name. With a key, which such a page lacks, the browser's word is enough.
        vouched = sites == ["same-origin"] and (bool(self.keys) or self.admin_key is not None)
        if not vouched and any([_origin_authority(origin)] != _lowercase(hosts) for origin in origins):
            return AuthFailure(
                403, f"control routes accept no requests from pages of another origin{_proxy_hint(hosts)}"
            )
        if has_body and headers.get("content-type", "").partition(";")[0].strip().lower() != "application/json":
            return AuthFailure(415, "control routes need Content-Type: application/json")
        return None

    def _check_admin_key(self, authorization: str | None) -> AuthFailure | None:
        if self.admin_key is not None:
            if self.has_admin_key(authorization):
                return None
            if self.has_key(authorization):
                return AuthFailure(403, "an API key does not open control routes here: the admin key is required")
            return AuthFailure(401, "the admin key is required")
        if not self.loopback:
            return AuthFailure(
                403, f"control routes need an admin key on an address that others can reach: {ADMIN_HINT}"
            )
        if self.keys and not self.has_key(authorization):
            return AuthFailure(401, "a valid API key is required")
        return None


def make_auth_rules(settings: Settings) -> AuthRules:
    """Those of the public socket."""
    admin_key = settings.admin_key.get_secret_value() if settings.admin_key is not None else None
    return AuthRules(settings.api_key, is_loopback(settings.host), admin_key)


def get_authorization(headers: Headers) -> str | None:
    """What a client of inference shows. Anthropic's clients have a header of their own for it."""
    authorization, key = headers.get("authorization"), headers.get("x-api-key")
    return f"Bearer {key}" if authorization is None and key is not None else authorization


def _is_preflight(method: str, headers: Headers) -> bool:
    """Whether a browser asks if a page may ask. It sends no credentials, and vLLM's CORS middleware answers."""
    return method == "OPTIONS" and "origin" in headers and "access-control-request-method" in headers


def _matches_any_key(authorization: str | None, keys: Sequence[str]) -> bool:
    scheme, _, given = (authorization or "").partition(" ")
    # All are compared, so that the time taken does not tell which one was nearly right.
    # Digests, since a comparison of different lengths is over at once.
    digest = _digest(given)
    matches = [hmac.compare_digest(digest, _digest(key)) for key in keys]
    return scheme.lower() == "bearer" and any(matches)


def _digest(key: str) -> bytes:
    return hashlib.sha256(key.encode("utf-8", "surrogateescape")).digest()


def _is_loopback_authority(authority: str) -> bool:
    """Of `localhost:8000`, `[::1]`, …"""
    try:
        name = urlsplit(f"//{authority}").hostname
    except ValueError:
        return False
    return "@" not in authority and name is not None and is_loopback(name)


def _origin_authority(origin: str) -> str | None:
    """The `host:port` of an Origin; None for `null` and whatever else is no web page's."""
    scheme, separator, authority = origin.lower().partition("://")
    return authority if separator and scheme in ("http", "https") and authority else None


def _proxy_hint(hosts: Sequence[str]) -> str:
    return f" than http://{hosts[0]}; a proxy has to hand on the Host of the browser" if len(hosts) == 1 else ""


def _lowercase(values: Sequence[str]) -> list[str]:
    return [value.lower() for value in values]


class AuthMiddleware:
    """ASGI middleware that applies `AuthRules`."""

    def __init__(self, app: ASGIApp, rules: AuthRules) -> None:
        self._app = app
        self.rules = rules
        """May be replaced while it serves."""

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        rules = self.rules
        if scope["type"] not in ("http", "websocket"):
            return await self._app(scope, receive, send)
        headers = Headers(scope=scope)
        if refusal := rules.check(scope.get("method", "GET"), scope["path"], headers):
            status, reason = refusal
            type_ = "AuthenticationError" if status in (401, 403) else "BadRequestError"
            body = {"error": {"message": reason, "type": type_, "code": status}}
            return await JSONResponse(body, status, AUTH_CHALLENGE if status == 401 else None)(scope, receive, send)
        if scope["path"] == STATUS_ONLY_PATH and rules.keys and not rules.has_key(get_authorization(headers)):
            send = _StatusOnlySender(send)
        await self._app(scope, receive, send)


class _StatusOnlySender:
    """Passes a JSON response on with nothing but its `status`."""

    def __init__(self, send: Send) -> None:
        self._send = send
        self._start: MutableMapping[str, Any] = {}
        self._body = b""

    async def __call__(self, message: Message) -> None:
        if message["type"] == "http.response.start":
            self._start = message
            return
        self._body += message.get("body", b"")
        if message.get("more_body"):
            return
        told = json.loads(self._body or b"{}")  # HEAD has no body
        body = json.dumps({"status": told["status"]}).encode() if "status" in told else b""
        headers: Sequence[tuple[bytes, bytes]] = self._start["headers"]
        kept = [(name, value) for name, value in headers if name.lower() != b"content-length"]
        await self._send({**self._start, "headers": [*kept, (b"content-length", str(len(body)).encode())]})
        await self._send({"type": "http.response.body", "body": body})
