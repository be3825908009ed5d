"""Step times from CUDA events around collectives, on a simulated stream."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field

import pytest
from hypothesis import given
from hypothesis import strategies as st

from elastic_daemon.rank.heartbeat.device_times import (
    MAX_STEP_GAP_NS,
    STEP_GAP_BASELINE_NS,
    TIMING_INTERVAL_STEPS,
    DeviceTimer,
    StepTimes,
)
from watchdog.heartbeat.layout import Collective, Granularity, PageSnapshot, Phase
from watchdog.heartbeat.straggler import StragglerDetector, StragglerPolicy

US, MS = 1_000, 1_000_000
LAYERS = 3


@dataclass
class Stream:
    """A host that launches work for a device. `now` is the host's time, and `free` is when the device will be idle."""

    now: int = 0
    free: int = 0
    created: int = 0
    records: int = 0

    def launch(self, host_ns: int, device_ns: int) -> None:
        self.now += host_ns
        self.free = max(self.free, self.now) + device_ns

    def create_event(self) -> RecordedEvent:
        self.created += 1
        return RecordedEvent(self)


@dataclass
class RecordedEvent:
    stream: Stream
    at: int = 0

    def record(self) -> None:
        self.stream.records += 1
        self.at = self.stream.free = max(self.stream.free, self.stream.now)

    def query(self) -> bool:
        return self.at <= self.stream.now

    def elapsed_time(self, end: RecordedEvent) -> float:
        assert self.query() and end.query(), "CUDA refuses to time pending events"
        return (end.at - self.at) / 1e6


@dataclass
class Rank:
    """Durations in ns: `host` is the time to launch a part of a layer, and the others are on the device."""

    host: int = 0
    experts: int = 100 * US
    attention: int = 50 * US
    collective: int = 20 * US
    sampling: int = 200 * US
    stream: Stream = field(default_factory=Stream)
    number: int = 0
    reports: list[StepTimes] = field(default_factory=list)
    freeing: bool = False  # an old group's memory is being freed

    def __post_init__(self) -> None:
        self.timer = DeviceTimer(self.stream.create_event, lambda: self.stream.now, lambda: self.freeing)

    def step(self, lost_slice: int = 0, waits: bool = True, prompt: bool = False) -> None:
        """Run a step. Another process has the device for `lost_slice` first. With `waits`, the host awaits it."""
        self.number += 1
        if (timer := self.timer.begin_step(self.number, prompt)) is not None:
            self.reports.append(timer)
        self.stream.launch(0, lost_slice)
        for _ in range(LAYERS):
            self.stream.launch(self.host, self.attention)
            self._collective(Collective.DISPATCH)
            self.stream.launch(self.host, self.experts)
            self._collective(Collective.COMBINE)
        self.stream.launch(0, self.sampling)
        if waits:
            self.on_step_output()

    def on_step_output(self) -> None:
        self.stream.now = max(self.stream.now, self.stream.free)
        self.timer.on_step_output(is_latest=True)

    def _collective(self, kind: Collective) -> None:
        self.timer.enter(kind)
        self.stream.launch(0, self.collective)
        self.timer.complete(kind)

    def steps(self, count: int) -> None:
        for _ in range(count):
            self.step()


def timed(rank: Rank) -> StepTimes:
    """Return the times of the first timed step."""
    rank.steps(TIMING_INTERVAL_STEPS + 2)
    (timer,) = rank.reports
    return timer


def test_experts_count_as_compute_and_collectives_as_wait() -> None:
    assert timed(Rank()) == StepTimes(LAYERS * 100 * US, 2 * LAYERS * 20 * US, 0, LAYERS)


@given(st.integers(0, 50 * MS))
def test_attention_does_not_count_as_compute(attention: int) -> None:
    assert timed(Rank(attention=attention)).compute_ns <= LAYERS * 100 * US + max(
        0, attention - STEP_GAP_BASELINE_NS + 200 * US
    )


@pytest.mark.parametrize(
    ("prompt_in", "counts"),
    [(TIMING_INTERVAL_STEPS - 1, True), (TIMING_INTERVAL_STEPS, False), (TIMING_INTERVAL_STEPS + 1, False)],
)
def test_step_gap_is_ignored_next_to_a_prefill(prompt_in, counts):
    """The gap includes the attention before the first experts, and the logits for prompt logprobs."""
    rank = Rank(attention=80 * MS)
    for number in range(1, TIMING_INTERVAL_STEPS + 3):
        rank.step(prompt=number == prompt_in)
    assert (rank.reports[0].compute_ns > LAYERS * 100 * US) is counts


@given(host=st.integers(0, MS), experts=st.integers(0, MS))
def test_device_never_appears_slower_than_it_is(host: int, experts: int) -> None:
    timer = timed(Rank(host=host, experts=experts))
    assert timer.compute_ns >= timer.starved_ns
    assert timer.compute_ns - timer.starved_ns <= LAYERS * experts
    assert timer.compute_ns <= LAYERS * (host + experts)


def test_device_behind_its_host_is_not_starved() -> None:
    """The host launches everything early, because the device waits for its peers."""
    assert timed(Rank(host=10 * US, collective=5 * MS)).starved_ns == 0


def test_lost_time_slice_counts_as_compute() -> None:
    rank = Rank()
    rank.steps(TIMING_INTERVAL_STEPS)
    rank.step(lost_slice=6 * MS)
    rank.step()
    # The gap also includes the previous sampling and the next attention.
    assert rank.reports[0].compute_ns == LAYERS * 100 * US + 6 * MS + 250 * US - STEP_GAP_BASELINE_NS


