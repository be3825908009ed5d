"""What bench.tensor_parallel makes of its measurements."""

from __future__ import annotations

from bench.tensor_parallel import TensorParallelReport, Trial
from tests.unit.bench.reports import shown


def test_each_signal_has_its_bar_by_the_medians() -> None:
    kills = [Trial(shards, "SIGKILL", outage, 0.05) for shards, outage in ((1, 0.1), (2, 0.2), (2, 0.2), (2, 0.9))]
    report = TensorParallelReport(trials=[*kills, Trial(1, "SIGSTOP", 1.0, 1.0), Trial(2, "SIGSTOP", 1.25, 1.0)])
    assert [(bar.value, bar.met) for bar in report.thresholds()] == [(2.0, False), (1.25, True)]
    assert "900" in shown(report)
    assert not TensorParallelReport(trials=kills[:1]).thresholds()[0].met
