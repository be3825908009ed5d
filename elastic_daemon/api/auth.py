"""Authentication: API keys for inference and status routes, and the admin key for routes that change the deployment.

The front end and the supervisor use the same middleware on the public port. The supervisor's Unix socket needs none,
because its directory is private.
"""

import functools
import hashlib
import hmac
import json
from collections.abc import Sequence
from dataclasses import dataclass, field
from ipaddress import ip_address
from typing import NamedTuple
from urllib.parse import urlsplit

from starlette.datastructures import Headers
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from elastic_daemon.api.error_responses import error_response
from elastic_daemon.api.listeners import is_loopback
from elastic_daemon.api.local_caller import find_caller_objection
from elastic_daemon.api.paths import PROBE_PATHS, RESTRICTED_PATHS, is_control_path, is_dashboard_path, needs_admin
from elastic_daemon.settings.schema import Settings

UNAUTHENTICATED_PATHS = frozenset({"/livez", "/readyz", "/metrics"})
"""Probes and scrapers have no key."""
STATUS_ONLY_PATH = "/health"
"""Without a key, this route returns only its `status` field."""

ADMIN_HINT = "Set $ELASTIC_ADMIN_KEY (or --admin-key) for the daemon, or use the Unix socket in its runtime directory"
REBINDING_REASON = (
    "without a key, Host must be localhost or an IP address, so that web pages cannot use the daemon. "
    "Start with --api-key, or have the proxy send the daemon's address as Host"
)
AUTH_CHALLENGE = {"WWW-Authenticate": 'Bearer realm="elastic-daemon"'}


class AuthFailure(NamedTuple):
    status: int
    reason: str  # the dashboard prompts for a key after a 403 whose reason contains "key"


@dataclass(frozen=True)
class AuthRules:
    """`keys` are the API keys, and `admin_key` authorizes every route. `loopback` means that the port is local.

    Once any key is set, only keys give access. Without any, a local caller stands in for the holder of the admin key.
    """

    keys: tuple[str, ...] = field(repr=False)
    loopback: bool
    admin_key: str | None = field(default=None, repr=False)
    has_gateway_key: bool = False

    @property
    def is_keyless(self) -> bool:
        return not (self.keys or self.admin_key is not None or self.has_gateway_key)

    def has_key(self, authorization: str | None) -> bool:
        """Return whether the header carries an API key or the admin key."""
        return _matches_any_digest(authorization, self._all_digests)

    def has_admin_key(self, authorization: str | None) -> bool:
        return self.admin_key is not None and _matches_any_digest(authorization, (_digest(self.admin_key),))

    @functools.cached_property
    def _all_digests(self) -> tuple[bytes, ...]:
        return tuple(_digest(key) for key in (*self.keys, self.admin_key) if key is not None)

    def check(self, method: str, path: str, headers: Headers) -> AuthFailure | None:
        """Return why a request's headers are rejected, or None. `check_caller` must pass too."""
        if needs_admin(method, path):
            failure = self._check_admin_key(headers.get("authorization"))
            return failure or self._check_browser_headers(headers, has_body=path not in RESTRICTED_PATHS)
        if path in UNAUTHENTICATED_PATHS or path == STATUS_ONLY_PATH:
            return None
        if is_dashboard_path(path) and (self.keys or self.admin_key is not None):
            return None  # the page asks for the key
        is_preflight = method == "OPTIONS" and "origin" in headers and "access-control-request-method" in headers
        if is_preflight and not is_control_path(path):
            return None  # a CORS preflight carries no credentials, and vLLM's middleware answers it
        has_key = self.has_key(get_authorization(headers))
        if self.keys:
            return None if has_key else AuthFailure(401, "a valid API key is required")
        if has_key:
            return None
        if self._may_be_rebound(headers):
            return AuthFailure(403, REBINDING_REASON)
        return None

    async def check_caller(self, scope: Scope) -> AuthFailure | None:
        """Without any key, reserve control routes for those who could also signal the daemon's processes.

        Routes that only read are open on a loopback address.
        """
        path = scope["path"]
        if needs_admin(scope.get("method", "GET"), path):
            if self.is_keyless and (objection := await find_caller_objection(scope)) is not None:
                return AuthFailure(403, f"this route requires an admin key, because {objection}. {ADMIN_HINT}")
        elif not self.loopback and is_control_path(path) and not (path in PROBE_PATHS or is_dashboard_path(path)):
            headers = Headers(scope=scope)
            if self.has_key(get_authorization(headers)):
                return None
            if not self.is_keyless:
                return AuthFailure(403, "this route requires an API key or the admin key")
            # The user's own browser is a local caller too, even for a page that has rebound its name to loopback.
            if not _names_loopback(headers) or await find_caller_objection(scope) is not None:
                return AuthFailure(403, "this route requires an API key unless the caller is local. Use --api-key")
        return None

    def may_read_state(self, headers: Headers) -> bool:
        return self.has_key(get_authorization(headers)) or not (self.keys or self._may_be_rebound(headers))

    def _may_be_rebound(self, headers: Headers) -> bool:
        """After DNS rebinding a page reaches this port as its own origin, and sends its own name as Host."""
        names = [host.lower() for host in headers.getlist("host") if _is_dns_name(host)]
        if not names or self.loopback:
            return bool(names)
        # Other addresses have names of their own. Only a page sends Origin, which it can at most turn into `null`.
        return any(_origin_authority(origin) in (None, *names) for origin in headers.getlist("origin"))

    def _check_admin_key(self, authorization: str | None) -> AuthFailure | None:
        if self.admin_key is not None:
            if self.has_admin_key(authorization):
                return None
            if self.has_key(authorization):
                return AuthFailure(403, "this route requires the admin key, not an API key")
            return AuthFailure(401, "the admin key is required")
        if self.is_keyless:
            return None  # `check_caller` decides
        if self.keys and not self.has_key(authorization):
            return AuthFailure(401, "a valid API key is required")
        return AuthFailure(403, f"this route requires an admin key, because the daemon has other keys. {ADMIN_HINT}")

    def _check_browser_headers(self, headers: Headers, *, has_body: bool) -> AuthFailure | None:
        """Prevent cross-site request forgery: a page that an operator visits must not be able to remove GPUs."""
        hosts = [host.lower() for host in headers.getlist("host")]
        sites = [site.lower() for site in headers.getlist("sec-fetch-site")]
        if self.is_keyless and not _names_loopback(headers):
            return AuthFailure(403, f"without a key, Host must be localhost or a loopback address. {ADMIN_HINT}")
        # Browsers send Sec-Fetch-Site even where they omit Origin, as for an image, and a page cannot forge it.
        if any(site not in ("same-origin", "none") for site in sites):
            return AuthFailure(403, "control routes reject cross-origin requests")
        # Over plain HTTP that header is missing, and a rebound page counts as same-origin, so Origin must match Host.
        # A proxy may rewrite Host, so "same-origin" suffices together with a key, which a rebound page lacks.
        trusted = sites == ["same-origin"] and not self.is_keyless
        if not trusted and any([_origin_authority(origin)] != hosts for origin in headers.getlist("origin")):
            hint = f": Origin must be http://{hosts[0]}, so a proxy must forward Host" if len(hosts) == 1 else ""
            return AuthFailure(403, f"control routes reject cross-origin requests{hint}")
        if has_body and headers.get("content-type", "").partition(";")[0].strip().lower() != "application/json":
            return AuthFailure(415, "control routes require Content-Type: application/json")
        return None


