"""When a standstill is fenced, and which rank it is attributed to afterwards."""

import itertools

import pytest

from watchdog.bindings import Binding, Bindings
from watchdog.heartbeat.hang_detector import Finding, FindingKind, FindingReason
from watchdog.heartbeat.monitor import MIN_FENCE_DELAY_S, STANDSTILL_HISTORY_S, StandstillTimer, find_unresponsive_rank

LIMIT_S, MAX_S, TICK_S = 2.0, 30.0, 0.25


class Group:
    def __init__(self, ranks=(1, 2, 3), max_s=MAX_S):
        self.ranks, self.epoch, self.now = set(ranks), 1, 0.0
        self._standstills = StandstillTimer(max_s)

    def stall(self, for_s=60.0, reason=FindingReason.ALL_IN_SAME_COLLECTIVE, **kwargs):
        """Stall, and return the time from the limit to the fence, or None if the stall ends first."""
        for tick in range(int(for_s / TICK_S) + 1):
            self.now += TICK_S
            seconds = LIMIT_S + tick * TICK_S
            finding = Finding(FindingKind.STANDSTILL, None, None, self.epoch, True, reason, seconds, LIMIT_S, **kwargs)
            self.remaining_s = self._standstills.update(finding, set(self.ranks), self.now)
            if self.remaining_s is not None:
                self.epoch += 1
                return tick * TICK_S
        assert self._standstills.update(None, set(self.ranks), self.now) is None
        return None


def test_standstill_is_fenced_soon_and_leaves_the_rest_of_the_timeout():
    group = Group()
    for replacement in range(4, 10):
        assert (group.stall(), group.remaining_s) == (MIN_FENCE_DELAY_S, MAX_S - MIN_FENCE_DELAY_S)
        group.ranks = {1, 2, replacement}


def test_fence_delay_grows_until_a_slow_step_completes():
    group = Group()
    assert list(itertools.takewhile(bool, (group.stall(for_s=6.0) for _ in range(10)))) == [1.0, 2.0, 4.0]
    assert [group.stall(for_s=11.0), group.stall()] == [None, 22.0]
    assert (group.stall(), group.remaining_s) == (MAX_S, 0.0)
    group.now += STANDSTILL_HISTORY_S
    assert group.stall() == MIN_FENCE_DELAY_S


def test_fence_that_would_free_no_rank_waits_the_maximum():
    assert Group().stall(reason=FindingReason.ALL_SILENT) == Group(ranks=[1]).stall() == MAX_S


@pytest.mark.parametrize(("graph_s", "due_s"), [(0.1, MIN_FENCE_DELAY_S), (7.0, 7.0), (900.0, MAX_S)])
def test_graph_allowance_delays_the_fence(graph_s, due_s):
    assert Group().stall(graph_allowance_s=graph_s) == due_s


def test_maximum_may_be_below_the_minimum_delay():
    assert Group(max_s=0.5).stall() == 0.5


@pytest.mark.parametrize(
    ("epoch", "survivors", "instance", "hung"),
    [
        pytest.param(9, (1, 3), "a", 2, id="one did not respond"),
        pytest.param(9, (1, 3, 4), "a", 2, id="one did not respond and was replaced"),
        pytest.param(8, (1, 2, 3), "a", None, id="all responded"),
        pytest.param(8, (1, 3), "a", None, id="one died before the fence"),
        pytest.param(9, (1,), "a", None, id="several did not respond"),
        pytest.param(9, (1, 3), "b", None, id="another daemon"),
    ],
)
def test_find_unresponsive_rank(epoch, survivors, instance, hung):
    fenced = Bindings(7, tuple(Binding(rank, rank) for rank in (1, 2, 3)), instance="a")
    after = Bindings(epoch, tuple(Binding(rank, rank) for rank in survivors), instance=instance)
    binding = find_unresponsive_rank(fenced, after)
    assert (binding and binding.incarnation) == hung
