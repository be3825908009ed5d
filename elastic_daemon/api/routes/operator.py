"""Routes for operators: scaling, actions on ranks and GPUs, automation, autoscaling and reloads."""

import time
from dataclasses import asdict
from datetime import UTC, datetime
from typing import Any, Protocol

from fastapi import APIRouter, Request
from fastapi.responses import JSONResponse

from elastic_daemon.api.error_responses import bad_request, error_body, error_response, not_found, unavailable
from elastic_daemon.api.no_source_reads import NoSourceLookupRoute
from elastic_daemon.api.operation_tracker import OperationRequest, OperationTracker, new_operation_id
from elastic_daemon.api.routes.request_bodies import OperationBody, ScaleBody, SwitchBody, read_body, validate_scale
from elastic_daemon.controller import protocol as p
from elastic_daemon.controller.health_report import HealthView
from elastic_daemon.controller.membership import Status
from elastic_daemon.controller.state import TRANSITION_PHASES, Phase
from elastic_daemon.errors import ConfigError, OperationUnavailable

MAX_RANK_DIGITS = 6

FAILURES = {
    p.OperationState.INVALID: (400, "BadRequestError"),
    p.OperationState.TIMED_OUT: (408, "TimeoutError"),
    p.OperationState.BUSY: (409, "ConflictError"),
    p.OperationState.ROLLED_BACK: (500, "InternalServerError"),
}
"""The HTTP status and error type for each way in which an operation can fail."""


class OperatorPlane(Protocol):
    operations: OperationTracker
    max_ranks: int

    @property
    def min_ranks(self) -> int: ...
    @property
    def automation(self) -> bool: ...

    def health(self) -> HealthView: ...
    def set_automation(self, enabled: bool) -> None: ...
    def set_autoscale(self, enabled: bool) -> None: ...

    def release_gpu(self, uuid: str) -> str:
        """Return the GPU's full UUID. Raise LookupError for an unknown GPU."""

    async def reload(self) -> dict[str, Any]:
        """Return what changed, once it is in effect. Raise ConfigError."""


def make_operator_router(plane: OperatorPlane) -> APIRouter:
    router = APIRouter(route_class=NoSourceLookupRoute)

    @router.post("/scale_elastic_ep")
    async def scale_elastic_ep(request: Request) -> JSONResponse:
        """Change the number of ranks, as in vLLM. Responds on completion, or at once if `wait` is false."""
        body = await read_body(request, ScaleBody)
        validate_scale(body, plane.min_ranks, plane.max_ranks)
        extensible = "drain_timeout" not in body.model_fields_set  # only the default timeout may be extended
        size = body.new_data_parallel_size
        command = p.ScaleCommand(new_operation_id(), size, body.retire_ranks, body.drain_timeout, extensible)
        return await _submit(plane, command, body.wait)

    @router.post("/is_scaling_elastic_ep")
    async def is_scaling_elastic_ep() -> JSONResponse:
        """Report the running or last operation, with vLLM's fields."""
        tracker = plane.operations
        return JSONResponse({"is_scaling_elastic_ep": tracker.is_busy, **_scaling_status(tracker.current)})

    @router.get("/operations")
    async def operations() -> JSONResponse:
        """List the latest 256 operations, oldest first."""
        active = _active_rank_count(plane)
        return JSONResponse([operation_json(report, active) for report in plane.operations.all()])

    @router.get("/operations/{operation}")
    async def one_operation(operation: str) -> JSONResponse:
        report = plane.operations.get(operation)
        if report is None:
            return not_found(f"unknown operation {operation}; GET /operations lists the known ones")
        return JSONResponse(operation_json(report, _active_rank_count(plane)))

    def add_rank_route(action: p.RankOperation) -> None:
        @router.post(f"/ranks/{{rank}}/{action.value}", name=f"{action.value}_rank")
        async def run_rank_action(rank: str, request: Request) -> JSONResponse:
            body = await read_body(request, OperationBody)
            if not (rank.isascii() and rank.isdigit() and len(rank) <= MAX_RANK_DIGITS):
                return bad_request(f"expected /ranks/RANK/{action.value} with a rank number from GET /health")
            command = p.RankCommand(new_operation_id(), int(rank), action, body.drain_timeout)
            return await _submit(plane, command, body.wait)

    for action in p.RankOperation:
        add_rank_route(action)

    @router.post("/gpus/{uuid}/release")
    async def release_gpu(uuid: str) -> JSONResponse:
        """Release a quarantined or barred GPU, and reset its failure history."""
        try:
            uuid = plane.release_gpu(uuid)
        except LookupError as error:
            return not_found(str(error.args[0]))
        return JSONResponse({"message": f"{uuid} is released; the watchdog will assess it again", "gpu": uuid})

    @router.get("/automation")
    async def automation() -> JSONResponse:
        return JSONResponse({"enabled": plane.automation})

    @router.post("/automation")
    async def set_automation(request: Request) -> JSONResponse:
        plane.set_automation((await read_body(request, SwitchBody)).enabled)
        return JSONResponse({"enabled": plane.automation})

    @router.get("/autoscale")
    async def autoscale() -> JSONResponse:
        """Report the demand, the recommended size and the GPU-hours saved, as in `/health`."""
        return _autoscale_response(plane)

    @router.post("/autoscale")
    async def set_autoscale(request: Request) -> JSONResponse:
        """Pause or resume autoscaling. A manual scale pauses it too."""
        body = await read_body(request, SwitchBody)
        if (before := _autoscale_response(plane)).status_code != 200:
            return before
        plane.set_autoscale(body.enabled)
        return _autoscale_response(plane)

    @router.post("/reload")
    async def reload() -> JSONResponse:
        """Read the settings again, as on SIGHUP, and list those that were applied and those that need a restart."""
        try:
            return JSONResponse(await plane.reload())
        except ConfigError as error:
            return bad_request(f"nothing was changed: {error}")

    return router


