"""The targets of bench.routing."""

import pytest

from bench.routing import TRAFFIC, RoutingReport, RoutingTime, time_routing


def test_targets():
    times = [RoutingTime("new prompt", 2048, 0.1, 0.05, 0.04), RoutingTime("next turn", 2048, 0.2, 0.05, 0.04)]
    report = RoutingReport(
        hit_rates={"routed": 0.72, "pinned": 0.75}, shared_prompt_requests=[12, 4, 0, 0], times=times
    )
    assert [target.value for target in report.thresholds()] == pytest.approx([0.96, 3, 0.25])
    assert [target.met for target in report.thresholds()] == [True, False, False]
    assert not any(target.met for target in RoutingReport().thresholds())


@pytest.mark.parametrize("traffic", TRAFFIC)
def test_each_traffic_is_timed(traffic):
    time = time_routing(traffic, 256, requests=3)
    assert min(time.route_ms, time.index_ms, time.load_only_ms) > 0
