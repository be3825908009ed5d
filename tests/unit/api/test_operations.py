"""OperationTracker: submitting operations, waiting with a timeout, and keeping reports."""

import asyncio
import dataclasses
from collections.abc import Callable

import pytest

from elastic_daemon.api import operation_tracker
from elastic_daemon.api.operation_tracker import MAX_REPORTS, OperationTracker, new_operation_id
from elastic_daemon.api.routes.operator import FAILURES
from elastic_daemon.controller import protocol as p
from elastic_daemon.controller.protocol import OperationKind, OperationReport, OperationState
from elastic_daemon.errors import OperationUnavailable

RUNNING = OperationReport("op-1", OperationKind.SCALE, OperationState.RUNNING, "moving requests", "", 3, 4, (3,), 1.0)
DONE = dataclasses.replace(RUNNING, state=OperationState.DONE, message="serving with 3 ranks", ended=2.0)
SCALE = p.ScaleCommand("op-1", 3, None, 10.0)


class FakeController:
    """Answers each event with the given reports."""

    def __init__(self, *reports: OperationReport) -> None:
        self.events: list[p.Event] = []
        self.tracker = OperationTracker(self._dispatch)
        self._reports = reports

    def _dispatch(self, event: p.Event) -> None:
        self.events.append(event)
        for report in self._reports:
            self.tracker.update(report)


async def wait_until(condition: Callable[[], bool]) -> None:
    async with asyncio.timeout(5):
        while not condition():
            await asyncio.sleep(0)


async def test_submit_dispatches_and_waits_for_the_end() -> None:
    controller = FakeController(RUNNING)
    waiting = asyncio.create_task(controller.tracker.submit(SCALE, wait=True))
    await wait_until(lambda: controller.tracker.is_busy)
    assert controller.events == [SCALE]
    assert not waiting.done()
    controller.tracker.update(dataclasses.replace(RUNNING, phase="regrouping"))
    await asyncio.sleep(0)
    assert not waiting.done()
    controller.tracker.update(DONE)
    assert await waiting is DONE
    assert not controller.tracker.is_busy


async def test_submit_without_wait_returns_the_first_report() -> None:
    assert await FakeController(RUNNING).tracker.submit(SCALE, wait=False) is RUNNING


@pytest.mark.parametrize("state", [state for state in OperationState if state.ended])
@pytest.mark.parametrize("wait", [False, True])
async def test_final_first_report_is_returned_at_once(state: OperationState, wait: bool) -> None:
    ended = dataclasses.replace(DONE, state=state)
    assert await FakeController(ended).tracker.submit(SCALE, wait) is ended


async def test_late_first_report_is_awaited() -> None:
    controller = FakeController()
    waiting = asyncio.create_task(controller.tracker.submit(SCALE, wait=False))
    await wait_until(lambda: bool(controller.events))
    controller.tracker.update(RUNNING)
    assert await waiting is RUNNING


async def test_unresponsive_controller_times_out(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(operation_tracker, "FIRST_REPORT_TIMEOUT_S", 0.02)
    with pytest.raises(OperationUnavailable, match=r"\b0\.02 s"):
        await FakeController().tracker.submit(SCALE, wait=True)


async def test_wait_for_the_end_is_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(operation_tracker, "ROLLBACK_GRACE_S", 0.01)
    report = await FakeController(RUNNING).tracker.submit(dataclasses.replace(SCALE, timeout_s=0.02), wait=True)
    assert report is RUNNING


async def test_close_fails_waiters_and_new_requests() -> None:
    controller = FakeController(RUNNING)
    waiting = [asyncio.create_task(controller.tracker.submit(SCALE, wait=True)) for _ in range(2)]
    await wait_until(lambda: len(controller.events) == 2)
    controller.tracker.close("test reason")
    for task in waiting:
        with pytest.raises(OperationUnavailable, match=r"test reason.*op-1"):
            await task
    with pytest.raises(OperationUnavailable, match="test reason"):
        await controller.tracker.submit(SCALE, wait=False)
    assert len(controller.events) == 2


async def test_report_received_before_close_is_returned() -> None:
    controller = FakeController(RUNNING)
    waiting = asyncio.create_task(controller.tracker.submit(SCALE, wait=True))
    await wait_until(lambda: controller.tracker.is_busy)
    controller.tracker.update(DONE)
    controller.tracker.close("test reason")
    assert await waiting is DONE


async def test_old_reports_are_evicted_but_running_ones_kept() -> None:
    tracker = OperationTracker(lambda event: None)
    tracker.update(dataclasses.replace(RUNNING, operation="runs"))
    for number in range(MAX_REPORTS + 10):
        tracker.update(dataclasses.replace(DONE, operation=f"op-{number}"))
    kept = [report.operation for report in tracker.all()]
    assert kept == ["runs", *(f"op-{number}" for number in range(11, MAX_REPORTS + 10))]
    assert tracker.get("op-10") is None
    assert tracker.get("runs") is not None and tracker.is_busy


def test_every_state_has_an_http_status() -> None:
    assert set(OperationState) - FAILURES.keys() == {OperationState.RUNNING, OperationState.DONE}
    assert {state: status for state, (status, _) in FAILURES.items()} == {
        OperationState.INVALID: 400,
        OperationState.TIMED_OUT: 408,
        OperationState.BUSY: 409,
        OperationState.ROLLED_BACK: 500,
    }


def test_ids_are_short_unique_and_url_safe() -> None:
    ids = {new_operation_id() for _ in range(1000)}
    assert len(ids) == 1000
    assert all(len(id_) < 16 and id_.replace("-", "").isalnum() for id_ in ids)
