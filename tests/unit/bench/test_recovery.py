"""The arithmetic of the recovery benchmark. It measures nothing here."""

from __future__ import annotations

import json
from collections import Counter
from dataclasses import replace
from importlib import metadata
from pathlib import Path
from typing import Any

import pytest

from bench.lib import stock_plugin
from bench.lib.group_changes import ChangeKind, GroupChange, Regroup
from bench.lib.load_generator import FaultTrigger, StreamCounts, Window
from bench.recovery import benchmark
from bench.recovery.kill_plan import LOSSES_PER_RUN, RANKS, KillPhase, PlannedKill, plan_kills
from bench.recovery.report import KillResult, RecoveryReport, evaluate_kill, max_client_gap, measure_outage
from bench.recovery.stock_restart import COLD_RESTART, PREIMPORTED_RESTART, StockFailure, StockResults
from elastic_daemon.cli.drill.report import StreamResult
from tests.unit.bench.reports import shown


def stream(*arrivals: float, started: float = 0.0, **fields: Any) -> StreamResult:
    ids = tuple(range(len(arrivals)))
    ended = max(arrivals, default=started)
    result = StreamResult("a", ids, "x" * len(ids), "length", len(ids), None, started, ended, arrivals)
    return replace(result, **fields)


@pytest.mark.parametrize("kills", range(1, 41))
def test_plan_has_as_many_kills_as_asked_for(kills: int) -> None:
    lives = plan_kills(kills)
    victims = [[rank for fault in life for rank in fault.ranks] for life in lives]
    assert sum(map(len, victims)) == kills
    assert all(1 <= len(life) <= LOSSES_PER_RUN and len(set(life)) == len(life) for life in victims)


def test_full_plan_covers_all_ranks_and_phases() -> None:
    faults = [fault for life in plan_kills(benchmark.KILLS) for fault in life]
    assert {fault.phase for fault in faults} == set(KillPhase)
    ranks = Counter(rank for fault in faults for rank in fault.ranks)
    assert set(ranks) == set(range(RANKS))
    assert min(ranks.values()) >= 4
    assert len({fault.delay_s for fault in faults if fault.phase is KillPhase.IDLE}) > 2
    for fault in faults:
        assert len(fault.ranks) == (2 if fault.phase in (KillPhase.TWO_AT_ONCE, KillPhase.DURING_RECOVERY) else 1)


def test_wait_counts_silences_that_end_after_the_kill_and_the_first_token_from_its_request() -> None:
    assert max_client_gap(stream(1.0, 3.0, 3.5, 3.6), killed_at=3.2) == pytest.approx(0.5)
    assert max_client_gap(stream(1.0, 1.1, started=0.2), killed_at=0.5) == pytest.approx(0.8)
    assert max_client_gap(stream(1.0, 1.1, started=0.2), killed_at=1.05) == pytest.approx(0.1)


def test_outage_ends_with_the_first_token_after_the_group_resumes() -> None:
    late = stream(1.0, 2.001, 2.3, 2.4)  # the second was on its way when the rank was killed
    over = stream(1.0, 1.5)
    new = stream(2.5, started=2.1)
    assert measure_outage([late, over, new], killed_at=2.0, resumed_at=2.05) == pytest.approx(0.3)
    assert measure_outage([over], 2.0, 2.05) is None


def judged(phase: KillPhase, streams: list[StreamResult], later: float = 1.0) -> KillResult:
    """Rank 2 is killed at 1 s, and rank 3 `later`."""
    events = [
        {"event": "rank_excluded", "time": 101.03, "rank": 2},
        {"event": "rank_excluded", "time": 101.2, "rank": 3},
    ]
    regroup = Regroup(Window(1.03, 1.15), "shrink", {"resume": 0.01, "total": 0.08})
    strikes = {2: FaultTrigger(print), 3: FaultTrigger(print)}
    for strike, at in zip(strikes.values(), (1.0, later), strict=True):
        strike.fired_at, strike.fired_at_wall = at, 100 + at
    change = GroupChange(ChangeKind.LOSS, 1.0, (regroup,), None, 0.002)
    return evaluate_kill(PlannedKill(phase, (2, 3)), strikes, [stream(0.5, 0.6, 0.7)], streams, events, change)


