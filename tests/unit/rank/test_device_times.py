"""What is made of CUDA events around collectives, on a stream that is simulated."""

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
    """A host that launches and a device that follows. `now`: of the host; `free`: when all launched work is done."""

    now: int = 0
    free: int = 0
    made: int = 0
    records: int = 0

    def launch(self, host_ns: int, device_ns: int) -> None:
        self.now += host_ns
        self.free = max(self.free, self.now) + device_ns

    def make(self) -> RecordedEvent:
        self.made += 1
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
        assert self.query() and end.query(), "CUDA refuses that"
        return (end.at - self.at) / 1e6


@dataclass
class Rank:
    """`host`: ns to launch a part of a layer. Others, on the device; `sampling`: at the end of a step."""

    host: int = 0
    experts: int = 100 * US
    attention: int = 50 * US
    collective: int = 20 * US
    sampling: int = 200 * US
    stream: Stream = field(default_factory=Stream)
    number: int = 0
    told: list[StepTimes] = field(default_factory=list)
    freeing: bool = False  # memory of an older group

    def __post_init__(self) -> None:
        self.times = DeviceTimer(self.stream.make, lambda: self.stream.now, lambda: self.freeing)

    def step(self, lost_turn: int = 0, waits: bool = True, prompt: bool = False) -> None:
        """`lost_turn`: so long another process has the device at first. `waits`: the host does, for the output."""
        self.number += 1
        if (times := self.times.begin_step(self.number, prompt)) is not None:
            self.told.append(times)
        self.stream.launch(0, lost_turn)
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
        self.times.on_step_output(is_latest=True)

    def _collective(self, kind: Collective) -> None:
        self.times.enter(kind)
        self.stream.launch(0, self.collective)
        self.times.complete(kind)

    def steps(self, count: int) -> None:
        for _ in range(count):
            self.step()


def timed(rank: Rank) -> StepTimes:
    """Of the first step that is."""
    rank.steps(TIMING_INTERVAL_STEPS + 2)
    (times,) = rank.told
    return times


def test_experts_are_work_and_collectives_are_waiting() -> None:
    assert timed(Rank()) == StepTimes(LAYERS * 100 * US, 2 * LAYERS * 20 * US, 0, LAYERS)


@given(st.integers(0, 50 * MS))
def test_attention_of_its_own_prompts_makes_no_rank_slow(attention: int) -> None:
    assert timed(Rank(attention=attention)).compute_ns <= LAYERS * 100 * US + max(
        0, attention - STEP_GAP_BASELINE_NS + 200 * US
    )


@pytest.mark.parametrize(
    ("prompt_in", "counts"),
    [(TIMING_INTERVAL_STEPS - 1, True), (TIMING_INTERVAL_STEPS, False), (TIMING_INTERVAL_STEPS + 1, False)],
)
def test_the_time_between_two_steps_is_no_work_if_either_has_a_prompt(prompt_in, counts):
    """It holds the attention of all layers before the first experts, and the logits of a prompt that is scored."""
    rank = Rank(attention=80 * MS)
    for number in range(1, TIMING_INTERVAL_STEPS + 3):
        rank.step(prompt=number == prompt_in)
    assert (rank.told[0].compute_ns > LAYERS * 100 * US) is counts


@given(host=st.integers(0, MS), experts=st.integers(0, MS))
def test_a_device_never_seems_slower_than_it_is(host: int, experts: int) -> None:
    times = timed(Rank(host=host, experts=experts))
    assert times.compute_ns >= times.starved_ns
    assert times.compute_ns - times.starved_ns <= LAYERS * experts
    assert times.compute_ns <= LAYERS * (host + experts)


def test_a_device_behind_its_host_does_not_starve() -> None:
    """The host has launched all long before, since the others of the group are waited for."""
    assert timed(Rank(host=10 * US, collective=5 * MS)).starved_ns == 0


def test_a_turn_that_is_lost_when_a_step_begins_is_work() -> None:
    rank = Rank()
    rank.steps(TIMING_INTERVAL_STEPS)
    rank.step(lost_turn=6 * MS)
    rank.step()
    # What else is in there: sampling before and attention behind.
    assert rank.told[0].compute_ns == LAYERS * 100 * US + 6 * MS + 250 * US - STEP_GAP_BASELINE_NS


def test_a_turn_that_is_lost_once_the_host_is_ahead_is_work() -> None:
    rank = Rank(host=10 * US)
    rank.steps(TIMING_INTERVAL_STEPS - 1)
    rank.step(waits=False)
    rank.step(lost_turn=6 * MS, waits=False)
    rank.on_step_output()
    rank.step()
    assert rank.told[0].compute_ns >= LAYERS * 100 * US + 6 * MS - STEP_GAP_BASELINE_NS


