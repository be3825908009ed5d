"""Demand in ranks from a sample of the load."""

import math
from dataclasses import replace

import pytest

from elastic_daemon.controller import protocol as p
from elastic_daemon.controller.scaling.autoscale_policy import AutoscalePolicy
from elastic_daemon.controller.scaling.demand import demand_in_ranks

BUSY = p.LoadSampled(ranks=4, batch_slots=100, requests=40, running=40)


@pytest.mark.parametrize(
    ("fields", "demand"),
    [
        ({"requests": 0, "running": 0}, 0.0),
        ({}, 0.5),
        ({"requests": 800}, 10.0),
        ({"kv_caches": 4.0}, 5.0),
        ({"prefill_steps": 2.4}, 3.0),
        ({"requests": 48, "queued": 8}, 6.0),
        ({"refused": 8}, 6.0),
        ({"refused": 200}, 8.0),
        ({"ttft_s": 60.0, "itl_s": 60.0}, 0.5),
    ],
)
def test_the_scarcest_resource_sets_the_demand(fields: dict[str, float], demand: float) -> None:
    assert demand_in_ranks(replace(BUSY, **fields)) == pytest.approx(demand)


@pytest.mark.parametrize("target", ["ttft_s", "itl_s"])
@pytest.mark.parametrize(("latency_s", "demand"), [(0.4, 2.0), (0.8, 4.0), (1.0, 4.0), (1.2, 6.0), (60.0, 8.0)])
def test_a_missed_target_adds_ranks_and_a_close_one_keeps_them(target: str, latency_s: float, demand: float) -> None:
    assert demand_in_ranks(replace(BUSY, **{target: latency_s}), **{target: 1.0}) == pytest.approx(demand)


def test_an_unreachable_target_asks_for_no_more_ranks_than_requests() -> None:
    assert demand_in_ranks(replace(BUSY, requests=1, running=1, itl_s=5.0), itl_s=0.01) == 1


@pytest.mark.parametrize("fixed_s", [0.0, 0.3, 0.7])
@pytest.mark.parametrize("shared_s", [2.5, 4.0, 7.0])
def test_a_steady_load_settles_at_a_size_that_meets_the_target(fixed_s: float, shared_s: float) -> None:
    policy, sizes = AutoscalePolicy(2, 32, down_window_s=60.0), [2]
    for now in range(1800):
        sample = replace(BUSY, ranks=sizes[-1], itl_s=fixed_s + shared_s / sizes[-1])
        sizes.append(policy.recommend(now, demand_in_ranks(sample, itl_s=1.0), sizes[-1]).ranks)
    assert len(set(sizes[900:])) == 1
    assert math.ceil(shared_s / (1.0 - fixed_s)) <= sizes[-1]
