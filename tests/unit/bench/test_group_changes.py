"""The statistics that benchmarks compute from events and token arrivals."""

import re
from collections.abc import Mapping
from typing import Any

import pytest

from bench.lib.group_changes import (
    ChangeKind,
    GroupChange,
    fault_timings,
    measure_impact,
    parse_change,
    phase_durations,
    rank_excluded,
    rank_rejoined,
)
from bench.lib.load_generator import StreamCounts, TokenTimeline, Window
from elastic_daemon.cli.drill.report import SchedulingDelay
from tests.unit.cli.drill_stream import stream_of as stream


def make_timeline(*gaps: tuple[float, float, int]) -> TokenTimeline:
    timeline = TokenTimeline()
    for gap in gaps:
        timeline.add(*gap)
    return timeline


def event(name: str, time: float, **fields: Any) -> dict[str, Any]:
    return {"event": name, "time": time, **fields}


REJOIN: list[Mapping[str, Any]] = [
    event("rank_excluded", 100.04, rank=2),
    event("recovery_started", 100.04),
    event("recovery_done", 100.10, kind="shrink", seconds={"fence": 0.01, "resume": 0.02, "total": 0.06}),
    event("rank_starting", 100.60, rank=2),
    event("rank_standby", 103.10, rank=2),
    event("recovery_started", 103.15),
    event("recovery_done", 103.20, kind="grow", seconds={"fence": 0.02, "total": 0.05}),
]


def test_max_gap_counts_gaps_that_overlap_the_window() -> None:
    timeline = make_timeline((0.0, 1.0, 1), (0.5, 2.5, 1), (2.5, 2.9, 1), (4.0, 9.0, 1))
    assert timeline.max_gap(Window(1.5, 2.0)) == 2.0  # spans the whole window
    assert timeline.max_gap(Window(2.6, 3.5)) == pytest.approx(0.4)
    assert timeline.max_gap(Window(3.0, 3.9)) == 0.0
    assert timeline.max_gap(Window(3.0, 4.1)) == 5.0


def test_throughput_counts_tokens_by_arrival_time() -> None:
    timeline = make_timeline((0.0, 1.0, 1), (0.0, 1.5, 2), (1.0, 3.0, 4))
    assert timeline.throughput(Window(1.0, 3.0)) == 3.0  # the token at 1.0 belongs to the previous window
    with pytest.raises(ValueError, match="0 s"):
        timeline.throughput(Window(1.0, 1.0))


def test_max_gaps_omits_an_incomplete_last_interval() -> None:
    timeline = make_timeline((0.0, 0.4, 1), (0.4, 1.2, 1), (1.2, 2.2, 1))
    assert timeline.max_gaps(Window(0.0, 2.2), 1.0) == pytest.approx([0.8, 1.0])


def test_stream_counts_distinguish_lost_refused_and_changed() -> None:
    outcome = StreamCounts()
    outcome.record(stream(1, 2), stream(1, 2))
    assert outcome.failures() == []
    errors = [stream(1, error="ReadError: "), stream(error="503: try later"), stream(1, error="503 in the middle")]
    outcome.record_all([stream(1, 2)] * 4, [*errors, stream(1, 3)])
    assert (outcome.streams, outcome.lost, outcome.refused, outcome.changed) == (5, 2, 1, 1)
    (failure,) = outcome.failures()
    assert re.findall(r"\d+", failure)[:4] == ["5", "2", "1", "1"] and "ReadError" in failure


def rejoin(**overrides: Any) -> GroupChange:
    defaults = {"kind": ChangeKind.REJOIN, "started_at": 50.0, "events": REJOIN, "offset_s": -50.0, "delays": []}
    return parse_change(**{**defaults, **overrides})


def test_change_is_parsed_from_events() -> None:
    delays = (49.9, 9.0), (50.05, 0.004), (52.0, 0.4), (60.0, 1.0)
    change = rejoin(delays=[SchedulingDelay(*delay) for delay in delays])
    assert [regroup.kind for regroup in change.regroups] == ["shrink", "grow"]
    assert change.completed_at == pytest.approx(53.2)
    assert change.scheduling_delay_s == 0.4
    assert phase_durations(change) == pytest.approx({"until a start": 0.6, "loading": 2.5, "join": 0.1})
    replaced = phase_durations(rejoin(kind=ChangeKind.REPLACEMENT, started_at=48.0))
    assert replaced == pytest.approx({"until the GPU is known": 0.6, "probation": 2.0, "loading": 2.5, "join": 0.1})
    with pytest.raises(ValueError, match=ChangeKind.REJOIN):
        rejoin(events=REJOIN[:2])


def test_client_impact() -> None:
    """10 tokens/s before the kill, 8 while the rank loads, a pause at the kill and a longer one at the join."""
    timeline = make_timeline(
        *((48 + (n - 0.5) / 10, 48 + (n + 0.5) / 10, 1) for n in range(20)),
        (49.95, 50.17, 1),
        *((50.6 + (n - 0.5) / 8, 50.6 + (n + 0.5) / 8, 1) for n in range(20)),
        (53.1, 53.4, 1),
    )
    impact = measure_impact(rejoin(), timeline)
    assert (*impact.loss_pause_s, *impact.join_pause_s) == pytest.approx((0.22, 0.3))
    assert (impact.share, impact.whole_pause_s, impact.took_s) == pytest.approx((0.8, 0.3, 3.2))
    assert measure_impact(rejoin(kind=ChangeKind.SCALE_DOWN, events=REJOIN[1:3]), timeline).share is None


def test_fault_timings() -> None:
    verdict = event("verdict", 100.02, act=True, rank=2, gpu="GPU-a")
    timeline = make_timeline((49.9, 50.05, 1), (50.0, 50.07, 1), (50.0, 50.3, 1))
    timings = fault_timings(2, rejoin(), [verdict, *REJOIN], -50.0, timeline)
    assert (timings["verdict_s"], timings["detect_s"]) == pytest.approx((0.02, 0.04))
    assert timings["first_token_s"] == pytest.approx(0.3)  # the token at 50.07 was computed before the fault
    assert (timings["named"], timings["named_gpus"], timings["excluded"]) == ([2], ["GPU-a"], [2])
    assert (timings["fence_s"], timings["total_s"]) == (0.01, 0.06)
    undetected = fault_timings(2, rejoin(events=REJOIN[3:]), REJOIN[3:], -50.0, timeline)
    assert (undetected["verdict_s"], undetected["detect_s"], undetected["first_token_s"]) == (None, None, None)


def test_exclusion_and_rejoin_predicates() -> None:
    assert not rank_excluded(2)(REJOIN[:2])
    assert rank_excluded(2)(REJOIN[:3])
    assert not rank_excluded(1)(REJOIN)
    assert not rank_rejoined(2)(REJOIN[:6])
    assert rank_rejoined(2)(REJOIN)
    assert not rank_rejoined(1)(REJOIN)
    assert not rank_rejoined(2)([REJOIN[-1], REJOIN[4]])  # the group grew before the rank was on standby
