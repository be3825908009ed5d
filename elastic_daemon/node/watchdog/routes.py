"""The watchdog's HTTP routes (docs/watchdog.md).

A verdict can remove ranks, so these routes exist only on the Unix socket, whose directory is private.
"""

import json
from collections.abc import Callable
from typing import Any

import uvicorn
from fastapi import FastAPI, Request, Response
from fastapi.responses import JSONResponse
from pydantic import BaseModel, ValidationError
from starlette.types import ASGIApp

from elastic_daemon.api.listeners import bind_private_listener
from elastic_daemon.api.server import EmbeddedServer
from elastic_daemon.node.watchdog.handler import WatchdogHandler
from elastic_daemon.node.watchdog.reports import GpusBody, ReportRejected, StandstillBody, VerdictBody

_DISABLED = "this daemon was started with --watchdog off"


def build_watchdog_app(control_app: ASGIApp, handler: WatchdogHandler | None) -> FastAPI:
    """Put the routes in front of `control_app`. Without a handler (`--watchdog off`), they return 404."""
    app = FastAPI(title="elastic-daemon", docs_url=None, redoc_url=None, openapi_url=None)

    async def get_bindings(_: Request) -> Response:
        return _error_response(404, _DISABLED) if handler is None else JSONResponse(handler.bindings())

    def add_put_route(path: str, model: type[BaseModel], dispatch: Callable[[WatchdogHandler, Any], None]) -> None:
        async def put(request: Request) -> Response:
            if handler is None:
                return _error_response(404, _DISABLED)
            try:
                dispatch(handler, await _parse_body(request, model))
            except ReportRejected as error:
                return _error_response(error.status, str(error))
            return Response(status_code=204)

        app.add_route(path, put, ["PUT"])

    # Use plain routes: FastAPI's own read their source file at the first call, and a verdict must not wait for storage.
    app.add_route("/watchdog/bindings", get_bindings, ["GET"])
    add_put_route("/watchdog/verdicts/{id_}", VerdictBody, lambda handler, body: handler.on_verdict(body))
    add_put_route("/watchdog/gpus", GpusBody, lambda handler, body: handler.on_gpus(body))
    add_put_route("/watchdog/standstill", StandstillBody, lambda handler, body: handler.on_standstill(body))
    app.mount("/", control_app)
    return app


async def serve_watchdog_routes(handler: WatchdogHandler, path: str) -> None:
    """Serve only these routes on the Unix socket at `path`, until cancelled."""
    app = build_watchdog_app(FastAPI(openapi_url=None), handler)
    config = uvicorn.Config(app, lifespan="off", log_level="warning", access_log=False, workers=1, ws="none")
    await EmbeddedServer(config).serve(sockets=[bind_private_listener(path)])


async def _parse_body(request: Request, model: type[BaseModel]) -> BaseModel:
    try:
        body = model.model_validate(await request.json())
    except (json.JSONDecodeError, UnicodeDecodeError) as error:
        raise ReportRejected(400, f"the body is not valid JSON: {error}") from error
    except ValidationError as error:
        first = error.errors()[0]
        location = ".".join(map(str, first["loc"]))
        raise ReportRejected(422, f"{location}: {first['msg']}" if location else first["msg"]) from error
    if isinstance(body, VerdictBody) and body.id != (path_id := request.path_params["id_"]):
        raise ReportRejected(422, f"the id is {path_id} in the path but {body.id} in the body")
    return body


def _error_response(code: int, message: str) -> JSONResponse:
    return JSONResponse({"error": {"message": message, "type": "WatchdogError", "code": code}}, code)
