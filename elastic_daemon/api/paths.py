"""The paths of the control routes, which the supervisor serves, and aliases for the defaults of load balancers."""

import re

from starlette.datastructures import Headers
from starlette.responses import RedirectResponse
from starlette.types import ASGIApp, Receive, Scope, Send

PROBE_PATHS = frozenset({"/health", "/livez", "/readyz", "/metrics"})
"""Load balancers and scrapers request these with GET, HEAD or OPTIONS."""
LIVENESS_TIMEOUT_S = 5.0
"""`/livez` fails once the control loop has stalled for this long, whichever process answers."""

READ_PATHS = PROBE_PATHS | {
    "/events", "/experts", "/experts/verify", "/operations", "/placement", "/recoveries", "/totals", "/dashboard",
    "/is_scaling_elastic_ep", "/diagnostics",
}  # fmt: skip
"""Read-only with any method. vLLM's `/is_scaling_elastic_ep` is a POST."""
RESTRICTED_PATHS = frozenset({"/experts/verify", "/diagnostics"})
"""Read-only, but for admins, because they slow down serving or show the settings."""
LOAD_ADAPTER_PATH, UNLOAD_ADAPTER_PATH = ADAPTER_PATHS = "/v1/load_lora_adapter", "/v1/unload_lora_adapter"
CONTROL_PATHS = READ_PATHS | {"/scale_elastic_ep", "/automation", "/autoscale", "/reload", *ADAPTER_PATHS}
CONTROL_TEMPLATES = frozenset({
    "/operations/{operation}", "/dashboard/{file}", "/gpus/{uuid}/release",
    "/ranks/{rank}/exclude", "/ranks/{rank}/drain", "/ranks/{rank}/release",
})  # fmt: skip

_SEGMENT = r"(?!\.{1,2}(?:/|$))(?:(?![/?#%\\])[!-~])+"
"""Excludes dot segments, URL delimiters and invalid characters, so that forwarding cannot change a checked path."""
_PARAMETERIZED_PATH = re.compile(rf"/(?:(?:operations|dashboard)/{_SEGMENT}|(?:ranks|gpus)/{_SEGMENT}/{_SEGMENT})")

SAFE_METHODS = frozenset({"GET", "HEAD", "OPTIONS"})

PATH_ALIASES = {
    "/": "/readyz",  # the default of load balancers
    "/ready": "/readyz",  # vLLM's, for external load balancers with a port per rank
    "/ping": "/health",  # SageMaker's, by GET or POST, which vLLM also answers
    "/health_generate": "/health",  # vLLM's, which also passes while the queue is full
}


def is_control_path(path: str) -> bool:
    return path in CONTROL_PATHS or _PARAMETERIZED_PATH.fullmatch(path) is not None


def is_dashboard_path(path: str) -> bool:
    return path == "/dashboard" or (path.startswith("/dashboard/") and is_control_path(path))


def is_mutating_request(method: str, path: str) -> bool:
    """Return whether a request may change the deployment. Any control route not known to be read-only may."""
    return method not in SAFE_METHODS and path not in READ_PATHS and is_control_path(path)


def needs_admin(method: str, path: str) -> bool:
    return path in RESTRICTED_PATHS or is_mutating_request(method, path)


def resolve_path_alias(method: str, path: str) -> str:
    """Return the canonical path for an alias of a read-only route, or for one with a trailing slash."""
    if method not in SAFE_METHODS and path != "/ping":
        return path
    bare = path.removesuffix("/") or path
    return PATH_ALIASES.get(bare, bare if bare in READ_PATHS else path)


class PathAliasMiddleware:
    """ASGI middleware that resolves aliases. It precedes authentication, which must see the final path."""

    def __init__(self, app: ASGIApp, root_path: str | None = None) -> None:
        """`root_path` is vLLM's `--root-path`, a prefix that a proxy may leave in place."""
        self._app = app
        self._root_path = (root_path or "").rstrip("/")

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] == "http" and (probe := self._strip_root_from_probe(scope)) is not None:
            scope = {**scope, "path": probe, "raw_path": probe.encode()}
        if scope["type"] == "http" and (path := resolve_path_alias(scope["method"], scope["path"])) != scope["path"]:
            if path == "/dashboard" or (scope["path"] == "/" and _is_browser(scope)):
                # Redirect, because the page's links are relative, and do so relatively, in case a proxy adds a prefix.
                target = "../dashboard" if path == "/dashboard" else "dashboard"
                return await RedirectResponse(target)(scope, receive, send)
            method = "GET" if scope["path"] == "/ping" and scope["method"] == "POST" else scope["method"]
            scope = {**scope, "method": method, "path": path, "raw_path": path.encode()}
        await self._app(scope, receive, send)

    def _strip_root_from_probe(self, scope: Scope) -> str | None:
        """Strip the prefix only from probes, so that a proxy for inference clients does not expose control routes."""
        if not self._root_path or not scope["path"].startswith(self._root_path):
            return None
        rest: str = scope["path"].removeprefix(self._root_path)
        return rest if rest != "/" and resolve_path_alias(scope["method"], rest) in PROBE_PATHS else None


def _is_browser(scope: Scope) -> bool:
    return scope["method"] == "GET" and "text/html" in Headers(scope=scope).get("accept", "")
