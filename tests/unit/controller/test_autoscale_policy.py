"""The autoscaling policy grows fast, shrinks slowly, does not flap, and does not depend on the sample rate."""

import random
from collections.abc import Callable
from itertools import pairwise

import pytest

from elastic_daemon.controller.scaling.autoscale_policy import AutoscalePolicy

WINDOW_S = 600.0


def changes(demand: Callable[[float], float], ranks: int, seconds: float, step: float = 0.5) -> list[tuple[float, int]]:
    """Follow the policy between 2 and 8 ranks, and return the time and size of each change."""
    policy, result = AutoscalePolicy(2, 8, WINDOW_S), []
    for index in range(int(seconds / step) + 1):
        size = policy.recommend(index * step, demand(index * step), ranks).ranks
        if size != ranks:
            result.append((index * step, size))
        ranks = size
    return result


@pytest.mark.parametrize(("demand", "size", "within_s"), [(6.5, 7, 2), (50, 8, 2), (4.8, 5, 10), (4.2, 5, 310)])
def test_grows_in_one_step_and_sooner_for_more_demand(demand: float, size: int, within_s: float) -> None:
    [(at, grown)] = changes(lambda now: demand if now > 100 else 3.5, 4, 3000)
    assert grown == size
    assert 100 < at <= 100 + within_s


def test_ignores_a_single_high_sample() -> None:
    assert not changes(lambda now: 12 if now == 50 else 3.5, 4, 1000)


@pytest.mark.parametrize(("demand", "size"), [(0, 2), (4.5, 5)])
def test_shrinks_in_one_step_after_the_down_window(demand: float, size: int) -> None:
    [(at, shrunk)] = changes(lambda now: demand if now > 100 else 9, 8, 3000)
    assert shrunk == size
    assert 100 + WINDOW_S <= at <= 110 + WINDOW_S


def test_reset_restarts_the_down_window() -> None:
    policy = AutoscalePolicy(2, 8, WINDOW_S)
    assert [policy.recommend(now, 0, 8).ranks for now in (0, 590)] == [8, 8]
    policy.reset()
    assert [policy.recommend(now, 0, 8).ranks for now in (600, 1190, 1200)] == [8, 8, 2]


def test_noise_around_a_whole_rank_changes_nothing() -> None:
    rng = random.Random(0)
    assert not changes(lambda _: rng.gauss(4, 0.4), 4, 7200)


def test_waves_are_damped_but_an_idle_group_shrinks() -> None:
    result = changes(lambda now: 0 if now > 7000 else 6 if now % 1500 < 300 else 3, 6, 7700, step=5)
    assert [size for _, size in result] == [3, 6, 2]


def test_the_sample_rate_changes_only_the_delay() -> None:
    levels = [3, 6, 6, 2.5, 2.5, 2.5, 2.5, 7.5, 4, 4, 0, 0]
    fast, slow = (changes(lambda now: levels[int(now - 0.1) // 900], 3, 10_800, step) for step in (0.5, 60))
    assert [size for _, size in fast] == [size for _, size in slow] == [6, 3, 8, 4, 2]
    assert [at for at, _ in fast] == pytest.approx([at for at, _ in slow], abs=60)


@pytest.mark.parametrize("seed", range(10))
def test_random_load_stays_in_bounds_and_never_shrinks_soon_after_growth(seed: int) -> None:
    rng = random.Random(seed)
    levels = [rng.choice((0, 1, 4, 12)) * rng.random() for _ in range(41)]
    result = changes(lambda now: levels[int(now // 500)] * rng.uniform(0.7, 1.3), 5, 20_000, rng.choice((2, 7, 60)))
    steps = [(at, size - before) for (_, before), (at, size) in pairwise([(0, 5), *result])]
    assert len(steps) > 2
    assert all(2 <= size <= 8 for _, size in result)
    assert all(later - at >= WINDOW_S for (at, first), (later, second) in pairwise(steps) if first > 0 > second)
