"""The first and last series of each load gauge belong to serving ranks."""

import pytest
from prometheus_client import CollectorRegistry, Gauge, generate_latest

from elastic_daemon.frontend.load_metrics import LOAD_GAUGES, add_held_requests, sort_serving_ranks_first
from elastic_daemon.telemetry.exposition import format_families, parse_families


def exposition(order):
    registry = CollectorRegistry()
    for name in ("vllm:num_requests_waiting_by_reason", *LOAD_GAUGES):
        gauge = Gauge(name, "of a rank", ["engine", "model_name"], registry=registry)
        for rank in order if name in LOAD_GAUGES else sorted(order):
            gauge.labels(rank, "m").set(rank)
    return generate_latest(registry).decode()


@pytest.mark.parametrize(
    ("ranks", "order"),
    [({0, 1, 2}, [0, 1, 2]), ({1, 2}, [1, 0, 2]), ({0, 1}, [0, 2, 1]), ({2}, [2, 0, 1]), ((), [0, 1, 2])],
)
def test_serving_ranks_are_sorted_first_and_last(ranks, order):
    assert sort_serving_ranks_first(exposition([0, 1, 2]), ranks) == exposition(order)


def test_sorting_without_load_gauges():
    assert sort_serving_ranks_first("other 1\n", {1}) == "other 1\n"


@pytest.mark.parametrize(("ranks", "first"), [({1, 10}, 1), ((), 0)])
def test_held_requests_are_added_to_first_series(ranks, first):
    registry = CollectorRegistry()
    gauges = {name: Gauge(name, "of a rank", ["engine"], registry=registry) for name in LOAD_GAUGES}
    reasons = Gauge("vllm:num_requests_waiting_by_reason", "of a rank", ["engine", "reason"], registry=registry)
    for rank in (0, 1, 10):
        for series in (*(gauge.labels(rank) for gauge in gauges.values()), reasons.labels(rank, "capacity")):
            series.set(2)
        reasons.labels(rank, "deferred").set(0)
    actual = format_families(add_held_requests(parse_families(generate_latest(registry).decode()), 5, ranks))
    gauges["vllm:num_requests_waiting"].labels(first).inc(5)
    reasons.labels(first, "deferred").inc(5)
    assert actual == generate_latest(registry).decode()
