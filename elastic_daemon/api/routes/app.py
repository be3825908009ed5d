"""The supervisor's FastAPI app, which works with or without a front end."""

import json
from collections.abc import Sequence
from typing import Annotated, Any, Protocol

from fastapi import FastAPI, Query, Request, Response
from fastapi.responses import JSONResponse
from starlette.routing import BaseRoute, Match, Route
from starlette.types import Scope

from elastic_daemon.api.dashboard.files import respond_with_file
from elastic_daemon.api.error_responses import bad_request, error_response, not_found, unavailable
from elastic_daemon.api.group_reports import PlacementCache, RecoveryHistory
from elastic_daemon.api.no_source_reads import NoSourceLookupRoute
from elastic_daemon.api.paths import is_control_path
from elastic_daemon.api.routes.adapters import AdapterPlane, make_adapter_router
from elastic_daemon.api.routes.event_stream import MAX_STREAMS, EventStream, EventStreams
from elastic_daemon.api.routes.operator import OperatorPlane, make_operator_router
from elastic_daemon.api.routes.request_bodies import InvalidBody
from elastic_daemon.controller.health_report import PlacementView
from elastic_daemon.errors import ControlClosed
from elastic_daemon.telemetry.events import MAX_EVENTS, EventLog
from elastic_daemon.telemetry.metrics import METRICS_CONTENT_TYPE, Metrics

PROBE_METHODS = ["GET", "HEAD", "OPTIONS"]
"""HAProxy's health check uses OPTIONS by default."""
RANK_CALL_ERRORS = (TimeoutError, ControlClosed, RuntimeError)


class ControlPlane(OperatorPlane, AdapterPlane, Protocol):
    """The supervisor, as the routes see it."""

    events: EventLog
    metrics: Metrics
    recoveries: RecoveryHistory

    @property
    def is_loop_alive(self) -> bool: ...

    def placement(self) -> PlacementView | None: ...
    def diagnostics(self) -> dict[str, Any]: ...
    async def call_ranks(self, method: str, chunk: int = 0) -> dict[int, Any]: ...


