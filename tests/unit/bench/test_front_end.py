"""The statistics of bench.front_end."""

import pytest

from bench.front_end.benchmark import CpuCost, FrontendReport

pytestmark = pytest.mark.long


def costs(side: str, token: float, request: float) -> list[CpuCost]:
    """Return the costs for completions of 100 and 10 tokens, with one outlier."""
    exact = [CpuCost(side, tokens, token + request / tokens, 1000.0) for tokens in (100, 10)]
    return [*exact, *exact, CpuCost(side, 100, 9999.0, 10.0)]


def test_token_cost_is_separated_from_request_cost() -> None:
    report = FrontendReport(costs=[*costs("stock", 50.0, 2000.0), *costs("ours", 40.0, 3000.0)])
    assert report.token_and_request_cost("stock") == pytest.approx((50.0, 2000.0))
    assert report.token_and_request_cost("ours") == pytest.approx((40.0, 3000.0))


def test_one_length_cannot_separate_the_costs() -> None:
    report = FrontendReport(costs=[CpuCost("ours", 8, 100.0, 1000.0)])
    assert report.token_and_request_cost("ours") is None
