"""What the soak makes of what it counted."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest

from bench.lib.load_generator import StreamCounts
from bench.lib.noise import APPLICATION_XIDS, IGNORED_XIDS, Noise, NoiseStats
from bench.soak import SoakReport, make_parser
from tests.unit.bench.reports import shown
from watchdog.policy.signals import SignalClass, load_signal_table

QUIET_VERDICT = {"event": "verdict", "verdict": "suspect", "signal": "xid:13", "act": False,
                 "evidence": [{"signal": "xid:13"}, {"signal": "ecc_single_bit"}]}  # fmt: skip


def good(minutes: float = 10.0) -> SoakReport:
    made = NoiseStats(dict.fromkeys(Noise, 5), {"xid:13", "ecc_single_bit"}, 0.55)
    soak = SoakReport(minutes=minutes, made=made, outcome=StreamCounts(1))
    soak.on_event(QUIET_VERDICT)
    return soak


def event(name: str, **fields: Any) -> Callable[[SoakReport], None]:
    return lambda soak: soak.on_event({"id": 1, "time": 0.0, "event": name, **fields})


def test_what_is_seen_and_not_acted_on_is_fine() -> None:
    soak = good()
    event("verdict", verdict="ok", signal=None, act=False)(soak)
    event("verdict", verdict="suspect", signal="straggler", act=False, reason="slow")(soak)
    assert soak.failures() == []
    assert soak.verdicts["suspect xid:13"] == 1


@pytest.mark.parametrize(
    ("spoil", "said"),
    [
        (event("rank_excluded", rank=2, reason="hung"), "'event': 'rank_excluded', 'rank': 2, 'reason': 'hung'"),
        (event("watchdog_down", reason="killed"), "watchdog_down"),
        (event("recovery_started", cause="a fault"), "recovery_started"),
        (
            event("verdict", verdict="restart-rank", signal="hung", act=True, reason="behind"),
            "restart-rank hung: behind",
        ),
        (event("verdict", verdict="drain", signal="xid:74", act=False, reason="x"), "drain xid:74: x (held back)"),
        (lambda soak: setattr(soak, "outcome", StreamCounts(3, changed=1)), "1 changed"),
        (lambda soak: soak.made.expected.add("xid:31"), "not seen: xid:31"),
        (lambda soak: soak.made.counts.pop(Noise.STALL), "not made: stalled rank"),
        (lambda soak: setattr(soak, "outcome", StreamCounts()), "no load"),
        (lambda soak: soak.problems.append("TimeoutError"), "TimeoutError"),
    ],
)
def test_what_is_not_as_it_must_be(spoil: Callable[[SoakReport], None], said: str) -> None:
    soak = good()
    spoil(soak)
    (found,) = soak.failures()
    assert said in found and found in shown(soak)


def test_short_runs_need_not_make_all_noise() -> None:
    soak = good(minutes=1.0)
    soak.made.counts.pop(Noise.CPU_HOG)
    assert soak.failures() == []


def test_the_xids_are_of_programs_and_quiet_ones_are_ignored() -> None:
    table = load_signal_table()
    for code in APPLICATION_XIDS:
        cls = table.rule(f"xid:{code}").cls
        expected = (SignalClass.IGNORE,) if code in IGNORED_XIDS else (SignalClass.RESTART_RANK, SignalClass.SUSPECT)
        assert cls in expected


def test_minutes() -> None:
    assert make_parser().parse_args([]).minutes == 10.0
    assert make_parser().parse_args(["--minutes", "0.5"]).minutes == 0.5
    for text in ("0", "-1", "2000", "x"):
        with pytest.raises(SystemExit):
            make_parser().parse_args(["--minutes", text])
