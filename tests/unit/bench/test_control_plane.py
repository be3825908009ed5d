"""What bench.control_plane makes of its measurements."""

from __future__ import annotations

import math

from bench.control_plane import ROUTES, ControlPlaneReport, PollResult, bucket_quantile
from bench.lib.load_generator import Window
from tests.unit.bench.reports import shown


def test_quantiles_of_buckets_are_upper_bounds() -> None:
    buckets = {0.01: 50.0, 0.05: 98.0, 0.1: 99.0, math.inf: 100.0}
    assert (bucket_quantile(buckets, 0.5), bucket_quantile(buckets, 0.99)) == (0.01, 0.1)
    assert bucket_quantile(buckets, 1.0) == math.inf
    assert bucket_quantile({math.inf: 0.0}, 0.99) is None


def test_answers_that_overlap_a_recovery_belong_to_it() -> None:
    answers = [PollResult("port", "/health", at, 0.1, 200) for at in (9.0, 9.95, 10.5, 11.0, 12.0)]
    asked = ControlPlaneReport(answers=answers, recoveries=[Window(10.0, 11.05)])
    assert len(asked.latencies("port", "/health", True)) == 3
    assert len(asked.latencies("port", "/health", False)) == 2
    assert asked.latencies("socket", "/health", True) == []
    assert asked.failures() == []


def test_what_was_refused_is_a_problem() -> None:
    assert (
        "1 answers were not 200"
        in ControlPlaneReport(answers=[PollResult("port", "/health", 1.0, 0.1, 503)]).failures()[0]
    )


def test_bars_are_for_recoveries() -> None:
    answers = [PollResult("port", route, at, 0.05 / at, 200) for route in ROUTES for at in (1.0, 5.0)]
    asked = ControlPlaneReport(answers=answers, recoveries=[Window(0.0, 2.0)], lag_s=0.06, wait_s=0.1)
    bars = {str(bar) for bar in asked.thresholds() if bar.value is not None}
    assert "/health (port): p99 in recoveries / under load <= 3 (is 5)" in bars
    assert "control loop late under 64 streams: p99 / their longest wait <= 0.5 (is 0.6)" in bars
    assert "in 1 recoveries, ms" in shown(asked)


def test_answers_that_are_as_fast_in_a_recovery_meet_the_bar():
    answers = [PollResult("port", "/health", at, 0.05, 200) for at in (1.0, 5.0)]
    (bar,) = (bar for bar in ControlPlaneReport(answers=answers, recoveries=[Window(0.0, 2.0)]).thresholds() if bar.met)
    assert (bar.what, bar.value) == ("/health (port): p99 in recoveries / under load", 1.0)
