"""The report of bench.supervisor_restart."""

import pytest

from bench.supervisor_restart import FailoverReport, is_failover_complete
from tests.unit.bench.reports import render


@pytest.mark.parametrize(
    ("names", "complete"),
    [
        ([], False),
        (["recovery_done"], False),
        (["recovery_done", "supervisor_replaced"], False),
        (["supervisor_replaced", "recovery_started", "recovery_done"], True),
    ],
)
def test_failover_completes_with_the_next_recovery(names: list[str], complete: bool) -> None:
    assert is_failover_complete([{"event": name} for name in names]) is complete


def test_target_applies_to_the_slowest_failover() -> None:
    report = FailoverReport(over=[0.3, 0.4], waits=[0.2, 0.25], calm=[0.1, 0.1])
    assert [target.met for target in report.thresholds()] == [True]
    assert "400" in render(report) and "250" in render(report)
    assert not FailoverReport(over=[0.3, 1.1], calm=[0.1]).thresholds()[0].met
    assert FailoverReport(over=[0.3, 1.1], calm=[0.2]).thresholds()[0].met
    assert not FailoverReport().thresholds()[0].met
