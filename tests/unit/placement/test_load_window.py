"""Experts move by enough tokens, and so seldom while the kind of the load stays."""

import numpy as np
import pytest

from bench.balance import simulate_serving
from bench.loads.answers import load_recorded
from elastic_daemon.placement.balance import REBALANCE_TOKENS, LoadAccumulator

WINDOW = np.array([[7, 3], [1, 9]])


def windows_of_each_load(tally, turns):
    loads = [load for _ in range(turns) if (load := tally.add(WINDOW)) is not None]
    windows = [int(load[1, 0]) for load in loads]
    assert all((load == number * WINDOW).all() for load, number in zip(loads, windows, strict=True))
    return windows


def test_each_load_has_twice_the_tokens_until_they_are_enough():
    assert windows_of_each_load(LoadAccumulator(55), 25) == [1, 2, 4, 6, 6, 6]


@pytest.mark.parametrize("enough", [0, 10])
def test_a_window_with_enough_tokens_waits_for_no_other(enough):
    assert windows_of_each_load(LoadAccumulator(enough), 3) == [1, 1, 1]


def test_a_window_without_tokens_is_no_load():
    assert LoadAccumulator(0).add(0 * WINDOW) is None


def test_a_rush_after_a_calm_is_balanced_at_once():
    tally = LoadAccumulator(1000)
    windows_of_each_load(tally, 64)
    assert (tally.add(100 * WINDOW) == 101 * WINDOW).all()


@pytest.mark.parametrize("clients", [1, 16])
def test_the_answers_of_a_trained_model_move_few_layers_and_are_as_even(clients):
    usual, each = (
        simulate_serving(load_recorded()[:, ::6], 8, 5, clients, enough, num_windows=40)
        for enough in (REBALANCE_TOKENS, 0)
    )
    assert 4 * usual.moved < each.moved
    assert usual.balancedness > each.balancedness - 0.01