def test_judge() -> None:
    result = judged(KillPhase.EARLY_DECODE, [stream(0.9, 1.2, 1.3)])
    assert result.detections_s == pytest.approx((0.03, 0.2))
    assert (result.gap_s, result.calm_gap_s, result.outage_s) == pytest.approx((0.3, 0.1, 0.2))
    assert judged(KillPhase.DURING_RECOVERY, [stream(0.9, 1.3)], 1.1).overlap
    assert not judged(KillPhase.DURING_RECOVERY, [stream(0.9, 1.3)], 1.2).overlap


def test_first_tokens_count_in_the_undisturbed_run_where_they_do_after_the_kill() -> None:
    idle = judged(KillPhase.IDLE, [stream(1.2, 1.3, 1.4, started=1.01)])
    assert (idle.calm_gap_s, idle.gap_s) == pytest.approx((0.5, 0.19))
    assert idle.outage_s is None


def test_failure_of_stock() -> None:
    streams = [stream(0.9, error="500"), stream(0.9, ended=1.2), stream(0.8, 1.1), stream(0.8, 0.9)]
    found = StockFailure.from_streams("Worker", 1.0, [stream(0.5, 0.6)] * 4, streams, True)
    assert str(found) == "SIGKILL of a Worker: 2 of 2 running requests lost, server ended"


def report(**changes: Any) -> RecoveryReport:
    fault = KillResult(
        PlannedKill(KillPhase.EARLY_DECODE, (0,)), (0.03,), 0.15, 0.05, 0.12, 0.004, ({"total": 0.05},), False
    )
    stock = StockResults([StockFailure("Worker", 2, 2, True)], {COLD_RESTART: 42.0, PREIMPORTED_RESTART: 6.0})
    return RecoveryReport(**{"kills": 1, "faults": [fault], "outcome": StreamCounts(2), "stock": stock, **changes})


@pytest.mark.parametrize(
    ("changes", "problem"),
    [
        ({}, None),
        ({"outcome": StreamCounts(2, lost=1)}, "1 lost"),
        ({"kills": 2}, "only 1 of 2 kills were measured"),
        ({"faults": [replace(report().faults[0], gap_s=0.21)]}, "4.2 times those of undisturbed runs"),
        ({"problems": ["life 1: no return"]}, "no return"),
    ],
)
def test_verdict(changes: dict[str, Any], problem: str | None) -> None:
    wrong = report(**changes).failures()
    assert not wrong if problem is None else (len(wrong) == 1 and problem in wrong[0])


def test_the_report_has_the_restart_beside_the_outage() -> None:
    text = shown(report())
    assert "2 of 2 running requests lost" in text and ">= 200 met" in text
    assert report().speedup(COLD_RESTART) == pytest.approx(350) and report().speedup(
        PREIMPORTED_RESTART
    ) == pytest.approx(50)
    assert report(stock=None).speedup(COLD_RESTART) is None and shown(
        report(stock=StockResults(problems=["it did not start"]))
    )
    body = json.loads(json.dumps(report().to_json()))
    assert body["summary"]["gap_s"]["p50"] == 0.15 and body["faults"][0]["fault"]["phase"] == "decode, early"


@pytest.mark.parametrize("arguments", [["--kills", "0"], ["--json", "/nowhere/at/all.json"]])
def test_wrong_arguments(arguments: list[str], capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit) as stopped:
        benchmark.main(arguments)
    assert stopped.value.code == 2
    assert arguments[0] in capsys.readouterr().err


def test_plugin_is_found_as_an_installed_one(tmp_path: Path) -> None:
    directory = stock_plugin.write_plugin_dist_info(tmp_path / "plugin")
    (found,) = metadata.Distribution.discover(path=[str(directory)])
    (point,) = found.entry_points
    assert (point.group, point.load()) == ("vllm.general_plugins", stock_plugin.register)
