"""Submits operations to the controller, waits for them and keeps their reports.

The controller answers each request at once with a first report, which may be a rejection, and then reports each change.
"""

import asyncio
import secrets
from collections.abc import Callable

from elastic_daemon.api.routes.request_bodies import MAX_TIMEOUT_S
from elastic_daemon.controller import protocol as p
from elastic_daemon.errors import OperationUnavailable

MAX_REPORTS = 256
FIRST_REPORT_TIMEOUT_S = 5.0
"""The first report arrives during dispatch, unless there is no controller yet."""
ROLLBACK_GRACE_S = 30.0
"""Added to an operation's timeout, because a timed-out operation must first be rolled back."""

OperationRequest = p.ScaleCommand | p.RankCommand


def new_operation_id() -> str:
    return f"op-{secrets.token_hex(4)}"


class OperationTracker:
    """Sends requests through `dispatch`, and receives the controller's reports through `update`."""

    def __init__(self, dispatch: Callable[[p.Event], None]) -> None:
        self._dispatch = dispatch
        self._reports: dict[str, p.OperationReport] = {}
        self._last_accepted: p.OperationReport | None = None
        self._updated = asyncio.Event()
        self._close_reason: str | None = None

    async def submit(self, request: OperationRequest, wait: bool) -> p.OperationReport:
        """Start an operation and return its first report, or with `wait` its final one.

        If it has not ended `ROLLBACK_GRACE_S` after its timeout, the result is a running report. Raise
        OperationUnavailable if the daemon is stopping or the controller does not respond.
        """
        if self._close_reason is not None:
            raise OperationUnavailable(self._close_reason)
        self._dispatch(request)
        first = await self._wait_for_report(request.operation, FIRST_REPORT_TIMEOUT_S, lambda report: True)
        if first is None:
            raise OperationUnavailable(f"the controller did not respond within {FIRST_REPORT_TIMEOUT_S:g} s")
        if not wait or first.state.ended:
            return first
        timeout_s = MAX_TIMEOUT_S if isinstance(request, p.ScaleCommand) and request.patient else request.timeout_s
        ended = await self._wait_for_report(
            request.operation, timeout_s + ROLLBACK_GRACE_S, lambda report: report.state.ended
        )
        return ended or self._reports[request.operation]

    def update(self, report: p.OperationReport) -> None:
        if report.operation in self._reports or report.state in (p.OperationState.RUNNING, p.OperationState.DONE):
            self._last_accepted = report
        self._reports[report.operation] = report
        ended = [operation for operation, stored in self._reports.items() if stored.state.ended]
        for operation in ended[: max(0, len(self._reports) - MAX_REPORTS)]:  # never evict a running operation
            del self._reports[operation]
        self._notify_waiters()

    def get(self, operation: str) -> p.OperationReport | None:
        return self._reports.get(operation)

    def all(self) -> tuple[p.OperationReport, ...]:
        """Return the retained reports, oldest first."""
        return tuple(self._reports.values())

    @property
    def is_busy(self) -> bool:
        return any(not report.state.ended for report in self._reports.values())

    @property
    def current(self) -> p.OperationReport | None:
        """The running operation, or else the one that ended last. Those that were rejected at once do not count."""
        return next((report for report in self._reports.values() if not report.state.ended), self._last_accepted)

    def close(self, reason: str) -> None:
        """Reject new operations, and fail all pending waits."""
        self._close_reason = reason
        self._notify_waiters()

    def _notify_waiters(self) -> None:
        self._updated.set()
        self._updated = asyncio.Event()

    async def _wait_for_report(
        self, operation: str, timeout_s: float, predicate: Callable[[p.OperationReport], bool]
    ) -> p.OperationReport | None:
        """Return the first report that satisfies `predicate`, or None on timeout. Raise OperationUnavailable."""
        try:
            async with asyncio.timeout(timeout_s):
                while True:
                    report = self._reports.get(operation)
                    if report is not None and predicate(report):
                        return report
                    if self._close_reason is not None:
                        raise OperationUnavailable(f"{self._close_reason}; operation {operation} was in progress")
                    await self._updated.wait()
        except TimeoutError:
            return None
