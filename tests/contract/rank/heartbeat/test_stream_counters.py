"""Counters of collectives in stream order: what is written, and what is done where no device can write."""

from __future__ import annotations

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
def test_without_a_gpu_whole_steps_are_counted(tmp_path: Path) -> None:
    with capture_logs() as said:
        counters = StreamCounters(torch.device("cuda", 0))
        page = open_heartbeat_page(str(tmp_path), 0, 1, counters.map_page)
    assert page.granularity is Granularity.STEP
    assert counters.make_counter() is None
    assert "heartbeat_per_step" in [one["event"] for one in said]
    page.close()


def test_each_group_counts_from_the_start_and_each_kind_for_itself() -> None:
    written: list[tuple[int, int]] = []
    for _ in range(2):
        # No step has begun: none is timed, and no event is made.
        count = CollectiveCounter(lambda word, value: written.append((word, value)), DeviceTimer(pytest.fail))
        count.enter(Collective.DISPATCH)
        count.complete(Collective.DISPATCH)
        count.enter(Collective.COMBINE)
        count.complete(Collective.COMBINE)
        count.enter(Collective.DISPATCH)
    dispatch, combine = Collective.DISPATCH, Collective.COMBINE
    assert written == 2 * [
        (ENTERED + dispatch, 1),
        (COMPLETED + dispatch, 1),
        (ENTERED + combine, 1),
        (COMPLETED + combine, 1),
        (ENTERED + dispatch, 2),
    ]


def test_a_host_that_syncs_looks_up_from_that_and_not_from_what_its_device_is_in(tmp_path: Path) -> None:
    page = open_heartbeat_page(str(tmp_path), 0, 1)
    steps = StepTracker(page)
    steps.begin_epoch(1)
    steps.begin_step(Phase.DECODE)
    page.enter(Collective.DISPATCH)  # as its device would
    page.enter(Collective.SYNC)
    pages = PageDirectory(tmp_path)
    (both,), _ = pages.read()
    page.complete(Collective.SYNC)
    (device,), _ = pages.read()
    assert (both.blocking_collective, both.collective) == (Collective.SYNC, Collective.DISPATCH)
    assert device.blocking_collective is Collective.DISPATCH
    pages.close()
    page.close()


class TimedSteps(StreamCounters):
    """Has always just learnt what a step took."""

    landings = 0
    prompts: tuple[int, ...] = ()

    def begin_step(self, number: int, is_prefill: bool) -> StepTimes | None:
        self.prompts += (number,) * is_prefill
        return StepTimes(9, 8, 7, 2) if number == TIMING_INTERVAL_STEPS else None

    def on_step_output(self, is_latest: bool) -> None:
        assert is_latest
        self.landings += 1


def test_times_of_steps_get_onto_the_page(tmp_path: Path) -> None:
    counters = TimedSteps(torch.device("cuda", 0))
    page = open_heartbeat_page(str(tmp_path), 0, 1, lambda page: Granularity.DEVICE)
    steps = StepTracker(page, counters)
    steps.begin_epoch(1)
    for number in range(1, TIMING_INTERVAL_STEPS + 1):
        steps.begin_step(Phase.PREFILL if number == 3 else Phase.DECODE)
        steps.end_step()
    pages = PageDirectory(tmp_path)
    (read,), _ = pages.read()
    assert (read.worked_ns, read.waited_ns, read.starved_ns, read.timed) == (9, 8, 7, 2)
    assert (counters.landings, counters.prompts) == (TIMING_INTERVAL_STEPS, (3,))
    pages.close()
    page.close()
