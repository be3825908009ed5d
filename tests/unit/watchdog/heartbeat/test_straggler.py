"""For how long a slow rank stays named."""

from __future__ import annotations

from watchdog.heartbeat.layout import PageSnapshot, Phase
from watchdog.heartbeat.straggler import StragglerDetector, StragglerPolicy


class Group:
    def __init__(self):
        self.watch, self.worked, self.timed = StragglerDetector(StragglerPolicy()), [0, 0, 0, 0], 0

    def named_after(self, seconds, slowdown=None, phase=Phase.DECODE):
        """Whether rank 2 is. `slowdown`: its own; None if nothing is timed."""
        for _ in range(seconds):
            if slowdown is not None:
                self.timed += 10
                self.worked = [ns + int(1e7 * (slowdown if rank == 2 else 1)) for rank, ns in enumerate(self.worked)]
            pages = [
                PageSnapshot(rank, rank, 100 + rank, phase=phase, worked_ns=ns, timed=self.timed)
                for rank, ns in enumerate(self.worked)
            ]
            named = self.watch.observe(pages, 1, 1.0)
        return 2 in named


def test_a_rank_near_the_threshold_does_not_flap():
    group = Group()
    named = [group.named_after(12, slowdown) for slowdown in (1.9, 2.1, 1.9, 1.6, 1.4, 1.9)]
    assert named == [False, True, True, True, False, False]


def test_a_name_ends_when_the_group_is_idle_for_long_and_comes_back_with_the_evidence():
    group = Group()
    assert group.named_after(12, 3.0)
    assert group.named_after(50, phase=Phase.IDLE)
    assert not group.named_after(20, phase=Phase.IDLE)
    assert group.named_after(1, 3.0)


def test_with_graphs_a_name_lasts_until_the_next_step_that_is_timed():
    group = Group()
    assert group.named_after(12, 3.0)
    assert group.named_after(200)
    assert group.named_after(1, 3.0)
    assert group.named_after(200)
    assert not group.named_after(1, 1.0)
