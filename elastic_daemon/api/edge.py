"""The outermost middleware on the public port, which the front end and the supervisor share."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from starlette.types import ASGIApp

from elastic_daemon.api.cors import ErrorCorsMiddleware, parse_cors_flags
from elastic_daemon.api.paths import PathAliasMiddleware
from elastic_daemon.settings.early_flags import peek_flag


def add_edge_middleware(app: ASGIApp, options: Mapping[str, Any]) -> ASGIApp:
    """Wrap `app`, including its authentication and limits. `options` are vLLM's arguments."""
    return PathAliasMiddleware(ErrorCorsMiddleware(app, options), options["root_path"])


def parse_edge_flags(flags: Sequence[str]) -> Mapping[str, Any]:
    """Extract the options of `add_edge_middleware` from flags that vLLM has not yet parsed."""
    return {**parse_cors_flags(flags), "root_path": peek_flag(flags, "--root-path")}
