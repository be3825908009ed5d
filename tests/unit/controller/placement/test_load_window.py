"""Rebalancing waits for enough tokens, so experts rarely move under a steady kind of load."""

import numpy as np
import pytest

from elastic_daemon.controller.placement.balance import REBALANCE_TOKENS, LoadAccumulator
from tests.unit.controller.placement.balancing import simulate_serving
from tests.unit.controller.placement.loads.responses import load_recorded

WINDOW = np.array([[7, 3], [1, 9]])


def windows_per_load(accumulator, num_windows):
    loads = [load for _ in range(num_windows) if (load := accumulator.add(WINDOW)) is not None]
    windows = [int(load[1, 0]) for load in loads]
    assert all((load == count * WINDOW).all() for load, count in zip(loads, windows, strict=True))
    return windows


def test_each_load_has_twice_the_tokens_up_to_the_threshold():
    assert windows_per_load(LoadAccumulator(55), 25) == [1, 2, 4, 6, 6, 6]


@pytest.mark.parametrize("threshold", [0, 10])
def test_window_above_the_threshold_is_returned_immediately(threshold):
    assert windows_per_load(LoadAccumulator(threshold), 3) == [1, 1, 1]


def test_empty_window_yields_no_load():
    assert LoadAccumulator(0).add(0 * WINDOW) is None


def test_burst_after_a_quiet_period_is_balanced_immediately():
    accumulator = LoadAccumulator(1000)
    windows_per_load(accumulator, 64)
    assert (accumulator.add(100 * WINDOW) == 101 * WINDOW).all()


@pytest.mark.parametrize("clients", [1, 16])
def test_recorded_load_moves_few_layers_with_equal_balance(clients):
    accumulated, per_window = (
        simulate_serving(load_recorded()[:, ::6], 8, 5, clients, threshold, num_windows=40)
        for threshold in (REBALANCE_TOKENS, 0)
    )
    assert 4 * accumulated.moved < per_window.moved
    assert accumulated.balancedness > per_window.balancedness - 0.01
