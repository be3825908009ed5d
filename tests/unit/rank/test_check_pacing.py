"""The pacing of integrity checks, in a simulated group whose ranks step in lockstep."""

import math
import random
from collections.abc import Callable
from dataclasses import dataclass, field
from itertools import pairwise

import pytest

from elastic_daemon.rank.integrity.pacing import MAX_SLICE_S, TARGET_PERIOD_S, TIME_BUDGET, Due, Pacer

DEADLINE_S = 10.0
MAX_COST = 0.0025
BYTES_PER_S = 1e10
SLICE_OVERHEAD_S = 5e-5
PIECE_BYTES = 1 << 20


@dataclass
class Rank:
    pacer: Pacer
    total_bytes: int
    audit_s: float
    speed: float
    position: int = 0
    reads: list[tuple[float, int]] = field(default_factory=list)  # the time, and the bytes read until then
    audits: list[float] = field(default_factory=list)

    def run(self, due: Due, now: float, slowdown: float) -> float:
        """Return the time that the work takes."""
        audit_s = read_s = 0.0
        if due.audit and self.pacer.take_audit(now):
            self.pacer.on_audit(audit_s := slowdown * self.audit_s / self.speed)
            self.audits.append(now)
        if due.weights and (planned := self.pacer.take_slice(now)):
            size = PIECE_BYTES * math.ceil(planned / PIECE_BYTES)
            read_s = slowdown * (SLICE_OVERHEAD_S + size / BYTES_PER_S) / self.speed
            self.pacer.on_slice(planned, size, read_s)
            self.position += size
            self.reads.append((now, self.position))
        return audit_s + read_s

    def find_longest_gap_s(self, since: float = 0.0) -> float:
        """Return the longest time for which some byte was not read."""
        longest, end = 0.0, 0
        for (_, before), (started, _) in pairwise(read for read in self.reads if read[0] >= since):
            while end < len(self.reads) and self.reads[end][1] <= before + self.total_bytes:
                end += 1
            if end < len(self.reads):
                longest = max(longest, self.reads[end][0] - started)
        assert longest > 0, "no pass has ended"
        return longest


class Group:
    """Ranks that started at different times and differ in speed. Their first estimates are off by up to 3 times."""

    def __init__(self, total_bytes: float, audit_s: float = 5e-4, size: int = 8, seed: int = 0) -> None:
        rng = self.rng = random.Random(seed)
        self.now, self.pauses, self.steps = 0.0, [], 0
        self.ranks = []
        for _ in range(size):
            error = 3 ** rng.uniform(-1, 1)
            pacer = Pacer(int(total_bytes), error / BYTES_PER_S, error * audit_s, -rng.uniform(0, 5))
            self.ranks.append(Rank(pacer, int(total_bytes), audit_s, rng.uniform(0.95, 1.05)))

    def serve(
        self, seconds: float, step_s: float = 0.05, sync_interval: int = 4, slowdown: Callable[[], float] = lambda: 1
    ) -> float:
        """Return the share of the time in which the group waited for checks."""
        end, self.pauses = self.now + seconds, []
        while self.now < end:
            self.now += step_s * self.rng.uniform(0.5, 1.5)
            self.steps += 1
            if self.steps % sync_interval:
                dues = [rank.pacer.get_overdue(self.now) for rank in self.ranks]
            else:
                flags = zip(*(rank.pacer.get_due(self.now) for rank in self.ranks), strict=True)
                dues = [Due(*map(any, flags))] * len(self.ranks)
            pause = max(rank.run(due, self.now, slowdown()) for rank, due in zip(self.ranks, dues, strict=True))
            self.pauses.append(pause)
            self.now += pause
        return sum(self.pauses) / seconds


@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize("total_bytes", [3e6, 4e7, 8e7])
def test_a_small_model_is_read_within_the_deadline_and_the_budget(total_bytes, seed):
    group = Group(total_bytes, seed=seed)
    group.serve(20)
    assert group.serve(100) <= MAX_COST
    for rank in group.ranks:
        assert rank.pacer.period_s == TARGET_PERIOD_S
        assert rank.find_longest_gap_s(since=20) < 0.75 * DEADLINE_S  # a GPU reports a slice later
        assert max(after - before for before, after in pairwise(rank.audits)) <= 2 * TARGET_PERIOD_S


@pytest.mark.parametrize("size", [1, 16])
@pytest.mark.parametrize(("total_bytes", "audit_s"), [(5e8, 5e-4), (1e9, 5e-3), (3e10, 2e-2)])
def test_a_large_model_lengthens_the_period_for_any_group_size(total_bytes, audit_s, size):
    group = Group(total_bytes, audit_s, size)
    group.serve(40)
    assert 0.8 * TIME_BUDGET <= group.serve(200) <= MAX_COST
    assert max(group.pauses) <= 1.1 * audit_s + 0.002
    for rank in group.ranks:
        assert rank.pacer.period_s == pytest.approx(total_bytes / BYTES_PER_S / TIME_BUDGET, rel=0.45)


def test_the_reported_period_is_the_actual_one():
    group = Group(5e8)
    group.serve(150)
    for rank in group.ranks:
        assert rank.find_longest_gap_s(since=20) == pytest.approx(rank.pacer.period_s, rel=0.1)


def test_an_expensive_audit_does_not_delay_the_checksums():
    group = Group(5e7, audit_s=0.03)
    group.serve(100, step_s=0.1)
    assert group.serve(400, step_s=0.1) <= MAX_COST
    for rank in group.ranks:
        assert rank.find_longest_gap_s(since=20) < DEADLINE_S
        assert rank.pacer.audit_period_s > 2 * TARGET_PERIOD_S


@pytest.mark.parametrize(("step_s", "sync_interval"), [(2.0, 4), (0.3, 64)])
def test_long_steps_and_rare_syncs_do_not_slow_the_pass(step_s, sync_interval):
    group = Group(5e7)
    group.serve(200, step_s, sync_interval)
    assert all(rank.find_longest_gap_s(since=20) < DEADLINE_S for rank in group.ranks)


def test_a_rank_that_was_stopped_for_long_does_not_catch_up():
    group = Group(3e10)
    group.serve(30)
    group.now += 3600
    assert group.serve(60) <= 2 * TIME_BUDGET
    assert max(group.pauses) <= 1.1 * MAX_SLICE_S


def test_single_spikes_do_not_break_the_deadline():
    group = Group(5e7)
    group.serve(200, slowdown=lambda: 100 if group.rng.random() < 0.03 else 1)
    assert all(rank.find_longest_gap_s(since=20) < DEADLINE_S for rank in group.ranks)


def test_the_period_follows_a_lasting_slowdown_and_recovers():
    group = Group(7e7)
    group.serve(20)
    group.serve(60, slowdown=lambda: 10)
    assert all(rank.pacer.period_s > 4 * TARGET_PERIOD_S for rank in group.ranks)
    group.serve(20)
    assert all(rank.pacer.period_s == TARGET_PERIOD_S for rank in group.ranks)
