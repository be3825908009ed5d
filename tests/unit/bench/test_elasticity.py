"""The evaluation of events, token arrivals and process statistics in bench.elasticity."""

import os
import re
from collections.abc import Mapping
from dataclasses import replace
from typing import Any

import pytest

from bench.elasticity import benchmark
from bench.elasticity.report import (
    MAX_GAP_RATIO,
    MAX_GROWTH_MIB,
    MAX_REPLACEMENT_RATIO,
    MIN_THROUGHPUT_WHILE_LOADING,
    ElasticityReport,
)
from bench.lib.group_changes import (
    ChangeKind,
    ClientImpact,
    GroupChange,
    fault_timings,
    measure_impact,
    parse_change,
    phase_durations,
    rank_excluded,
    rank_rejoined,
)
from bench.lib.load_generator import StreamCounts, TokenTimeline, Window
from bench.lib.process_stats import MASTER_ROLE, RANK_ROLE, Footprint, ProcessStats, descendants, parse_role
from elastic_daemon.cli.drill.report import SchedulingDelay
from tests.unit.bench.reports import missed_targets, render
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


def process(role: str, rss: int, sockets: frozenset[int] = frozenset(), **fields: Any) -> ProcessStats:
    return replace(ProcessStats(1, role, rss, rss // 2, 10, 3, sockets), **fields)


def footprint_of(*processes: ProcessStats, listeners: frozenset[int] = frozenset()) -> Footprint:
    return Footprint.from_processes(processes, listeners)


def test_footprint_counts_a_shared_socket_once() -> None:
    ranks = process(RANK_ROLE, 900, frozenset({2, 3})), process(RANK_ROLE, 800, frozenset({3, 4}))
    footprint = footprint_of(process("supervisor", 100, frozenset({1, 2})), *ranks, listeners=frozenset({2, 4, 7}))
    assert footprint.others == {"processes": 2, "descriptors": 20, "sockets": 3, "ports": 2, "threads": 6}
    assert (footprint.lasting["processes"], footprint.rss["supervisor"]) == (1, 100)


def test_growth_is_the_maximum_over_process_kinds() -> None:
    before = footprint_of(process("zygote", 100), process(RANK_ROLE, 1))
    after = footprint_of(process("zygote", 350, threads=4), process(RANK_ROLE, 9), process("", 1))
    expected = {"processes": 1, "descriptors": 10, "sockets": 0, "ports": 0, "threads": 3, "memory": 250}
    assert after.growth(before) == expected


@pytest.mark.parametrize(
    ("title", "role"),
    [
        ("python -m elastic_daemon.cli serve --port 0", MASTER_ROLE),
        ("elastic-daemon: supervisor", "supervisor"),
        ("elastic-daemon: front end ", "front end"),
        ("elastic-daemon: zygote", "zygote"),
        ("elastic-daemon: rank 3", RANK_ROLE),
        ("python -m watchdog.cli run --runtime-dir /x", "watchdog"),
        ("sleep 5", ""),
    ],
)
def test_role_from_the_command_line(title: str, role: str) -> None:
    assert parse_role(title) == role


def test_stats_of_this_process() -> None:
    stats = ProcessStats.read(os.getpid())
    assert stats.rss >= stats.pss > 0
    assert stats.descriptors > 2
    assert os.getpid() in descendants(os.getpid())


def make_impact(kind: ChangeKind, **fields: Any) -> ClientImpact:
    return replace(ClientImpact(kind, 4.0, (0.1,), (0.1,), (), 0.15, 0.0, 0.8, {"join": 0.1}), **fields)


def make_report(*changes: ClientImpact, **fields: Any) -> ElasticityReport:
    footprints = dict.fromkeys(("at the start", "after"), footprint_of(process("zygote", 100)))
    rates = [(100.0, 100.0), (98.0, 100.0)]
    report = ElasticityReport(calm=[0.1], footprints=footprints, before=rates, after=rates)
    return replace(report, changes=list(changes or map(make_impact, ChangeKind)), **fields)


def test_good_run_meets_all_targets() -> None:
    assert all(target.met for target in make_report().thresholds())
    text = render(make_report(outcome=StreamCounts(9)))
    assert str(StreamCounts(9)) in text and "join 2 %" in text and " 1.000" in text


@pytest.mark.parametrize(
    ("impact", "missed"),
    [
        (make_impact(ChangeKind.REJOIN, join_pause_s=(0.3,)), (MAX_GAP_RATIO, 3)),
        (make_impact(ChangeKind.SCALE_DOWN, whole_pause_s=0.21), (MAX_GAP_RATIO, 2.1)),
        (make_impact(ChangeKind.SCALE_UP, share=0.5), (MIN_THROUGHPUT_WHILE_LOADING, 0.5)),
    ],
)
def test_bad_change_misses_one_target(impact: ClientImpact, missed: tuple[float, float]) -> None:
    assert missed_targets(make_report(impact)) == [missed]


def test_gpu_replacement_is_compared_with_scaling_up():
    replacement = make_impact(ChangeKind.REPLACEMENT, took_s=5.1)
    assert missed_targets(make_report(replacement, make_impact(ChangeKind.SCALE_UP, took_s=1.3))) == []
    (missed,) = missed_targets(make_report(replacement, make_impact(ChangeKind.SCALE_UP, took_s=1.2)))
    assert missed == pytest.approx((MAX_REPLACEMENT_RATIO, 3.1 / 1.2))


def test_targets_scale_with_the_baseline():
    assert missed_targets(make_report(make_impact(ChangeKind.REJOIN, join_pause_s=(0.3,)), calm=[0.2])) == []


def test_unmeasured_targets_are_missed() -> None:
    assert not any(target.met for target in ElasticityReport().thresholds())


def test_memory_and_thread_growth_miss_their_targets() -> None:
    small, large = (footprint_of(process("zygote", rss)) for rss in (100, 100 + 17 * 1024))
    assert missed_targets(make_report(footprints={"a": small, "b": large})) == [(MAX_GROWTH_MIB, 17)]
    report = make_report(footprints={"a": small, "b": footprint_of(process("zygote", 100, threads=4))})
    (target,) = (target for target in report.thresholds() if not target.met)
    assert "threads" in target.what and (target.limit, target.value) == (0, 1)


def test_throughput_ratio_is_normalized_by_the_control_daemon() -> None:
    before = [(90.0, 100.0), (90.0, 100.0)]
    assert make_report(before=before, after=[(45.0, 50.0)] * 2).throughput_ratio()[0] == pytest.approx(1.0)
    assert make_report(before=before, after=[(81.0, 100.0)] * 2).throughput_ratio()[0] == pytest.approx(0.9)


@pytest.mark.parametrize("argv", [["--cycles", "0"], ["--json", "/nowhere/at/all.json"]])
def test_invalid_arguments(argv: list[str], capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit) as exit_info:
        benchmark.main(argv)
    assert exit_info.value.code == 2
    assert argv[0] in capsys.readouterr().err
