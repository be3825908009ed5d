"""Applies vLLM's CORS flags to the daemon's own error responses on inference routes.

Without CORS headers, a browser hides the status and `Retry-After` of such a response from the page.
"""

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
"""The defaults of vLLM's flags."""


class ErrorCorsMiddleware(CORSMiddleware):
    """Adds CORS headers to responses that lack them, except on control routes. Must wrap auth and limits."""

    def __init__(self, app: ASGIApp, options: Mapping[str, Any]) -> None:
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
    """Extract the CORS options from flags that vLLM has not yet parsed. Invalid flags yield the defaults."""
    parser = argparse.ArgumentParser(add_help=False, allow_abbrev=False, exit_on_error=False)
    for name in ("allowed-origins", "allowed-methods", "allowed-headers"):
        parser.add_argument(f"--{name}", type=json.loads)
    parser.add_argument("--allow-credentials", action=argparse.BooleanOptionalAction)
    with contextlib.suppress(argparse.ArgumentError):
        parsed = vars(preparse_flags(parser, flags)[0])
        return {**CORS_DEFAULTS, **{name: value for name, value in parsed.items() if value is not None}}
    return CORS_DEFAULTS
