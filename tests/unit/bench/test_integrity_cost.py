"""The evaluation of the benchmark of the integrity checks."""

import pytest

from bench.integrity_cost import WORKLOADS, CostReport, Counters, GuardCost, Round, percent_in_checks
from bench.lib.side_by_side import Cost


def test_target_applies_to_the_sum_of_checks_and_guard():
    checks = percent_in_checks(Counters(100, 4, 1.0, 5), Counters(130, 16, 1.12, 5), ranks=2)
    guard = dict.fromkeys(WORKLOADS, GuardCost(8e-6, 1e-3))
    rounds = [
        Round(0, name, Cost(1, 1), Cost(1, step_s * load.output))
        for (name, load), step_s in zip(WORKLOADS.items(), (2e-3, 8e-3), strict=True)
    ]
    targets = CostReport(rounds=rounds, checks_percent=checks, guard=guard).thresholds()
    assert [(target.value, target.met) for target in targets] == [
        (pytest.approx(0.6), False),
        (pytest.approx(0.3), True),
    ]
    assert not any(target.met for target in CostReport(guard=guard).thresholds())


def test_each_pair_of_daemons_is_one_sample():
    name = next(iter(WORKLOADS))
    rounds = [Round(pair, name, Cost(1, wall_s), Cost(1, 1)) for pair, wall_s in ((0, 1), (0, 4), (1, 3))]
    assert CostReport(rounds=rounds).pair_ratios(name, "wall_s") == pytest.approx([2, 3])
