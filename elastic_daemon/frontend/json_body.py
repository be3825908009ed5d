"""The JSON of a request's body, parsed once for all who want to know what is in it."""

from __future__ import annotations

import json
from collections.abc import Awaitable, Callable
from typing import Any

import msgspec
from fastapi import FastAPI
from fastapi.routing import APIRoute, request_response
from starlette.requests import Request
from starlette.responses import Response

from elastic_daemon import patches

PARSED = "elastic.json"
"""Where an ASGI scope has it."""


def parse_json(body: bytes) -> Any:
    """What `json.loads` makes of it, in a fifth of the time. Raises ValueError or RecursionError."""
    try:
        return msgspec.json.decode(body)
    except (msgspec.DecodeError, UnicodeDecodeError):  # it is strict: NaN, a byte order mark and others are refused
        return json.loads(body)


def take_parsed(app: FastAPI) -> None:
    """Let the routes of `app` take the body as parsed before, where it was."""
    for route in app.routes:
        if isinstance(route, APIRoute) and route.body_field is not None:
            patches.apply("http.parse_body_once", route, app=request_response(_with_parsed(route.get_route_handler())))


def _with_parsed(handler: Callable[[Request], Awaitable[Response]]) -> Callable[[Request], Awaitable[Response]]:
    async def answer(request: Request) -> Response:
        if PARSED in request.scope:
            request._json = request.scope.pop(PARSED)
        return await handler(request)

    return answer
