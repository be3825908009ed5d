"""Operators' orders: handed to the controller, awaited, and remembered.

The controller answers every order at once with a first report, be it a refusal, and reports each change after that.
"""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import Callable

from elastic_daemon.api.routes.request_bodies import MAX_TIMEOUT_S
from elastic_daemon.controller import protocol as p
from elastic_daemon.errors import OperationUnavailable

MAX_REPORTS = 256
"""Reports that are remembered."""

FIRST_REPORT_TIMEOUT_S = 5.0
"""How long the first report may take. It comes while the controller is told, unless there is none."""

ROLLBACK_GRACE_S = 30.0
"""Beyond an order's own deadline: what was begun has to be undone first."""

HTTP_STATUS = {
    p.OperationState.RUNNING: 200,
    p.OperationState.DONE: 200,
    p.OperationState.INVALID: 400,
    p.OperationState.TIMED_OUT: 408,
    p.OperationState.BUSY: 409,
    p.OperationState.ROLLED_BACK: 500,
}

OperationRequest = p.ScaleCommand | p.RankCommand


def new_operation_id() -> str:
    """Of an operation: short, unique, and no path of its own."""
    return f"op-{secrets.token_hex(4)}"


class OperationTracker:
    """`tell` hands an event to the controller, which calls `changed` back, at the latest when the loop next turns."""

    def __init__(self, dispatch: Callable[[p.Event], None]) -> None:
        self._dispatch = dispatch
        self._reports: dict[str, p.OperationReport] = {}
        self._updated = asyncio.Event()
        self._close_reason: str | None = None

    async def submit(self, request: OperationRequest, wait: bool) -> p.OperationReport:
        """Give an order. Returns its first report, or with `wait` the one that it ends with.

        With `wait` that may still be a running one, `ROLLBACK_GRACE_S` after the order's deadline.

        Raises:
            OrderUnanswered: the daemon stops, or does not take orders.
        """
        if self._close_reason is not None:
            raise OperationUnavailable(self._close_reason)
        self._dispatch(request)
        first = await self._wait_for_report(request.operation, FIRST_REPORT_TIMEOUT_S, lambda report: True)
        if first is None:
            raise OperationUnavailable(f"the controller has not taken the order within {FIRST_REPORT_TIMEOUT_S:g} s")
        if not wait or first.state.ended:
            return first
        timeout_s = MAX_TIMEOUT_S if isinstance(request, p.ScaleCommand) and request.patient else request.timeout_s
        ended = await self._wait_for_report(
            request.operation, timeout_s + ROLLBACK_GRACE_S, lambda report: report.state.ended
        )
        return ended or self._reports[request.operation]

    def update(self, report: p.OperationReport) -> None:
        self._reports[report.operation] = report
        self._evict_old_reports()
        self._notify_waiters()

    def get(self, operation: str) -> p.OperationReport | None:
        return self._reports.get(operation)

    def all(self) -> tuple[p.OperationReport, ...]:
        """The latest ones, oldest first."""
        return tuple(self._reports.values())

    @property
    def is_busy(self) -> bool:
        return any(not report.state.ended for report in self._reports.values())

    def close(self, reason: str) -> None:
        """Take no more orders, and let nobody wait any longer."""
        self._close_reason = reason
        self._notify_waiters()

    def _notify_waiters(self) -> None:
        self._updated.set()
        self._updated = asyncio.Event()

    def _evict_old_reports(self) -> None:
        """The oldest go first, but none that runs."""
        ended = [operation for operation, report in self._reports.items() if report.state.ended]
        for operation in ended[: max(0, len(self._reports) - MAX_REPORTS)]:
            del self._reports[operation]

    async def _wait_for_report(
        self, operation: str, timeout_s: float, predicate: Callable[[p.OperationReport], bool]
    ) -> p.OperationReport | None:
        """The first report that is `enough`; None: not within `timeout_s`. Raises OrderUnanswered once closed."""
        try:
            async with asyncio.timeout(timeout_s):
                while True:
                    news = self._updated
                    report = self._reports.get(operation)
                    if report is not None and predicate(report):
                        return report
                    if self._close_reason is not None:
                        raise OperationUnavailable(f"{self._close_reason}; operation {operation} was under way")
                    await news.wait()
        except TimeoutError:
            return None
