"""The arithmetic of the benchmark of front ends. It measures nothing here."""

from __future__ import annotations

import pytest

from bench.front_end.benchmark import CpuCost, FrontendReport
from tests.unit.bench.reports import shown

pytestmark = pytest.mark.long


def costs(side: str, token: float, request: float) -> list[CpuCost]:
    """Of completions of 100 and of 10 tokens, with one measurement that was disturbed."""
    exact = [CpuCost(side, tokens, token + request / tokens, 1000.0) for tokens in (100, 10)]
    return [*exact, *exact, CpuCost(side, 100, 9999.0, 10.0)]


def test_a_request_is_told_from_its_tokens() -> None:
    report = FrontendReport(costs=[*costs("stock", 50.0, 2000.0), *costs("ours", 40.0, 3000.0)])
    assert report.token_and_request_cost("stock") == pytest.approx((50.0, 2000.0))
    assert report.token_and_request_cost("ours") == pytest.approx((40.0, 3000.0))
    assert [bar.met for bar in report.thresholds()] == [True, False], "a short completion is mostly a request"
    assert "3000.0" in shown(report)


def test_one_length_does_not_tell_them_apart() -> None:
    report = FrontendReport(costs=[CpuCost("ours", 8, 100.0, 1000.0)])
    assert report.token_and_request_cost("ours") is None
    assert list(report.thresholds()) == []
    assert "100.0" in shown(report)