def make_control_app(plane: ControlPlane) -> FastAPI:
    # No schema route: the front end serves this schema merged with vLLM's.
    app = FastAPI(title="elastic-daemon control", docs_url=None, redoc_url=None, openapi_url=None)
    app.router.route_class = NoSourceLookupRoute

    @app.exception_handler(InvalidBody)
    async def invalid_body(_: Request, error: InvalidBody) -> JSONResponse:
        return error_response(error.status, "BadRequestError", str(error))

    @app.api_route("/health", methods=PROBE_METHODS)
    async def health() -> JSONResponse:
        view = plane.health()
        return JSONResponse(view.to_json(), view.http_status)

    @app.api_route("/livez", methods=PROBE_METHODS)
    async def livez() -> JSONResponse:
        """Report whether the control loop is running."""
        return JSONResponse({"turning": plane.is_loop_alive}, 200 if plane.is_loop_alive else 503)

    @app.api_route("/readyz", methods=PROBE_METHODS)
    async def readyz() -> JSONResponse:
        """Report whether a new request would be served, possibly after a recovery."""
        view = plane.health()
        reason = view.unready_reason
        body = {"ready": reason is None, "status": view.status.value, "reason": reason}
        return JSONResponse(body, 200 if reason is None else 503)

    @app.api_route("/metrics", methods=PROBE_METHODS)
    async def metrics() -> Response:
        return Response(plane.metrics.render(plane.health()), media_type=METRICS_CONTENT_TYPE)

    @app.get("/totals")
    async def totals() -> JSONResponse:
        """Return request outcomes and token gaps since the daemon started."""
        return JSONResponse(plane.metrics.totals())

    streams = EventStreams(plane)

    @app.get("/events")
    async def events(
        request: Request, since: int = 0, last: Annotated[int | None, Query(ge=1, le=MAX_EVENTS)] = None
    ) -> Response:
        """List the events after id `since`, at most the `last` ones, or stream them for `Accept: text/event-stream`."""
        if "text/event-stream" in request.headers.get("accept", ""):
            try:
                since = int(request.headers.get("last-event-id", since))
            except ValueError:
                return bad_request("Last-Event-ID: expected the number of an event")
            if streams.is_full:
                return unavailable(f"the limit of {MAX_STREAMS} event streams is reached")
            return EventStream(streams, since)
        texts = [event.text for event in plane.events.after(since)]
        return Response(f"[{','.join(texts[-last:] if last else texts)}]", media_type="application/json")

    @app.get("/experts")
    async def experts() -> JSONResponse:
        """Return the local expert map of each active rank, as rank -> [layers][slots]."""
        try:
            return JSONResponse({"ranks": await plane.call_ranks("expert_map")})
        except RANK_CALL_ERRORS as error:
            return _rank_call_failed(error)

    @app.get("/experts/verify")
    async def verify_experts() -> JSONResponse:
        """Compare every expert slot of every active rank with a fresh load from the checkpoint."""
        try:
            wrong = await _find_wrong_slots(plane)
        except RANK_CALL_ERRORS as error:
            return _rank_call_failed(error)
        return JSONResponse({"ok": not any(wrong.values()), "wrong_slots": wrong})

    cache = PlacementCache()

    @app.get("/placement")
    async def placement(layer: int | None = None) -> Response:
        """Return the number of replicas of each expert and the ranks that hold them, for one layer or for all."""
        view = plane.placement()
        if view is None:
            return unavailable("there is no group yet")
        if layer is not None and not 0 <= layer < view.layers:
            return bad_request(f"layer: expected 0 to {view.layers - 1}, got {layer}")
        return Response(await cache.get(view, layer), media_type="application/json")

    @app.get("/recoveries")
    async def recoveries() -> JSONResponse:
        """List the latest 64 recoveries, oldest first."""
        return JSONResponse(plane.recoveries.to_json())

    @app.get("/diagnostics")
    async def diagnostics() -> Response:
        """Return the settings in effect, without secrets, and the GPUs of all nodes."""
        return Response(json.dumps(plane.diagnostics(), default=str), media_type="application/json")

    app.include_router(make_operator_router(plane))
    app.include_router(make_adapter_router(plane))

    @app.api_route("/dashboard", methods=["GET", "HEAD"])
    async def page(request: Request) -> Response:
        return respond_with_file("/dashboard", request)

    @app.api_route("/dashboard/{file}", methods=["GET", "HEAD"])
    async def part(file: str, request: Request) -> Response:
        """Return one of the dashboard's scripts, its style sheet or its icon."""
        return respond_with_file(f"/dashboard/{file}", request)

    @app.api_route(
        "/{path:path}", include_in_schema=False, methods=["GET", "HEAD", "POST", "PUT", "DELETE", "PATCH", "OPTIONS"]
    )
    async def not_served(request: Request, path: str) -> JSONResponse:
        """Refuse inference requests, which get here only before the first start and during a shutdown."""
        if is_control_path(request.url.path):
            return _no_such_control_route(app.routes, request.scope)
        reason = plane.health().unready_reason or "the front end is starting"
        return unavailable(f"not serving: {reason}")

    return app


def _rank_call_failed(error: Exception) -> JSONResponse:
    return unavailable("a rank did not reply in time" if isinstance(error, TimeoutError) else str(error))


async def _find_wrong_slots(plane: ControlPlane) -> dict[int, Any]:
    """Verify in chunks, between which ranks can step and receive fences, because a large model takes minutes."""
    wrong, chunk = await plane.call_ranks("wrong_slots"), 0
    while wrong:
        results = await plane.call_ranks("wrong_slots", chunk := chunk + 1)
        if gone := wrong.keys() - results.keys():
            raise ControlClosed(f"rank {min(gone)} left the group before it had verified all its experts")
        if all(results[rank] is None for rank in wrong):
            break
        wrong = {rank: [*slots, *(results[rank] or ())] for rank, slots in wrong.items()}
    return wrong


def _no_such_control_route(routes: Sequence[BaseRoute], scope: Scope) -> JSONResponse:
    method, path = scope["method"], scope["path"]
    matching = [route for route in routes if isinstance(route, Route) and route.matches(scope)[0] is Match.PARTIAL]
    allowed = sorted({allowed for route in matching for allowed in route.methods or ()})
    if not allowed:
        return not_found(f"there is no control route {path}")
    return error_response(405, "MethodNotAllowedError", f"{path} does not allow {method}", Allow=", ".join(allowed))
