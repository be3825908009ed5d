"""When a group that stands still is fenced."""

import itertools

import pytest

from watchdog.bindings import Binding, Bindings
from watchdog.heartbeat.detector import Finding, FindingKind, FindingReason
from watchdog.heartbeat.monitor import MIN_FENCE_DELAY_S, STANDSTILL_HISTORY_S, StandstillTimer, find_unresponsive_rank

LIMIT_S, LONGEST_S, TICK_S = 2.0, 30.0, 0.25


class Group:
    def __init__(self, ranks=(1, 2, 3), longest_s=LONGEST_S):
        self.ranks, self.epoch, self.now = set(ranks), 1, 0.0
        self._standstills = StandstillTimer(longest_s)

    def stand(self, for_s=60.0, reason=FindingReason.ALL_IN_SAME_COLLECTIVE, **more):
        """After how long beyond the limit it is fenced; None if it goes on by itself before."""
        for tick in range(int(for_s / TICK_S) + 1):
            self.now += TICK_S
            seconds = LIMIT_S + tick * TICK_S
            found = Finding(FindingKind.STANDSTILL, None, None, self.epoch, True, reason, seconds, LIMIT_S, **more)
            self.patience_s = self._standstills.update(found, set(self.ranks), self.now)
            if self.patience_s is not None:
                self.epoch += 1
                return tick * TICK_S
        assert self._standstills.update(None, set(self.ranks), self.now) is None
        return None


def test_each_hang_is_fenced_soon_and_slow_ranks_keep_the_rest_of_the_time():
    group = Group()
    for replacement in range(4, 10):
        assert (group.stand(), group.patience_s) == (MIN_FENCE_DELAY_S, LONGEST_S - MIN_FENCE_DELAY_S)
        group.ranks = {1, 2, replacement}


def test_a_step_that_is_only_slow_ends_after_a_few_fences_and_has_none_afterwards():
    group = Group()
    assert list(itertools.takewhile(bool, (group.stand(for_s=6.0) for _ in range(10)))) == [1.0, 2.0, 4.0]
    assert [group.stand(for_s=11.0), group.stand()] == [None, 22.0]
    assert (group.stand(), group.patience_s) == (LONGEST_S, 0.0)
    group.now += STANDSTILL_HISTORY_S
    assert group.stand() == MIN_FENCE_DELAY_S


def test_a_fence_that_would_free_nobody_comes_last():
    assert Group().stand(reason=FindingReason.ALL_SILENT) == Group(ranks=[1]).stand() == LONGEST_S


@pytest.mark.parametrize(("graph_s", "due_s"), [(0.1, MIN_FENCE_DELAY_S), (7.0, 7.0), (900.0, LONGEST_S)])
def test_a_long_prompt_in_graphs_gets_its_time(graph_s, due_s):
    assert Group().stand(graph_allowance_s=graph_s) == due_s


def test_an_operator_may_want_it_sooner():
    assert Group(longest_s=0.5).stand() == 0.5


@pytest.mark.parametrize(
    ("epoch", "left", "instance", "hung"),
    [
        pytest.param(9, (1, 3), "a", 2, id="one did not answer"),
        pytest.param(9, (1, 3, 4), "a", 2, id="and is back"),
        pytest.param(8, (1, 2, 3), "a", None, id="all answered"),
        pytest.param(8, (1, 3), "a", None, id="one died before the fence"),
        pytest.param(9, (1,), "a", None, id="the driver may have held up several"),
        pytest.param(9, (1, 3), "b", None, id="another daemon"),
    ],
)
def test_who_has_hung(epoch, left, instance, hung):
    fenced = Bindings(7, tuple(Binding(one, one) for one in (1, 2, 3)), instance="a")
    found = find_unresponsive_rank(fenced, Bindings(epoch, tuple(Binding(one, one) for one in left), instance=instance))
    assert (found and found.incarnation) == hung
