"""The report of bench.control_plane."""

from __future__ import annotations

import math

from bench.control_plane import (
    MAX_LAG_RATIO,
    MAX_LATENCY_RATIO,
    ROUTES,
    ControlPlaneReport,
    PollResult,
    bucket_quantile,
)
from bench.lib.load_generator import Window
from tests.unit.bench.reports import missed_targets, render


def test_bucket_quantiles_are_upper_bounds() -> None:
    buckets = {0.01: 50.0, 0.05: 98.0, 0.1: 99.0, math.inf: 100.0}
    assert (bucket_quantile(buckets, 0.5), bucket_quantile(buckets, 0.99)) == (0.01, 0.1)
    assert bucket_quantile(buckets, 1.0) == math.inf
    assert bucket_quantile({math.inf: 0.0}, 0.99) is None


def test_polls_that_overlap_a_recovery_belong_to_it() -> None:
    polls = [PollResult("port", "/health", sent_at, 0.1, 200) for sent_at in (9.0, 9.95, 10.5, 11.0, 12.0)]
    report = ControlPlaneReport(answers=polls, recoveries=[Window(10.0, 11.05)])
    assert len(report.latencies("port", "/health", True)) == 3
    assert len(report.latencies("port", "/health", False)) == 2
    assert report.latencies("socket", "/health", True) == []
    assert report.failures() == []


def test_error_status_is_a_failure() -> None:
    poll = PollResult("port", "/health", 1.0, 0.1, 503)
    (failure,) = ControlPlaneReport(answers=[poll]).failures()
    assert failure.startswith("1 ") and str(poll) in failure


def test_slow_polls_in_a_recovery_and_loop_lag_miss_their_targets() -> None:
    polls = [PollResult("port", route, sent_at, 0.05 / sent_at, 200) for route in ROUTES for sent_at in (1.0, 5.0)]
    report = ControlPlaneReport(answers=polls, recoveries=[Window(0.0, 2.0)], lag_s=0.06, wait_s=0.1)
    assert missed_targets(report) == [(MAX_LATENCY_RATIO, 5), (MAX_LATENCY_RATIO, 5), (MAX_LAG_RATIO, 0.6)]
    assert "/health (port) 1 50.0 50.0 50.0" in " ".join(render(report).split())


def test_equally_fast_polls_in_a_recovery_meet_the_target():
    polls = [PollResult("port", "/health", sent_at, 0.05, 200) for sent_at in (1.0, 5.0)]
    report = ControlPlaneReport(answers=polls, recoveries=[Window(0.0, 2.0)])
    (target,) = (target for target in report.thresholds() if target.met)
    assert target.what.startswith("/health (port)") and target.value == 1.0
