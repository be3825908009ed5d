"""The outermost middleware on the public port, which the front end, the supervisor and the gateway share.

It gives every response on an inference route the same headers and error format, whichever layer has produced it.
"""

import argparse
import contextlib
import uuid
from collections.abc import Awaitable, Mapping, Sequence
from typing import Any

from starlette.datastructures import Headers, MutableHeaders
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from elastic_daemon.api.cors import CORS_DEFAULTS, ErrorCorsMiddleware, parse_cors_flags
from elastic_daemon.api.error_responses import error_response, format_anthropic_error
from elastic_daemon.api.paths import PathAliasMiddleware, is_control_path
from elastic_daemon.api.route_policy import ErrorFormat, get_route_policy
from elastic_daemon.settings.early_flags import peek_flag, preparse_flags

EDGE_OPTIONS = (*CORS_DEFAULTS, "root_path", "enable_request_id_headers")


def add_edge_middleware(app: ASGIApp, options: Mapping[str, Any]) -> ASGIApp:
    """Wrap `app`, including its authentication and limits. `options` are vLLM's arguments."""
    app = ErrorCorsMiddleware(ErrorFormatMiddleware(refuse_websockets(app), options["root_path"]), options)
    if options["enable_request_id_headers"]:
        app = RequestIdMiddleware(app)
    return PathAliasMiddleware(app, options["root_path"])


def parse_edge_flags(flags: Sequence[str]) -> Mapping[str, Any]:
    """Extract the options of `add_edge_middleware` from flags that vLLM has not yet parsed."""
    options = {**parse_cors_flags(flags), "root_path": peek_flag(flags, "--root-path")}
    parser = argparse.ArgumentParser(add_help=False, allow_abbrev=False, exit_on_error=False)
    parser.add_argument("--enable-request-id-headers", action=argparse.BooleanOptionalAction, default=False)
    with contextlib.suppress(argparse.ArgumentError):
        return options | vars(preparse_flags(parser, flags)[0])
    return options | vars(parser.parse_args([]))


def refuse_websockets(app: ASGIApp) -> ASGIApp:
    """Respond with 426, on which clients fall back to HTTP at once."""
    refusal = error_response(426, "BadRequestError", "WebSockets are not supported; use HTTP")

    def serve(scope: Scope, receive: Receive, send: Send) -> Awaitable[None]:
        is_handshake = scope.get("method") == "GET" and (b"upgrade", b"websocket") in scope["headers"]
        return (refusal if is_handshake else app)(scope, receive, send)

    return serve


class RequestIdMiddleware:
    """Echoes `X-Request-Id`, or generates one, as vLLM's middleware does. The supervisor cannot import that."""

    def __init__(self, app: ASGIApp) -> None:
        self._app = app

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] != "http" or is_control_path(scope["path"]):
            return await self._app(scope, receive, send)

        def send_with_id(message: Message) -> Awaitable[None]:
            if message["type"] == "http.response.start":
                message = {**message}  # some responses are reused
                MutableHeaders(scope=message)["X-Request-Id"] = Headers(scope=scope).get(
                    "X-Request-Id", uuid.uuid4().hex
                )
            return send(message)

        await self._app(scope, receive, send_with_id)


class ErrorFormatMiddleware:
    """Converts error responses on Anthropic's routes to Anthropic's format."""

    def __init__(self, app: ASGIApp, root_path: str | None) -> None:
        self._app, self._root_path = app, root_path

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] == "http" and not is_control_path(scope["path"]):
            policy = get_route_policy(scope["method"], scope["path"], self._root_path)
            send = _AnthropicErrorSender(send) if policy.error_format is ErrorFormat.ANTHROPIC else send
        await self._app(scope, receive, send)


class _AnthropicErrorSender:
    def __init__(self, send: Send) -> None:
        self._send = send
        self._error_start: Message = {}
        self._body = b""

    def __call__(self, message: Message) -> Awaitable[None]:
        # Not a coroutine, because this runs for every token of a stream.
        if message["type"] == "http.response.start" and message["status"] >= 400:
            self._error_start = {**message}
        return self._convert(message) if self._error_start else self._send(message)

    async def _convert(self, message: Message) -> None:
        self._body += message.get("body", b"")
        if message["type"] == "http.response.body" and not message.get("more_body"):
            body = format_anthropic_error(self._error_start["status"], self._body)
            if self._body:  # a gateway has none of the response to HEAD, whose headers are already right
                headers = MutableHeaders(scope=self._error_start)
                headers.update({"content-type": "application/json", "content-length": str(len(body))})
            await self._send(self._error_start)
            await self._send({"type": "http.response.body", "body": body})
