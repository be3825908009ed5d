"""What probes and people ask for when nobody has told them a path, or one with a slash at its end.

Which paths belong to the supervisor, whoever accepts the connection.
"""

from __future__ import annotations

import re

from starlette.datastructures import Headers
from starlette.responses import RedirectResponse
from starlette.types import ASGIApp, Receive, Scope, Send

PROBE_PATHS = frozenset({"/health", "/livez", "/readyz", "/metrics"})
"""What load balancers and scrapers ask for, by GET, HEAD or OPTIONS."""

LIVENESS_TIMEOUT_S = 5.0
"""`/livez` fails when the control loop has not turned for this long, whoever answers."""

READ_PATHS = PROBE_PATHS | frozenset(
    {
        "/events",
        "/experts",
        "/experts/verify",
        "/operations",
        "/placement",
        "/recoveries",
        "/totals",
        "/dashboard",
        "/is_scaling_elastic_ep",
    }
)
"""They change nothing, whatever the method. (vLLM asks with POST whether it is scaling.)"""

EXPENSIVE_PATHS = frozenset({"/experts/verify"})
"""They change nothing, and slow serving down meanwhile: whoever may not give orders may not ask for them."""

CONTROL_PATHS = READ_PATHS | {"/scale_elastic_ep", "/automation", "/upgrade"}

CONTROL_TEMPLATES = frozenset(
    {
        "/operations/{operation}",
        "/dashboard/{file}",
        "/ranks/{rank}/exclude",
        "/ranks/{rank}/drain",
        "/ranks/{rank}/release",
        "/gpus/{uuid}/release",
    }
)

_SEGMENT = r"(?!\.{1,2}(?:/|$))(?:(?![/?#%\\])[!-~])+"
"""No dot segments, and nothing that delimits a URL or has no place in one: what is forwarded is what was checked."""

_PARAMETERIZED_PATH = re.compile(rf"/(?:(?:operations|dashboard)/{_SEGMENT}|(?:ranks|gpus)/{_SEGMENT}/{_SEGMENT})")

SAFE_METHODS = frozenset({"GET", "HEAD", "OPTIONS"})


def is_control_path(path: str) -> bool:
    return path in CONTROL_PATHS or _PARAMETERIZED_PATH.fullmatch(path) is not None


def is_dashboard_path(path: str) -> bool:
    """The dashboard's own files: they are the same in every deployment."""
    return path == "/dashboard" or (path.startswith("/dashboard/") and is_control_path(path))


def is_mutating_request(method: str, path: str) -> bool:
    """Whether a request may change the deployment. Whatever is not known to change nothing counts."""
    return method not in SAFE_METHODS and path not in READ_PATHS and is_control_path(path)


def needs_admin(method: str, path: str) -> bool:
    """Whether a request is for those only who may give orders."""
    return path in EXPENSIVE_PATHS or is_mutating_request(method, path)


ROOT_ALIAS_TARGET = "/readyz"
"""The root is the default of load balancers' checks: HAProxy's is `OPTIONS /`, others have `GET /`."""

PING_PATH = "/ping"
"""What SageMaker asks, by GET or POST, and what `vllm serve` answers like `/health`."""

READY_PATH = "/ready"
"""What `vllm serve` answers like `/readyz` where a balancer outside has a port for each rank."""

DASHBOARD_PATH = "/dashboard"


def resolve_path_alias(method: str, path: str) -> str:
    """The path that is meant by `path`. Only for requests that change nothing."""
    if path == PING_PATH:
        return "/health"
    if method not in SAFE_METHODS:
        return path
    if path in ("/", READY_PATH):
        return ROOT_ALIAS_TARGET
    return path[:-1] if path.endswith("/") and path[:-1] in READ_PATHS else path


class PathAliasMiddleware:
    """ASGI middleware before the guard, which so checks the path that is answered."""

    def __init__(self, app: ASGIApp, root_path: str | None = None) -> None:
        """`root`: vLLM's `--root-path`, which a proxy may leave before the path."""
        self._app = app
        self._root_path = (root_path or "").rstrip("/")

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] == "http" and (probe := self._strip_root_from_probe(scope)) is not None:
            scope = {**scope, "path": probe, "raw_path": probe.encode()}
        if scope["type"] == "http" and (path := resolve_path_alias(scope["method"], scope["path"])) != scope["path"]:
            if path == DASHBOARD_PATH or (scope["path"] == "/" and _is_browser(scope)):
                # Relative, since a proxy may have put all under another path; the page's files lie beside it.
                target = "../dashboard" if path == DASHBOARD_PATH else "dashboard"
                return await RedirectResponse(target)(scope, receive, send)
            method = "GET" if scope["path"] == PING_PATH and scope["method"] == "POST" else scope["method"]
            scope = {**scope, "method": method, "path": path, "raw_path": path.encode()}
        await self._app(scope, receive, send)

    def _strip_root_from_probe(self, scope: Scope) -> str | None:
        """Probes alone: a proxy that hands on the root for clients of inference is no way to give orders."""
        if not self._root_path or not scope["path"].startswith(self._root_path):
            return None
        rest: str = scope["path"].removeprefix(self._root_path)
        return rest if rest != "/" and resolve_path_alias(scope["method"], rest) in PROBE_PATHS else None


def _is_browser(scope: Scope) -> bool:
    return scope["method"] == "GET" and "text/html" in Headers(scope=scope).get("accept", "")
