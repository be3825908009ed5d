"""What bench.supervisor_restart makes of its measurements."""

from __future__ import annotations

import pytest

from bench.supervisor_restart import FailoverReport, is_failover_complete
from tests.unit.bench.reports import shown


@pytest.mark.parametrize(
    ("names", "over"),
    [
        ([], False),
        (["recovery_done"], False),
        (["recovery_done", "supervisor_replaced"], False),
        (["supervisor_replaced", "recovery_started", "recovery_done"], True),
    ],
)
def test_a_takeover_is_over_with_the_recovery_after_it(names: list[str], over: bool) -> None:
    assert is_failover_complete([{"event": name} for name in names]) is over


def test_the_slowest_takeover_counts() -> None:
    report = FailoverReport(over=[0.3, 0.4], waits=[0.2, 0.25], calm=[0.1, 0.1])
    assert [bar.met for bar in report.thresholds()] == [True]
    assert "400" in shown(report) and "250" in shown(report)
    assert not FailoverReport(over=[0.3, 1.1], calm=[0.1]).thresholds()[0].met
    assert FailoverReport(over=[0.3, 1.1], calm=[0.2]).thresholds()[0].met
    assert not FailoverReport().thresholds()[0].met
