"""The report of bench.soak."""

import re
from collections.abc import Callable
from typing import Any

import pytest

from bench.lib.load_generator import StreamCounts
from bench.lib.noise import APPLICATION_XIDS, IGNORED_XIDS, Noise, NoiseStats
from bench.soak import SoakReport
from tests.unit.bench.reports import render
from watchdog.policy.signals import SignalClass, load_signal_table

SUSPECT_VERDICT = {"event": "verdict", "verdict": "suspect", "signal": "xid:13", "act": False,
                   "evidence": [{"signal": "xid:13"}, {"signal": "ecc_single_bit"}]}  # fmt: skip


def passing_report(minutes: float = 10.0) -> SoakReport:
    noise = NoiseStats(dict.fromkeys(Noise, 5), {"xid:13", "ecc_single_bit"}, 0.55)
    report = SoakReport(minutes=minutes, made=noise, outcome=StreamCounts(1))
    report.on_event(SUSPECT_VERDICT)
    return report


def add_event(name: str, **fields: Any) -> Callable[[SoakReport], None]:
    return lambda report: report.on_event({"id": 1, "time": 0.0, "event": name, **fields})


def test_ok_and_suspect_verdicts_pass() -> None:
    report = passing_report()
    add_event("verdict", verdict="ok", signal=None, act=False)(report)
    add_event("verdict", verdict="suspect", signal="straggler", act=False, reason="slow")(report)
    assert report.failures() == []
    assert report.verdicts["suspect xid:13"] == 1


@pytest.mark.parametrize(
    ("mutate", "pattern"),
    [
        (add_event("rank_excluded", rank=2, reason="hung"), "'event': 'rank_excluded', 'rank': 2, 'reason': 'hung'"),
        (add_event("watchdog_down", reason="killed"), "watchdog_down"),
        (add_event("recovery_started", cause="a fault"), "recovery_started"),
        (add_event("verdict", verdict="restart-rank", signal="hung", act=True, reason="x"), "restart-rank hung: x$"),
        (add_event("verdict", verdict="drain", signal="xid:74", act=False, reason="x"), r"drain xid:74: x \(.+\)$"),
        (lambda report: setattr(report, "outcome", StreamCounts(3, changed=1)), "1 changed"),
        (lambda report: report.made.expected.add("xid:31"), ": xid:31$"),
        (lambda report: report.made.counts.pop(Noise.STALL), f": {Noise.STALL}$"),
        (lambda report: setattr(report, "outcome", StreamCounts()), "stream"),
        (lambda report: report.problems.append("TimeoutError"), "TimeoutError"),
    ],
)
def test_each_failure_is_reported(mutate: Callable[[SoakReport], None], pattern: str) -> None:
    report = passing_report()
    mutate(report)
    (failure,) = report.failures()
    assert re.search(pattern, failure) and failure in render(report)


def test_short_run_may_omit_a_kind_of_noise() -> None:
    report = passing_report(minutes=1.0)
    report.made.counts.pop(Noise.CPU_HOG)
    assert report.failures() == []


def test_injected_xids_match_the_signal_table() -> None:
    table = load_signal_table()
    for code in APPLICATION_XIDS:
        cls = table.rule(f"xid:{code}").cls
        expected = (SignalClass.IGNORE,) if code in IGNORED_XIDS else (SignalClass.RESTART_RANK, SignalClass.SUSPECT)
        assert cls in expected
