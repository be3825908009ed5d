"""The report of bench.tensor_parallel."""

from bench.tensor_parallel import TensorParallelReport, Trial
from tests.unit.bench.reports import render


def test_each_signal_has_a_target_on_the_median_outage() -> None:
    kills = [Trial(shards, "SIGKILL", outage, 0.05) for shards, outage in ((1, 0.1), (2, 0.2), (2, 0.2), (2, 0.9))]
    report = TensorParallelReport(trials=[*kills, Trial(1, "SIGSTOP", 1.0, 1.0), Trial(2, "SIGSTOP", 1.25, 1.0)])
    assert [(target.value, target.met) for target in report.thresholds()] == [(2.0, False), (1.25, True)]
    assert "900" in render(report)
    assert not TensorParallelReport(trials=kills[:1]).thresholds()[0].met
