"""The adaptive limits for a rank's silence."""

import math
from statistics import NormalDist

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from watchdog.heartbeat.layout import Phase
from watchdog.heartbeat.progress import IntervalEstimate, IntervalHistory, IntervalPolicy, SilenceLimits

POLICY = IntervalPolicy()


def history(*intervals: float) -> IntervalHistory:
    result = IntervalHistory(POLICY, IntervalEstimate(0.25, 0.1))
    for interval in intervals:
        result.add(interval)
    return result


@given(st.lists(st.floats(-1.0, 1e6), max_size=1000))
def test_limits_stay_within_bounds(intervals: list[float]) -> None:
    limit = history(*intervals).limit_s
    assert POLICY.floor_s <= limit <= POLICY.ceiling_s


@pytest.mark.long
@settings(max_examples=15)
@given(st.lists(st.floats(0.0, 0.4), min_size=400, max_size=600))
def test_only_the_window_counts(intervals: list[float]) -> None:
    forgotten = history(*[5.0] * 50, *intervals).limit_s
    assert forgotten == pytest.approx(history(*intervals).limit_s, abs=1e-6)


@given(st.integers(0, 12))
def test_half_second_stalls_keep_detection_fast(stalls: int) -> None:
    mixed = history(*[0.1] * (100 - stalls), *[0.6] * stalls)
    assert 1.0 <= mixed.limit_s + POLICY.confirm_s <= 2.6


def test_limit_follows_the_beat_interval() -> None:
    assert history(*[0.1] * 400).limit_s == pytest.approx(0.1 + 5.612 * 0.1 + 0.5, abs=1e-3)
    assert history(*[2.0] * 400).limit_s > 2.5


def test_one_long_interval_barely_widens_the_limit() -> None:
    assert history(*[0.1] * 399, 3600.0).limit_s < 1.8


def test_slow_rank_widens_the_limit_gradually() -> None:
    limits = [history(*[0.1] * 400, *[5.0] * slow).limit_s for slow in (0, 1, 20, 100)]
    assert limits == sorted(limits)
    assert limits[1] - limits[0] < 0.2
    assert history(*[5.0] * 400).limit_s > 5.5


def test_limit_corresponds_to_the_configured_phi() -> None:
    regular = history(*[0.1] * 400)
    silence = NormalDist(regular.mean_s + POLICY.tolerated_stall_s, regular.deviation_s)
    assert -math.log10(1 - silence.cdf(regular.limit_s)) == pytest.approx(8.0, abs=0.05)


def test_slow_phases_have_fixed_limits() -> None:
    limits = SilenceLimits(POLICY)
    for phase in Phase:
        for _ in range(500):
            limits.learn(phase, 0.05)
    assert limits.limit_s(Phase.COMPILING) == 900.0
    assert limits.limit_s(Phase.PARKED) == 60.0
    assert limits.limit_s(Phase.IDLE) < 1.3
    assert limits.limit_s(Phase.LOADING) == math.inf


def test_every_phase_has_a_limit() -> None:
    limits = SilenceLimits(POLICY)
    assert all(limits.limit_s(phase) >= POLICY.floor_s for phase in Phase)
