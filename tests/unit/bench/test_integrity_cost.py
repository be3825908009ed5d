"""The evaluation of the benchmark of the integrity checks."""

import pytest

from bench.integrity_cost import WORKLOADS, CostReport, Counters, GuardCost, percent_in_checks


def test_target_applies_to_the_sum_of_checks_and_guard():
    checks = percent_in_checks(Counters(100, 4, 1.0, 5), Counters(130, 16, 1.12, 5), ranks=2)
    guard = dict(zip(WORKLOADS, (GuardCost(8e-6, 2e-3), GuardCost(8e-6, 8e-3)), strict=True))
    targets = CostReport(checks_percent=checks, guard=guard).thresholds()
    assert [(target.value, target.met) for target in targets] == [
        (pytest.approx(0.6), False),
        (pytest.approx(0.3), True),
    ]
    assert not any(target.met for target in CostReport(guard=guard).thresholds())
