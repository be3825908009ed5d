"""Replays a load trace through the autoscaling policy.

The full group carries the busiest minute at 80 % of its capacity, and capacity is linear in ranks. The policy sees each
minute when it is over. New ranks are paid from the order, and serve from the first whole minute after their start.
One order runs at a time, and no queue carries over.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import pairwise
from typing import Final

from elastic_daemon.controller.scaling.autoscale_policy import SATURATION, AutoscalePolicy

MINUTES_PER_DAY: Final = 1440


@dataclass(frozen=True)
class Minute:
    """One minute of a replay, in ranks. `paid` includes the ranks that are starting."""

    demand: float
    ideal: int
    paid: int
    serving: int

    @property
    def overloaded(self) -> bool:
        return self.demand > SATURATION * self.serving


@dataclass(frozen=True)
class ReplaySummary:
    """Savings are fractions of the GPU time of the full group."""

    minutes: int
    saved_fraction: float
    ideal_saved_fraction: float
    overloaded_fraction: float
    changes_per_day: float


def replay(work: Sequence[float], ranks: int, min_ranks: int, start_s: float, down_window_s: float) -> list[Minute]:
    policy = AutoscalePolicy(min_ranks, ranks, down_window_s)
    peak, paid, serving, ready_at = max(work), ranks, ranks, 0.0
    minutes = []
    for index, amount in enumerate(work):
        begin, end, demand = 60.0 * index, 60.0 * (index + 1), ranks * amount / peak
        if begin >= ready_at:
            serving = paid
        minutes.append(Minute(demand, min(ranks, max(min_ranks, math.ceil(demand))), paid, serving))
        size = policy.recommend(end, demand, paid).ranks
        if end >= ready_at and size != paid:
            serving, ready_at = paid, end + (start_s if size > paid else 0.0)
            paid = size
    return minutes


def summarize(minutes: Sequence[Minute], ranks: int) -> ReplaySummary:
    count = len(minutes)
    return ReplaySummary(
        minutes=count,
        saved_fraction=1 - sum(minute.paid for minute in minutes) / (ranks * count),
        ideal_saved_fraction=1 - sum(minute.ideal for minute in minutes) / (ranks * count),
        overloaded_fraction=sum(minute.overloaded for minute in minutes) / count,
        changes_per_day=sum(a.paid != b.paid for a, b in pairwise(minutes)) * MINUTES_PER_DAY / count,
    )
