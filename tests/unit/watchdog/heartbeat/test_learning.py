"""Hangs, fences and regroups do not widen the limits: the fiftieth hang is detected as fast as the first."""

from collections.abc import Iterator

import pytest

from tests.unit.watchdog.heartbeat.learning_group import PERIOD_S, Group
from watchdog.heartbeat.layout import Granularity

pytestmark = pytest.mark.long

HANGS = 50


def hangs(group: Group, stopped: bool, regroup: bool) -> Iterator[float]:
    for _ in range(HANGS):
        group.work(1.0)
        yield group.hang(5.0, stopped)
        if regroup:
            group.regroup(2.0)


@pytest.mark.parametrize("granularity", list(Granularity))
@pytest.mark.parametrize("stopped", [False, True])
@pytest.mark.parametrize("regroup", [False, True])
@pytest.mark.slow
def test_repeated_hangs_do_not_slow_detection(granularity: Granularity, stopped: bool, regroup: bool) -> None:
    group = Group(granularity)
    group.work(60.0)
    times = list(hangs(group, stopped, regroup))
    assert times[0] < 3.0
    assert max(times) <= times[0] + PERIOD_S + 0.01, times