def _autoscale_response(plane: OperatorPlane) -> JSONResponse:
    view = plane.health()
    if view.snapshot is None:
        return unavailable(f"the state of autoscaling is unknown while the daemon is {view.status.value}")
    if view.snapshot.autoscale is None:
        message = "the daemon runs with --autoscale off; restart it with --autoscale on or --autoscale advise"
        return error_response(409, "ConflictError", message)
    return JSONResponse(asdict(view.snapshot.autoscale))


async def _submit(plane: OperatorPlane, request: OperationRequest, wait: bool) -> JSONResponse:
    view = plane.health()
    if view.snapshot is None or view.status is Status.STOPPING:
        return unavailable(f"the daemon accepts no operations while it is {view.status.value}")
    try:
        report = await plane.operations.submit(request, wait)
    except OperationUnavailable as error:
        return unavailable(str(error))
    if wait and not report.state.ended:
        message = f"the operation did not finish in time; current phase: {report.phase}"
        return _operation_error(500, "InternalServerError", message, report.operation)
    if report.state in FAILURES:
        message, blocker = report.message, report.busy_with
        if blocker is not None and blocker not in message:
            message = f"{message or 'another operation is running'} (operation {blocker})"
        return _operation_error(*FAILURES[report.state], message, blocker or report.operation)
    message = report.message if report.state.ended else report.phase
    return JSONResponse({"message": message, "operation_id": report.operation, "data_parallel_size": report.target})


def _operation_error(code: int, type_: str, message: str, operation: str) -> JSONResponse:
    return JSONResponse({**error_body(code, type_, message), "operation_id": operation}, code)


def _active_rank_count(plane: OperatorPlane) -> int:
    snapshot = plane.health().snapshot
    return snapshot.active if snapshot is not None else 0


def _scaling_status(report: p.OperationReport | None) -> dict[str, Any]:
    """Describe an operation as vLLM does. Its `epoch` identifies an operation, not a group."""
    phase = _scaling_phase(report)
    return {
        "phase": phase,
        "epoch": report.operation if report else None,
        "error": report.message if report and phase == "failed" else None,
        "requested_data_parallel_size": report.target if report else None,
    }


def _scaling_phase(report: p.OperationReport | None) -> str:
    """Return the value of vLLM's `ExternalElasticEPScalePhase`."""
    if report is None:
        return "idle"
    if report.state.ended:
        return "completed" if report.state is p.OperationState.DONE else "failed"
    return "committing" if report.phase in (*TRANSITION_PHASES, Phase.RESUMING) else "preparing"


def operation_json(report: p.OperationReport, active: int) -> dict[str, Any]:
    """Return the body of `GET /operations/{id}`. `active` is the current number of serving ranks."""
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
        "started": _format_timestamp(report.started),
        "ended": _format_timestamp(report.ended) if report.ended is not None else None,
        "seconds": round((report.ended if report.ended is not None else time.monotonic()) - report.started, 3),
    }


def _format_timestamp(monotonic: float) -> str:
    return datetime.fromtimestamp(monotonic + time.time() - time.monotonic(), UTC).isoformat(timespec="milliseconds")
