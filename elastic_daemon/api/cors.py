"""Pages of other origins that may use the inference routes: what vLLM's flags allow holds for our refusals too.

A browser shows a page neither status nor `Retry-After` of an answer that does not name the page's origin.
"""

from __future__ import annotations

import argparse
import contextlib
import json
from collections.abc import Mapping, Sequence
from typing import Any

from starlette.datastructures import Headers
from starlette.middleware.cors import CORSMiddleware
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from elastic_daemon.api.paths import is_control_path
from elastic_daemon.settings.early_flags import preparse_flags

CORS_DEFAULTS: Mapping[str, Any] = {
    "allowed_origins": [],
    "allow_credentials": False,
    "allowed_methods": ["*"],
    "allowed_headers": ["*"],
}
"""vLLM's."""


class ErrorCorsMiddleware(CORSMiddleware):
    """Outermost ASGI middleware. Answers that name an origin already stay as they are; control routes allow none."""

    def __init__(self, app: ASGIApp, options: Mapping[str, Any]) -> None:
        """`allowed`: vLLM's flags, by name."""
        super().__init__(
            app,
            allow_origins=options["allowed_origins"],
            allow_credentials=options["allow_credentials"],
            allow_methods=options["allowed_methods"],
            allow_headers=options["allowed_headers"],
        )

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] == "http" and not is_control_path(scope["path"]) and self.allow_origins:
            return await super().__call__(scope, receive, send)
        await self.app(scope, receive, send)

    async def send(self, message: Message, send: Send, request_headers: Headers) -> None:
        if message["type"] == "http.response.start" and not _has_cors_headers(Headers(scope=message)):
            return await super().send(message, send, request_headers)
        await send(message)


def _has_cors_headers(headers: Headers) -> bool:
    return "access-control-allow-origin" in headers or "origin" in headers.get("vary", "").lower()


def parse_cors_flags(flags: Sequence[str]) -> Mapping[str, Any]:
    """The same of a command line that vLLM has not parsed yet, or will refuse."""
    parser = argparse.ArgumentParser(add_help=False, allow_abbrev=False, exit_on_error=False)
    for name in ("allowed-origins", "allowed-methods", "allowed-headers"):
        parser.add_argument(f"--{name}", type=json.loads)
    parser.add_argument("--allow-credentials", action=argparse.BooleanOptionalAction)
    with contextlib.suppress(argparse.ArgumentError):
        given = vars(preparse_flags(parser, flags)[0])
        return {**CORS_DEFAULTS, **{name: value for name, value in given.items() if value is not None}}
    return CORS_DEFAULTS
