"""How long a straggler finding lasts."""

from watchdog.heartbeat.layout import PageSnapshot, Phase
from watchdog.heartbeat.straggler import StragglerDetector, StragglerPolicy


class Group:
    def __init__(self):
        self.detector, self.worked, self.timed = StragglerDetector(StragglerPolicy()), [0, 0, 0, 0], 0

    def is_straggler_after(self, seconds, slowdown=None, phase=Phase.DECODE, stalled=()):
        """Return True if rank 2 is a straggler after `seconds` at `slowdown`. With None, nothing is timed."""
        for _ in range(seconds):
            if slowdown is not None:
                self.timed += 10
                self.worked = [ns + int(1e7 * (slowdown if rank == 2 else 1)) for rank, ns in enumerate(self.worked)]
            pages = [
                PageSnapshot(rank, rank, 100 + rank, phase=phase, worked_ns=ns, timed=self.timed)
                for rank, ns in enumerate(self.worked)
            ]
            reported = self.detector.observe(pages, 1, 1.0, stalled=stalled)
        return 2 in reported


def test_rank_near_the_threshold_does_not_flap():
    group = Group()
    reported = [group.is_straggler_after(12, slowdown) for slowdown in (1.9, 2.1, 1.9, 1.6, 1.4, 1.9)]
    assert reported == [False, True, True, True, False, False]


def test_stalls_that_recur_make_a_straggler_and_a_single_one_does_not():
    group = Group()
    pattern = [(), (), (), (2,), (2,), *[()] * 9]
    assert not any(group.is_straggler_after(1, 1.0, stalled=stalled) for stalled in pattern)
    assert [group.is_straggler_after(1, 1.0, stalled=stalled) for stalled in [(2,), ()] * 5][-1]
    assert not group.is_straggler_after(9, 1.0)


def test_finding_ends_after_long_idleness_and_returns_with_new_samples():
    group = Group()
    assert group.is_straggler_after(12, 3.0)
    assert group.is_straggler_after(50, phase=Phase.IDLE)
    assert not group.is_straggler_after(20, phase=Phase.IDLE)
    assert group.is_straggler_after(1, 3.0)


def test_finding_lasts_until_the_next_timed_step():
    group = Group()
    assert group.is_straggler_after(12, 3.0)
    assert group.is_straggler_after(200)
    assert group.is_straggler_after(1, 3.0)
    assert group.is_straggler_after(200)
    assert not group.is_straggler_after(1, 1.0)
