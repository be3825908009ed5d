"""Operators' routes: manual scaling, single ranks and GPUs, automation, and what has come of it (docs/api.md)."""

from __future__ import annotations

import time
from datetime import UTC, datetime
from typing import Any, Protocol, TypeVar

from fastapi import APIRouter, Request
from fastapi.responses import JSONResponse
from pydantic import BaseModel
from starlette.background import BackgroundTask

from elastic_daemon.api.error_responses import bad_request, error_response, unavailable
from elastic_daemon.api.routes.diskless import NoSourceLookupRoute
from elastic_daemon.api.routes.operations import HTTP_STATUS, OperationRequest, OperationTracker, new_operation_id
from elastic_daemon.api.routes.request_bodies import (
    MAX_BODY_BYTES,
    AutomationBody,
    InvalidBody,
    OrderBody,
    ScaleBody,
    parse_body,
    validate_scale,
)
from elastic_daemon.controller import protocol as p
from elastic_daemon.controller.health import HealthView
from elastic_daemon.controller.membership import Status
from elastic_daemon.errors import OperationUnavailable, StartError

MAX_RANK_DIGITS = 6

ERROR_TYPES = {
    400: "BadRequestError",
    408: "TimeoutError",
    409: "ConflictError",
    500: "InternalServerError",
}

BodyT = TypeVar("BodyT", bound=BaseModel)


class OperatorPlane(Protocol):
    """What the routes need of the supervisor."""

    @property
    def operations(self) -> OperationTracker: ...

    @property
    def min_ranks(self) -> int: ...

    @property
    def max_ranks(self) -> int: ...

    @property
    def automation(self) -> bool: ...

    def set_automation(self, enabled: bool) -> None: ...

    def release_gpu(self, uuid: str) -> None:
        """Raises LookupError, with the reason, where nothing is known of it."""

    async def upgrade(self) -> str:
        """The version that takes over when this one resigns. Raises StartError."""

    def step_down(self) -> None: ...

    def health(self) -> HealthView: ...


class _BodyTooLarge(Exception):
    pass


def make_operator_router(plane: OperatorPlane) -> APIRouter:
    router = APIRouter(route_class=NoSourceLookupRoute)

    @router.post("/scale_elastic_ep")
    async def scale_elastic_ep(request: Request) -> JSONResponse:
        """vLLM's request, answered when the new number of ranks serves, or with `wait` false at once."""
        body = await _read_body(request, ScaleBody)
        if isinstance(body, JSONResponse):
            return body
        try:
            validate_scale(body, plane.min_ranks, plane.max_ranks)
        except InvalidBody as error:
            return bad_request(str(error))
        patient = "drain_timeout" not in body.model_fields_set
        order = p.ScaleCommand(
            new_operation_id(), body.new_data_parallel_size, body.retire_ranks, body.drain_timeout, patient
        )
        return await _submit(plane, order, body.wait)

    @router.post("/is_scaling_elastic_ep")
    async def is_scaling_elastic_ep() -> JSONResponse:
        return JSONResponse({"is_scaling_elastic_ep": plane.operations.is_busy})

    @router.get("/operations")
    async def operations() -> JSONResponse:
        """The latest 256, oldest first."""
        active = _active_rank_count(plane)
        return JSONResponse([operation_json(report, active) for report in plane.operations.all()])

    @router.get("/operations/{operation}")
    async def one_operation(operation: str) -> JSONResponse:
        report = plane.operations.get(operation)
        if report is None:
            return error_response(
                404, "NotFoundError", f"no operation {operation} is known; GET /operations lists them"
            )
        return JSONResponse(operation_json(report, _active_rank_count(plane)))

    def add_rank_route(deed: p.RankAction) -> None:
        @router.post(f"/ranks/{{rank}}/{deed.value}", name=f"{deed.value}_rank")
        async def order_rank(rank: str, request: Request) -> JSONResponse:
            body = await _read_body(request, OrderBody)
            if isinstance(body, JSONResponse):
                return body
            if not (rank.isascii() and rank.isdigit() and len(rank) <= MAX_RANK_DIGITS):
                return bad_request(f"expected /ranks/RANK/{deed.value} with the number of a rank, as in GET /health")
            return await _submit(
                plane, p.RankCommand(new_operation_id(), int(rank), deed, body.drain_timeout), body.wait
            )

    for deed in p.RankAction:
        add_rank_route(deed)

    @router.post("/gpus/{uuid}/release")
    async def release_gpu(uuid: str) -> JSONResponse:
        """Out of quarantine: what happened on it before is forgiven."""
        try:
            plane.release_gpu(uuid)
        except LookupError as error:
            return error_response(404, "NotFoundError", str(error.args[0]))
        return JSONResponse({"message": f"{uuid} is released: the watchdog judges it anew", "gpu": uuid})

    @router.get("/automation")
    async def automation() -> JSONResponse:
        return JSONResponse({"enabled": plane.automation})

    @router.post("/automation")
    async def set_automation(request: Request) -> JSONResponse:
        body = await _read_body(request, AutomationBody)
        if isinstance(body, JSONResponse):
            return body
        plane.set_automation(body.enabled)
        return JSONResponse({"enabled": plane.automation})

    @router.post("/upgrade")
    async def upgrade() -> JSONResponse:
        """Supervise with the code that is installed now. Ranks, front end and requests go on."""
        try:
            version = await plane.upgrade()
        except StartError as error:
            return error_response(409, "ConflictError", str(error))
        message = f"version {version} takes over: ranks and their weights stay"
        return JSONResponse({"message": message, "version": version}, background=BackgroundTask(plane.step_down))

    return router


