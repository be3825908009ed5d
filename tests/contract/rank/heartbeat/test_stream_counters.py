"""Collective counters in stream order, and the fallback without a GPU."""

from pathlib import Path

import pytest
import torch
from structlog.testing import capture_logs

from elastic_daemon.rank.heartbeat.device_times import TIMING_INTERVAL_STEPS, DeviceTimer, StepTimes
from elastic_daemon.rank.heartbeat.reporter import StepTracker, open_heartbeat_page
from elastic_daemon.rank.heartbeat.stream_counters import CollectiveCounter, StreamCounters
from tests.support.heartbeat_pages import PageDirectory
from watchdog.heartbeat.layout import COMPLETED, ENTERED, Collective, Granularity, Phase

pytestmark = pytest.mark.contract


@pytest.mark.skipif(torch.cuda.is_available(), reason="this machine has a GPU, which maps the page")
def test_whole_steps_are_counted_without_a_gpu(tmp_path: Path) -> None:
    with capture_logs() as logs:
        counters = StreamCounters(torch.device("cuda", 0))
        page = open_heartbeat_page(str(tmp_path), 0, 1, counters.map_page)
    assert page.granularity is Granularity.STEP
    assert counters.make_counter() is None
    assert "heartbeat_per_step" in [entry["event"] for entry in logs]
    page.close()


def test_each_group_counts_each_kind_from_zero() -> None:
    written: list[tuple[int, int]] = []
    for _ in range(2):
        # No step has begun, so nothing is timed and no event is created.
        counter = CollectiveCounter(lambda word, value: written.append((word, value)), DeviceTimer(pytest.fail))
        counter.enter(Collective.DISPATCH)
        counter.complete(Collective.DISPATCH)
        counter.enter(Collective.COMBINE)
        counter.complete(Collective.COMBINE)
        counter.enter(Collective.DISPATCH)
    dispatch, combine = Collective.DISPATCH, Collective.COMBINE
    assert written == 2 * [
        (ENTERED + dispatch, 1),
        (COMPLETED + dispatch, 1),
        (ENTERED + combine, 1),
        (COMPLETED + combine, 1),
        (ENTERED + dispatch, 2),
    ]


def test_sync_is_the_blocking_collective_while_the_device_is_in_another(tmp_path: Path) -> None:
    page = open_heartbeat_page(str(tmp_path), 0, 1)
    steps = StepTracker(page)
    steps.begin_epoch(1)
    steps.begin_step(Phase.DECODE)
    page.enter(Collective.DISPATCH)  # as the device would
    page.enter(Collective.SYNC)
    pages = PageDirectory(tmp_path)
    (both,), _ = pages.read()
    page.complete(Collective.SYNC)
    (device,), _ = pages.read()
    assert (both.blocking_collective, both.collective) == (Collective.SYNC, Collective.DISPATCH)
    assert device.blocking_collective is Collective.DISPATCH
    pages.close()
    page.close()


class FakeTimer:
    """Returns fixed times in every TIMING_INTERVAL_STEPS-th step."""

    outputs = 0
    prefill_steps: tuple[int, ...] = ()

    def begin_step(self, number: int, is_prefill: bool) -> StepTimes | None:
        self.prefill_steps += (number,) * is_prefill
        return StepTimes(9, 8, 7, 2) if number == TIMING_INTERVAL_STEPS else None

    def on_step_output(self, is_latest: bool) -> None:
        assert is_latest
        self.outputs += 1


def test_device_times_are_written_to_the_page(tmp_path: Path) -> None:
    counters = StreamCounters(torch.device("cuda", 0))
    counters.timer = timer = FakeTimer()
    page = open_heartbeat_page(str(tmp_path), 0, 1, lambda page: Granularity.DEVICE)
    steps = StepTracker(page, counters)
    steps.begin_epoch(1)
    for number in range(1, TIMING_INTERVAL_STEPS + 1):
        steps.begin_step(Phase.PREFILL if number == 3 else Phase.DECODE)
        steps.end_step()
    pages = PageDirectory(tmp_path)
    (read,), _ = pages.read()
    assert (read.worked_ns, read.waited_ns, read.starved_ns, read.timed) == (9, 8, 7, 2)
    assert (timer.outputs, timer.prefill_steps) == (TIMING_INTERVAL_STEPS, (3,))
    pages.close()
    page.close()
