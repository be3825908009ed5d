"""The watchdog's routes, for the Unix socket only: docs/watchdog.md.

    GET /watchdog/bindings    PUT /watchdog/verdicts/{id}    PUT /watchdog/gpus    PUT /watchdog/standstill

Whoever can give a verdict can take ranks away. The socket's directory is private; no TCP port has these routes.
"""

from __future__ import annotations

import json
from collections.abc import Awaitable, Callable
from typing import Any, Protocol

from fastapi import FastAPI, Request, Response
from fastapi.responses import JSONResponse
from pydantic import ValidationError
from starlette.types import ASGIApp

from elastic_daemon.watchdog_link.handler import GpusBody, ReportRejected, StandstillBody, VerdictBody


class WatchdogHandler(Protocol):
    """Who listens to a watchdog."""

    def bindings(self) -> dict[str, Any]: ...
    def on_gpus(self, body: GpusBody, /) -> None: ...
    def on_standstill(self, body: StandstillBody, /) -> None: ...
    def on_verdict(self, verdict: VerdictBody, /) -> None: ...


def build_watchdog_app(control_app: ASGIApp, handler: WatchdogHandler | None) -> FastAPI:
    """The control application, and these routes before it. Without a desk (`--watchdog off`) they answer 404."""
    app = FastAPI(title="elastic-daemon", docs_url=None, redoc_url=None, openapi_url=None)

    async def bindings(_: Request) -> JSONResponse:
        """Who runs where, and what a verdict must know."""
        return _disabled_response() if handler is None else JSONResponse(handler.bindings())

    async def verdict(request: Request) -> Response:
        """Take a verdict in; the same one again changes nothing."""

        async def take(handler: WatchdogHandler) -> None:
            body = VerdictBody.model_validate(await _read_json(request))
            if body.id != (id_ := request.path_params["id_"]):
                raise ReportRejected(422, f"the id in the path is {id_}, in the body {body.id}")
            handler.on_verdict(body)

        return await _handle_report(handler, take)

    async def gpus(request: Request) -> Response:
        """Learn which GPUs there are, and which of them a rank may be put on."""

        async def take(handler: WatchdogHandler) -> None:
            handler.on_gpus(GpusBody.model_validate(await _read_json(request)))

        return await _handle_report(handler, take)

    async def standstill(request: Request) -> Response:
        """Have a group fenced that stands still, with nobody to blame."""

        async def take(handler: WatchdogHandler) -> None:
            handler.on_standstill(StandstillBody.model_validate(await _read_json(request)))

        return await _handle_report(handler, take)

    # Plain routes: FastAPI's own look for their source at the first call, and a verdict must not wait for storage.
    app.add_route("/watchdog/bindings", bindings, ["GET"])
    app.add_route("/watchdog/verdicts/{id_}", verdict, ["PUT"])
    app.add_route("/watchdog/gpus", gpus, ["PUT"])
    app.add_route("/watchdog/standstill", standstill, ["PUT"])
    app.mount("/", control_app)
    return app


async def _handle_report(
    handler: WatchdogHandler | None, process: Callable[[WatchdogHandler], Awaitable[None]]
) -> Response:
    """204 when it is taken in."""
    if handler is None:
        return _disabled_response()
    try:
        await process(handler)
    except ValidationError as error:
        first = error.errors()[0]
        where = ".".join(map(str, first["loc"]))
        return _error_response(422, f"{where}: {first['msg']}" if where else first["msg"])
    except ReportRejected as error:
        return _error_response(error.status, str(error))
    return Response(status_code=204)


async def _read_json(request: Request) -> Any:
    try:
        return await request.json()
    except (json.JSONDecodeError, UnicodeDecodeError) as error:
        raise ReportRejected(400, f"the body is no JSON: {error}") from error


def _disabled_response() -> JSONResponse:
    return _error_response(404, "this daemon was started with --watchdog off")


def _error_response(code: int, message: str) -> JSONResponse:
    return JSONResponse({"error": {"message": message, "type": "WatchdogError", "code": code}}, code)
