"""The targets of bench.accuracy."""

from bench.accuracy import STOCK_LABEL, AccuracyReport

EXACT = [-1.0, -2.0]


def test_errors_of_both_signs_count() -> None:
    report = AccuracyReport()
    report.record(STOCK_LABEL, [-1.25, -1.75], EXACT)
    report.record("as good", [-0.75, -2.25], EXACT)
    report.record("worse", [-0.5, -2.5], EXACT)
    assert [(target.value, target.met) for target in report.thresholds()] == [(1.0, True), (2.0, False)]


def test_no_target_if_stock_vllm_is_exact() -> None:
    report = AccuracyReport()
    report.record(STOCK_LABEL, EXACT, EXACT)
    report.record("ours", [-1.00001, -2.0], EXACT)
    assert report.thresholds() == []
