"""The targets of bench.group_size."""

from bench.group_size.benchmark import NODE, RANK, GroupSizeReport, RecoveryCost


def cost(ranks: int, lost: str, ms: float) -> RecoveryCost:
    return RecoveryCost(ranks, lost, ms / 2, ms / 4, ms / 4, supervisor_later=1000.0)


def test_only_the_time_before_tokens_counts() -> None:
    report = GroupSizeReport(costs=[cost(72, RANK, 80.0), cost(72, NODE, 120.0)])
    assert [(target.value, target.met) for target in report.thresholds()] == [(80.0, True), (120.0, False)]


def test_growth_is_compared_with_that_of_the_group() -> None:
    report = GroupSizeReport(costs=[cost(8, RANK, 10.0), cost(16, RANK, 20.0), cost(32, RANK, 60.0)])
    assert [(target.value, target.met) for target in report.thresholds()] == [(2.0, True), (3.0, False)]