async def _read_body(request: Request, model: type[BodyT]) -> BodyT | JSONResponse:
    """The body, or what to answer instead. An empty one is `{}`."""
    try:
        return parse_body(model, await _read_bytes(request) or b"{}")
    except InvalidBody as error:
        return bad_request(str(error))
    except _BodyTooLarge:
        return error_response(413, "BadRequestError", f"the body is larger than {MAX_BODY_BYTES} bytes")


async def _read_bytes(request: Request) -> bytes:
    text = bytearray()
    async for chunk in request.stream():
        text += chunk
        if len(text) > MAX_BODY_BYTES:
            raise _BodyTooLarge
    return bytes(text)


async def _submit(plane: OperatorPlane, request: OperationRequest, wait: bool) -> JSONResponse:
    view = plane.health()
    if view.snapshot is None or view.status is Status.STOPPING:
        return unavailable(f"the daemon takes no orders: it is {view.status.value}")
    try:
        report = await plane.operations.submit(request, wait)
    except OperationUnavailable as error:
        return unavailable(str(error))
    return _report_response(report, waited=wait)


def _report_response(report: p.OperationReport, *, waited: bool) -> JSONResponse:
    code = HTTP_STATUS[report.state]
    if waited and not report.state.ended:
        return _operation_error(500, f"it has not ended in time, it is still at: {report.phase}", report.operation)
    if code != 200:
        return _operation_error(code, _failure_message(report), report.busy_with or report.operation)
    message = report.message if report.state.ended else report.phase
    return JSONResponse(
        {"message": message, "operation_id": report.operation, "data_parallel_size": report.target}, code
    )


def _failure_message(report: p.OperationReport) -> str:
    other = report.busy_with
    if other is None or other in report.message:
        return report.message
    return f"{report.message or 'another operation is running'} (operation {other})"


def _operation_error(code: int, message: str, operation: str) -> JSONResponse:
    """`operation`: which one to look at."""
    error = {"message": message, "type": ERROR_TYPES[code], "code": code}
    return JSONResponse({"error": error, "operation_id": operation}, code)


def _active_rank_count(plane: OperatorPlane) -> int:
    snapshot = plane.health().snapshot
    return snapshot.active if snapshot is not None else 0


def operation_json(report: p.OperationReport, active: int) -> dict[str, Any]:
    """The body of `GET /operations/{id}`. `active`: ranks that serve now."""
    wall = time.time() - time.monotonic()
    failed = report.state.ended and report.state is not p.OperationState.DONE
    return {
        "id": report.operation,
        "kind": report.kind.value,
        "state": report.state.value,
        "phase": "done" if report.state is p.OperationState.DONE else report.phase,
        "progress": {"from": report.previous, "to": report.target, "active": active},
        "ranks": list(report.ranks),
        "message": report.message,
        "error": report.message if failed else None,
        "busy_with": report.busy_with,
        "started": _format_timestamp(report.started + wall),
        "ended": _format_timestamp(report.ended + wall) if report.ended is not None else None,
        "seconds": round((report.ended if report.ended is not None else time.monotonic()) - report.started, 3),
    }


def _format_timestamp(timestamp: float) -> str:
    return datetime.fromtimestamp(timestamp, UTC).isoformat(timespec="milliseconds")
