"""Detection of stalls from the duration of loop iterations."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from elastic_daemon.controller.deadlines import STALL_THRESHOLD_S, StallDetector

SECONDS = st.floats(0.0, 60.0)


@given(st.lists(st.tuples(SECONDS, st.floats(0.0, STALL_THRESHOLD_S * 0.99)), max_size=20))
def test_timely_iterations_are_not_stalls(iterations: list[tuple[float, float]]) -> None:
    """This holds for waits of any length, including those that end early."""
    now, detector = 100.0, StallDetector(100.0)
    for expected_s, late_s in iterations:
        assert detector.measure_stall(now + expected_s / 2, expected_s) == 0.0
        now += expected_s / 2 + expected_s + late_s
        assert detector.measure_stall(now, expected_s) == 0.0


@given(SECONDS, st.floats(STALL_THRESHOLD_S * 1.01, 1e5))
def test_stall_is_the_excess_duration(expected_s: float, stall_s: float) -> None:
    detector = StallDetector(100.0)
    now = 100.0 + expected_s + stall_s
    assert detector.measure_stall(now, expected_s) == pytest.approx(stall_s)
    assert detector.measure_stall(now + expected_s, expected_s) == 0.0, "a stall is reported once"
