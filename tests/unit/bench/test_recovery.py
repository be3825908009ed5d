"""The pauses and losses that bench.recovery reports."""

from dataclasses import replace
from typing import Any

import pytest

from bench.lib.group_changes import ChangeKind, GroupChange, Regroup
from bench.lib.load_generator import FaultTrigger, Window
from bench.recovery.kill_plan import KillPhase, PlannedKill
from bench.recovery.report import KillResult, evaluate_kill, max_client_gap, measure_outage
from bench.recovery.stock_restart import StockFailure
from elastic_daemon.cli.drill.report import StreamResult


def stream(*arrivals: float, started: float = 0.0, **fields: Any) -> StreamResult:
    ids = tuple(range(len(arrivals)))
    ended = max(arrivals, default=started)
    result = StreamResult("a", ids, "x" * len(ids), "length", len(ids), None, started, ended, arrivals)
    return replace(result, **fields)


def test_client_gap_counts_waits_that_end_after_the_kill_including_ttft() -> None:
    assert max_client_gap(stream(1.0, 3.0, 3.5, 3.6), killed_at=3.2) == pytest.approx(0.5)
    assert max_client_gap(stream(1.0, 1.1, started=0.2), killed_at=0.5) == pytest.approx(0.8)
    assert max_client_gap(stream(1.0, 1.1, started=0.2), killed_at=1.05) == pytest.approx(0.1)


def test_outage_ends_with_the_first_token_after_the_group_resumes() -> None:
    interrupted = stream(1.0, 2.001, 2.3, 2.4)  # the second token was in transit at the kill
    finished = stream(1.0, 1.5)
    new = stream(2.5, started=2.1)
    assert measure_outage([interrupted, finished, new], killed_at=2.0, resumed_at=2.05) == pytest.approx(0.3)
    assert measure_outage([finished], 2.0, 2.05) is None


def evaluate(phase: KillPhase, streams: list[StreamResult], second_kill_at: float = 1.0) -> KillResult:
    """Evaluate a kill of rank 2 at 1 s, and of rank 3 at `second_kill_at`."""
    events = [
        {"event": "rank_excluded", "time": 101.03, "rank": 2},
        {"event": "rank_excluded", "time": 101.2, "rank": 3},
    ]
    regroup = Regroup(Window(1.03, 1.15), "shrink", {"resume": 0.01, "total": 0.08})
    triggers = {2: FaultTrigger(print), 3: FaultTrigger(print)}
    for trigger, fired_at in zip(triggers.values(), (1.0, second_kill_at), strict=True):
        trigger.fired_at, trigger.fired_at_wall = fired_at, 100 + fired_at
    change = GroupChange(ChangeKind.LOSS, 1.0, (regroup,), None, 0.002)
    return evaluate_kill(PlannedKill(phase, (2, 3)), triggers, [stream(0.5, 0.6, 0.7)], streams, events, change)


def test_evaluate_kill() -> None:
    result = evaluate(KillPhase.EARLY_DECODE, [stream(0.9, 1.2, 1.3)])
    assert result.detections_s == pytest.approx((0.03, 0.2))
    assert (result.gap_s, result.calm_gap_s, result.outage_s) == pytest.approx((0.3, 0.1, 0.2))
    assert evaluate(KillPhase.DURING_RECOVERY, [stream(0.9, 1.3)], 1.1).overlap
    assert not evaluate(KillPhase.DURING_RECOVERY, [stream(0.9, 1.3)], 1.2).overlap


def test_baseline_includes_ttft_for_a_kill_while_idle() -> None:
    idle = evaluate(KillPhase.IDLE, [stream(1.2, 1.3, 1.4, started=1.01)])
    assert (idle.calm_gap_s, idle.gap_s) == pytest.approx((0.5, 0.19))
    assert idle.outage_s is None


def test_stock_failure_counts_running_and_lost_streams() -> None:
    streams = [stream(0.9, error="500"), stream(0.9, ended=1.2), stream(0.8, 1.1), stream(0.8, 0.9)]
    failure = StockFailure.from_streams("Worker", 1.0, [stream(0.5, 0.6)] * 4, streams, True)
    assert failure == StockFailure("Worker", running=2, lost=2, ended=True)
    assert "Worker: 2 of 2" in str(failure) and str(failure) != str(replace(failure, ended=False))
