"""The confidence intervals of comparisons between two servers."""

import random

import pytest

from bench.lib.side_by_side import mean_ratio


def test_ratio_is_resolved_under_noise() -> None:
    rng = random.Random(0)
    mean, error = mean_ratio([1.04 * rng.gauss(1, 0.02) / rng.gauss(1, 0.02) for _ in range(60)])
    assert mean == pytest.approx(1.04, abs=error) and error < 0.01


def test_ratio_and_its_inverse_cancel() -> None:
    mean, _ = mean_ratio([2.0, 0.5])
    assert mean == pytest.approx(1.0)