def test_lost_time_slice_counts_while_the_host_is_ahead() -> None:
    rank = Rank(host=10 * US)
    rank.steps(TIMING_INTERVAL_STEPS - 1)
    rank.step(waits=False)
    rank.step(lost_slice=6 * MS, waits=False)
    rank.on_step_output()
    rank.step()
    assert rank.reports[0].compute_ns >= LAYERS * 100 * US + 6 * MS - STEP_GAP_BASELINE_NS


def test_late_host_does_not_count_as_a_lost_time_slice() -> None:
    """The host has two steps in flight, does other work, and only then asks for the first output."""
    rank = Rank(host=10 * US)
    rank.steps(TIMING_INTERVAL_STEPS - 1)
    rank.step(waits=False)
    rank.stream.now += 20 * MS
    rank.timer.on_step_output(is_latest=False)
    rank.steps(2)
    assert rank.reports[0].compute_ns == LAYERS * 100 * US


def test_host_time_counts_from_the_output_that_it_waited_for() -> None:
    rank = Rank(host=10 * US)
    rank.steps(TIMING_INTERVAL_STEPS - 1)
    rank.step(lost_slice=9 * MS, waits=False)
    rank.stream.now += 9 * MS  # until the previous step's output arrives, which is late too
    rank.timer.on_step_output(is_latest=False)
    rank.stream.now += 2 * MS
    rank.step(lost_slice=6 * MS)
    rank.step()
    # The rest of the previous step is deducted, because the host continued during it.
    assert LAYERS * 100 * US + 5 * MS - STEP_GAP_BASELINE_NS <= rank.reports[0].compute_ns <= LAYERS * 100 * US + 6 * MS


def test_long_pause_between_steps_is_ignored() -> None:
    rank = Rank()
    rank.steps(TIMING_INTERVAL_STEPS)
    rank.stream.now += MAX_STEP_GAP_NS + MS
    rank.step(lost_slice=6 * MS)
    rank.step()
    assert rank.reports[0].compute_ns == LAYERS * 100 * US


def test_expert_transfer_after_a_step_is_ignored() -> None:
    rank = Rank()
    rank.steps(TIMING_INTERVAL_STEPS)
    rank.timer.begin_step(TIMING_INTERVAL_STEPS + 1)
    rank.stream.launch(0, 9 * MS)
    rank._collective(Collective.COMBINE)
    rank.on_step_output()
    assert rank.timer.begin_step(TIMING_INTERVAL_STEPS + 2) == StepTimes(
        LAYERS * 100 * US, 2 * LAYERS * 20 * US, 0, LAYERS
    )


def test_steps_are_sampled_and_events_reused() -> None:
    rank = Rank()
    rank.steps(5 * TIMING_INTERVAL_STEPS)
    per_step = 4 * LAYERS + 1
    assert (rank.stream.created, rank.stream.records) == (per_step, 5 * per_step - 1)
    assert len(rank.reports) == 4


def test_events_are_not_read_before_they_complete() -> None:
    rank = Rank(collective=MS)
    rank.steps(TIMING_INTERVAL_STEPS)
    for _ in range(3 * TIMING_INTERVAL_STEPS):
        rank.step(waits=False)  # the host gets further and further ahead
    assert rank.reports == []
    rank.on_step_output()
    rank.step()
    assert len(rank.reports) == 1


def test_nothing_is_timed_while_an_old_group_is_freed() -> None:
    """A query could block until this group's kernels finish, and no fence could be received meanwhile."""
    rank = Rank(freeing=True)
    rank.steps(2 * TIMING_INTERVAL_STEPS)
    assert rank.stream.created == 0
    rank.freeing = False
    rank.steps(TIMING_INTERVAL_STEPS + 2)
    assert len(rank.reports) == 1


def test_steps_without_collectives_are_not_timed() -> None:
    rank = Rank()
    assert all(rank.timer.begin_step(number) is None for number in range(1, 100))
    assert rank.stream.created == 0


@pytest.mark.parametrize(
    ("ranks", "slow"),
    [
        ([Rank(), Rank(), Rank(), Rank()], set()),
        ([Rank(attention=800 * US), Rank(), Rank(), Rank()], set()),  # prefills all the time
        ([Rank(host=200 * US), Rank(), Rank(), Rank()], set()),  # its host is the slowest
        ([Rank(), Rank(host=200 * US), Rank(host=200 * US), Rank(host=200 * US)], set()),
        ([Rank(experts=400 * US), Rank(), Rank(), Rank()], {0}),
        ([Rank(experts=400 * US), Rank(host=200 * US), Rank(), Rank()], {0}),
    ],
    ids=["alike", "prefill", "slow-host", "fast-host", "slow", "slow-and-slow-host"],
)
def test_straggler_detection_from_device_times(ranks: list[Rank], slow: set[int]) -> None:
    stragglers = StragglerDetector(StragglerPolicy())
    sums = [StepTimes(0, 0, 0, 0)] * len(ranks)
    reported: Mapping[int, float] = {}
    for _ in range(30):
        for number, rank in enumerate(ranks):
            rank.steps(5 * TIMING_INTERVAL_STEPS)
            sums[number] = StepTimes(*map(sum, zip(sums[number], *rank.reports, strict=True)))
            rank.reports = []
        reported = stragglers.observe([page(number, timer) for number, timer in enumerate(sums)], 1, 0.5)
    assert set(reported) == slow


def page(rank: int, timer: StepTimes) -> PageSnapshot:
    return PageSnapshot(
        rank,
        10 + rank,
        100 + rank,
        epoch=1,
        phase=Phase.DECODE,
        granularity=Granularity.DEVICE,
        worked_ns=timer.compute_ns,
        waited_ns=timer.wait_ns,
        starved_ns=timer.starved_ns,
        timed=timer.num_layers,
    )
