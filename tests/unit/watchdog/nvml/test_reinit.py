"""The schedule for reinitializing NVML."""

from itertools import pairwise

import pytest

from watchdog.nvml.enumeration import REINIT_DELAY_RANGE_S, ReinitSchedule

FAST_S = 0.01


def reinit_times(
    schedule: ReinitSchedule, missing: set[str], present: int, since: float, until: float, init_s: float
) -> list[float]:
    """Poll every 0.25 s, like the poller, and return the times of reinitialization."""
    steps = int((until - since) / 0.25)
    moments = [since + 0.25 * step for step in range(steps)]
    return [now for now in moments if schedule.should_reinit(missing, present, init_s, now)]


def test_no_reinit_while_all_gpus_are_present() -> None:
    assert reinit_times(ReinitSchedule(), set(), 4, 0, 60, FAST_S) == []


def test_empty_slot_is_checked_often_indefinitely() -> None:
    schedule = ReinitSchedule()
    reinit_times(schedule, set(), 4, 0, 10, FAST_S)
    times = reinit_times(schedule, {"a"}, 3, 10, 700, FAST_S)
    assert times[0] == 10 + REINIT_DELAY_RANGE_S[0]
    assert max(later - earlier for earlier, later in pairwise(times)) <= REINIT_DELAY_RANGE_S[0]


def test_replaced_gpu_is_checked_rarely() -> None:
    schedule = ReinitSchedule()
    reinit_times(schedule, set(), 4, 0, 1, FAST_S)
    reinit_times(schedule, {"a"}, 3, 1, 5, FAST_S)
    times = reinit_times(schedule, {"a"}, 4, 5, 95, FAST_S)
    assert len(times) == 3
    assert reinit_times(schedule, {"a", "b"}, 3, 95, 97, FAST_S) != []  # another slot is empty


def test_gpu_missing_at_startup_counts_as_empty_slot() -> None:
    schedule = ReinitSchedule()
    assert reinit_times(schedule, set(), 3, 0, 1, FAST_S) == [], "the bindings are not known yet"
    schedule.expect(4)
    times = reinit_times(schedule, {"a"}, 3, 1, 60, FAST_S)
    assert times[0] == 1 + REINIT_DELAY_RANGE_S[0]
    assert max(later - earlier for earlier, later in pairwise(times)) <= REINIT_DELAY_RANGE_S[0]


@pytest.mark.parametrize(("init_s", "delay_s"), [(0.1, 2.0), (1.0, 20.0), (9.0, 30.0)])
def test_slow_init_lengthens_the_delay(init_s: float, delay_s: float) -> None:
    schedule = ReinitSchedule()
    reinit_times(schedule, set(), 4, 0, 1, init_s)
    times = reinit_times(schedule, {"a"}, 3, 1, 70, init_s)
    assert times[1] - times[0] == delay_s
