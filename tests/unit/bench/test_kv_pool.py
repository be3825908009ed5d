"""The evaluation of the KV pool's benchmarks, and the damage that the chaos run does to a segment."""

import random

import pytest

from bench.chaos.pool_faults import FLIPPED_BYTES, flip_bytes
from bench.kv_pool import KILL, SCALE_DOWN, PoolReport, Trial, longest_waits
from bench.kv_pool_cost import CostReport, Round
from bench.lib.side_by_side import Cost, mean_ratio


def test_waits_before_the_change_do_not_count():
    arrivals = [[0, 9, 10.5, 11], [0, 9.9, 10.1], [9, 14, 15], [9, 10, 13]]
    assert longest_waits(arrivals, since=10) == (5, 1.5)


def test_target_applies_to_the_longest_context_with_the_pool():
    cases = [(True, KILL, 7000, 1.0), (True, KILL, 500, 9.0), (False, KILL, 7000, 9.0), (False, SCALE_DOWN, 7000, 1.0)]
    trials = [Trial(pool, change, context, 10.0, wait_s, 0.1, 0, 0) for pool, change, context, wait_s in cases]
    report = PoolReport(trials=trials)
    assert [(target.value, target.met) for target in report.thresholds()] == [(0.1, True), (None, False)]
    assert report.tables()[0].row_count == 4


def test_cost_is_resolved_under_noise_that_both_sides_share():
    rng, rounds = random.Random(0), []
    for _ in range(60):
        slow = rng.uniform(1, 2)
        pool, off = (Cost(cost * slow * rng.gauss(1, 0.02), 1.0) for cost in (1.04, 1.0))
        rounds.append(Round("long", pool, off))
    mean, error = mean_ratio([one.pool.cpu_s / one.off.cpu_s for one in rounds])
    assert mean == pytest.approx(1.04, abs=error) and error < 0.01
    assert [(target.value, target.met) for target in CostReport(rounds=rounds).thresholds()] == [
        (None, False),
        (mean, False),
    ]


def test_flipping_bytes_keeps_the_size(tmp_path):
    (path := tmp_path / "1-0.kv").write_bytes(bytes(1 << 20))
    flip_bytes(path, random.Random(0))
    assert (path.stat().st_size, path.read_bytes().count(0xFF)) == (1 << 20, FLIPPED_BYTES)
