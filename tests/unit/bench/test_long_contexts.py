"""The evaluation of token arrivals in bench.long_contexts."""

import pytest

from bench.lib.group_changes import ChangeKind, GroupChange, Regroup
from bench.lib.load_generator import Window
from bench.long_contexts import compute_gaps


def test_gaps_are_split_by_phase_and_client():
    def arrivals(*pauses):
        return [tenth / 10 for tenth in range(300) if not any(begin < tenth < end for begin, end in pauses)]

    regroups = Regroup(Window(10.0, 10.1), "shrink", {}), Regroup(Window(20.0, 20.1), "grow", {})
    clients = [arrivals((100, 103)), arrivals((100, 130), (200, 204))]
    gaps = compute_gaps(256, GroupChange(ChangeKind.REJOIN, 10.0, regroups, None, 0.0), clients, moved=1)
    assert (gaps.undisturbed_s, gaps.stayed_s, gaps.moved_s, gaps.join_s) == pytest.approx((0.1, 0.3, 3.0, 0.4))