def make_auth_rules(settings: Settings) -> AuthRules:
    admin_key = settings.admin_key.get_secret_value() if settings.admin_key is not None else None
    return AuthRules(settings.api_key, is_loopback(settings.host), admin_key, settings.gateway_secret is not None)


def get_authorization(headers: Headers) -> str | None:
    """Return the Authorization header, or its equivalent from the `x-api-key` header of Anthropic's clients."""
    if authorizations := headers.getlist("authorization"):  # `get` raises and catches an exception if it is missing
        return authorizations[0]
    return f"Bearer {keys[0]}" if (keys := headers.getlist("x-api-key")) else None


def _matches_any_digest(authorization: str | None, key_digests: Sequence[bytes]) -> bool:
    if not authorization:
        return False
    scheme, _, token = authorization.partition(" ")
    # Compare fixed-length digests, and all of them, so that timing reveals neither a key's length nor its position.
    digest = _digest(token)
    matches = [hmac.compare_digest(digest, key_digest) for key_digest in key_digests]
    return scheme.lower() == "bearer" and any(matches)


def _digest(key: str) -> bytes:
    return hashlib.sha256(key.encode("utf-8", "surrogateescape")).digest()


def _names_loopback(headers: Headers) -> bool:
    """Return whether there is one Host header, with localhost or a loopback address."""
    try:
        (authority,) = headers.getlist("host")
        name = urlsplit(f"//{authority}").hostname
    except ValueError:
        return False
    return "@" not in authority and name is not None and is_loopback(name)


@functools.lru_cache(maxsize=16)  # this runs for every request without a key
def _is_dns_name(authority: str) -> bool:
    """Return whether a Host header is anything but an IP address or a name that browsers resolve by themselves."""
    try:
        name = urlsplit(f"//{authority}").hostname or ""
        if name.rpartition(".")[2] != "localhost":
            ip_address(name)
    except ValueError:
        return True
    return False


def _origin_authority(origin: str) -> str | None:
    """Return the `host:port` of an HTTP(S) origin, or None for any other, such as `null`."""
    scheme, separator, authority = origin.lower().partition("://")
    return authority if separator and scheme in ("http", "https") and authority else None


class AuthMiddleware:
    """ASGI middleware that applies `AuthRules`."""

    def __init__(self, app: ASGIApp, rules: AuthRules) -> None:
        self._app = app
        self.rules = rules  # replaced on reload

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        rules = self.rules
        if scope["type"] not in ("http", "websocket"):
            return await self._app(scope, receive, send)
        headers = Headers(scope=scope)
        method, path = scope.get("method", "GET"), scope["path"]
        if (failure := rules.check(method, path, headers) or await rules.check_caller(scope)) is not None:
            status, reason = failure
            type_ = "AuthenticationError" if status in (401, 403) else "BadRequestError"
            response = error_response(status, type_, reason, **(AUTH_CHALLENGE if status == 401 else {}))
            return await response(scope, receive, send)
        if path == STATUS_ONLY_PATH and not rules.may_read_state(headers):
            send = _StatusOnlySender(send)
        await self._app(scope, receive, send)


class _StatusOnlySender:
    """An ASGI `send` that reduces a JSON response to its `status` field."""

    def __init__(self, send: Send) -> None:
        self._send = send
        self._start: Message = {}
        self._body = b""

    async def __call__(self, message: Message) -> None:
        if message["type"] == "http.response.start":
            self._start = message
            return
        self._body += message.get("body", b"")
        if message.get("more_body"):
            return
        original = json.loads(self._body or b"{}")  # HEAD has no body
        body = json.dumps({"status": original["status"]}).encode() if "status" in original else b""
        headers = [(name, value) for name, value in self._start["headers"] if name.lower() != b"content-length"]
        await self._send({**self._start, "headers": [*headers, (b"content-length", str(len(body)).encode())]})
        await self._send({"type": "http.response.body", "body": body})