def test_a_host_that_comes_late_takes_no_turn_from_its_device() -> None:
    """It has launched a step behind another one, is busy otherwise, and then asks for the output of the first."""
    rank = Rank(host=10 * US)
    rank.steps(TIMING_INTERVAL_STEPS - 1)
    rank.step(waits=False)
    rank.stream.now += 20 * MS
    rank.times.on_step_output(is_latest=False)
    rank.steps(2)
    assert rank.told[0].compute_ns == LAYERS * 100 * US


def test_a_host_that_was_waiting_for_a_step_before_is_behind_from_then_on() -> None:
    rank = Rank(host=10 * US)
    rank.steps(TIMING_INTERVAL_STEPS - 1)
    rank.step(lost_turn=9 * MS, waits=False)
    rank.stream.now += 9 * MS  # until the output of the step before came, late as well
    rank.times.on_step_output(is_latest=False)
    rank.stream.now += 2 * MS
    rank.step(lost_turn=6 * MS)
    rank.step()
    # Less by what was left of the step before when that output came: the host went on meanwhile.
    assert LAYERS * 100 * US + 5 * MS - STEP_GAP_BASELINE_NS <= rank.told[0].compute_ns <= LAYERS * 100 * US + 6 * MS


def test_a_pause_between_two_steps_is_none() -> None:
    rank = Rank()
    rank.steps(TIMING_INTERVAL_STEPS)
    rank.stream.now += MAX_STEP_GAP_NS + MS
    rank.step(lost_turn=6 * MS)
    rank.step()
    assert rank.told[0].compute_ns == LAYERS * 100 * US


def test_an_exchange_of_experts_behind_a_step_is_none() -> None:
    rank = Rank()
    rank.steps(TIMING_INTERVAL_STEPS)
    rank.times.begin_step(TIMING_INTERVAL_STEPS + 1)
    rank.stream.launch(0, 9 * MS)
    rank._collective(Collective.COMBINE)
    rank.on_step_output()
    assert rank.times.begin_step(TIMING_INTERVAL_STEPS + 2) == StepTimes(
        LAYERS * 100 * US, 2 * LAYERS * 20 * US, 0, LAYERS
    )


def test_one_step_in_a_few_is_timed_with_the_same_events() -> None:
    rank = Rank()
    rank.steps(5 * TIMING_INTERVAL_STEPS)
    each = 4 * LAYERS + 1
    assert (rank.stream.made, rank.stream.records) == (each, 5 * each - 1)
    assert len(rank.told) == 4


def test_nothing_is_read_before_the_device_has_come_to_it() -> None:
    rank = Rank(collective=MS)
    rank.steps(TIMING_INTERVAL_STEPS)
    for _ in range(3 * TIMING_INTERVAL_STEPS):
        rank.step(waits=False)  # its host is ahead by more and more, and never waits
    assert rank.told == []
    rank.on_step_output()
    rank.step()
    assert len(rank.told) == 1


def test_nothing_is_timed_while_memory_of_an_older_group_is_freed() -> None:
    """A query may not return before the kernels of this one have ended, and a fence could not be heard meanwhile."""
    rank = Rank(freeing=True)
    rank.steps(2 * TIMING_INTERVAL_STEPS)
    assert rank.stream.made == 0
    rank.freeing = False
    rank.steps(TIMING_INTERVAL_STEPS + 2)
    assert len(rank.told) == 1


def test_steps_without_collectives_are_none() -> None:
    """Of a group of one."""
    rank = Rank()
    assert all(rank.times.begin_step(number) is None for number in range(1, 100))
    assert rank.stream.made == 0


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
def test_who_is_named(ranks: list[Rank], slow: set[int]) -> None:
    stragglers = StragglerDetector(StragglerPolicy())
    sums = [StepTimes(0, 0, 0, 0)] * len(ranks)
    named: Mapping[int, float] = {}
    for _ in range(30):
        for number, rank in enumerate(ranks):
            rank.steps(5 * TIMING_INTERVAL_STEPS)
            sums[number] = StepTimes(*map(sum, zip(sums[number], *rank.told, strict=True)))
            rank.told = []
        named = stragglers.observe([page(number, times) for number, times in enumerate(sums)], 1, 0.5)
    assert set(named) == slow


def page(rank: int, times: StepTimes) -> PageSnapshot:
    return PageSnapshot(
        rank,
        10 + rank,
        100 + rank,
        epoch=1,
        phase=Phase.DECODE,
        granularity=Granularity.DEVICE,
        worked_ns=times.compute_ns,
        waited_ns=times.wait_ns,
        starved_ns=times.starved_ns,
        timed=times.num_layers,
    )
