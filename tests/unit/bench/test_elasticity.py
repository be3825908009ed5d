"""What the benchmark of elasticity makes of events, traffic and processes. It measures nothing here."""

from __future__ import annotations

import os
from collections.abc import Mapping
from dataclasses import replace
from typing import Any

import pytest

from bench.elasticity import benchmark
from bench.elasticity.report import ElasticityReport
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
from bench.lib.process_stats import RANK_ROLE, RESOURCE_NAMES, Footprint, ProcessStats, descendants, parse_role
from elastic_daemon.cli.drill.report import SchedulingDelay
from tests.unit.bench.reports import shown
from tests.unit.cli.drill_stream import stream_of as stream


def traffic(*waits: tuple[float, float, int]) -> TokenTimeline:
    found = TokenTimeline()
    for begin, end, count in waits:
        found.add(begin, end, count)
    return found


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


def test_longest_wait_counts_waits_that_lie_in_the_window_in_part() -> None:
    found = traffic((0.0, 1.0, 1), (0.5, 2.5, 1), (2.5, 2.9, 1), (4.0, 9.0, 1))
    assert found.max_gap(Window(1.5, 2.0)) == 2.0  # it began before and ended after
    assert found.max_gap(Window(2.6, 3.5)) == pytest.approx(0.4)
    assert found.max_gap(Window(3.0, 3.9)) == 0.0
    assert found.max_gap(Window(3.0, 4.1)) == 5.0


def test_rate_counts_tokens_by_their_arrival() -> None:
    found = traffic((0.0, 1.0, 1), (0.0, 1.5, 2), (1.0, 3.0, 4))
    assert found.throughput(Window(1.0, 3.0)) == 3.0  # what came at 1.0 is of the window before
    with pytest.raises(ValueError, match="no rate"):
        found.throughput(Window(1.0, 1.0))


def test_calm_windows_leave_out_the_rest() -> None:
    assert traffic((0.0, 0.4, 1), (0.4, 1.2, 1), (1.2, 2.2, 1)).max_gaps(Window(0.0, 2.2), 1.0) == pytest.approx(
        [0.8, 1.0]
    )


def test_outcome_tells_lost_refused_and_changed_apart() -> None:
    outcome = StreamCounts()
    outcome.record(stream(1, 2), stream(1, 2))
    assert outcome.failures() == []
    outcome.record(stream(1, 2), stream(1, error="ReadError: "))
    outcome.record(stream(1, 2), stream(error="503: try later"))
    outcome.record(stream(1, 2), stream(1, error="503 in the middle"))
    outcome.record(stream(1, 2), stream(1, 3))
    assert (outcome.streams, outcome.lost, outcome.refused, outcome.changed) == (5, 2, 1, 1)
    assert "5 streams: 2 lost, 1 refused, 1 changed, such as ['ReadError: '" in outcome.failures()[0]


def rejoin(**changes: Any) -> GroupChange:
    given = {"kind": ChangeKind.REJOIN, "at": 50.0, "events": REJOIN, "clock_offset_s": -50.0, "delays": []}
    return parse_change(**{**given, **changes})


def test_change_from_the_daemons_events() -> None:
    change = rejoin(
        delays=[
            SchedulingDelay(49.9, 9.0),
            SchedulingDelay(50.05, 0.004),
            SchedulingDelay(52.0, 0.4),
            SchedulingDelay(60.0, 1.0),
        ]
    )
    assert [one.kind for one in change.regroups] == ["shrink", "grow"]
    assert change.completed_at == pytest.approx(53.2)
    assert change.scheduling_delay_s == 0.4
    assert phase_durations(change) == pytest.approx({"until a start": 0.6, "loading": 2.5, "join": 0.1})
    replaced = phase_durations(rejoin(kind=ChangeKind.REPLACEMENT, at=48.0))
    assert replaced == pytest.approx({"until the GPU is known": 0.6, "probation": 2.0, "loading": 2.5, "join": 0.1})
    with pytest.raises(ValueError, match="has not changed"):
        rejoin(events=REJOIN[:2])


def test_seen_by_clients() -> None:
    """10 tokens/s before the kill, 8 while the rank loads, a pause at the kill and a longer one at the join."""
    found = TokenTimeline()
    for n in range(20):
        found.add(48 + (n - 0.5) / 10, 48 + (n + 0.5) / 10, 1)
    found.add(49.95, 50.17, 1)
    for n in range(20):
        found.add(50.6 + (n - 0.5) / 8, 50.6 + (n + 0.5) / 8, 1)
    found.add(53.1, 53.4, 1)
    one = measure_impact(rejoin(), found)
    assert (*one.loss_pause_s, *one.join_pause_s) == pytest.approx((0.22, 0.3))
    assert (one.share, one.whole_pause_s, one.took_s) == pytest.approx((0.8, 0.3, 3.2))
    assert measure_impact(rejoin(kind=ChangeKind.SCALE_DOWN, events=REJOIN[1:3]), found).share is None


def test_what_became_of_a_rank_that_was_struck() -> None:
    verdict = event("verdict", 100.02, act=True, rank=2, gpu="GPU-a")
    got = traffic((49.9, 50.05, 1), (50.0, 50.07, 1), (50.0, 50.3, 1))
    found = fault_timings(2, rejoin(), [verdict, *REJOIN], -50.0, got)
    assert (found["verdict_s"], found["detect_s"]) == pytest.approx((0.02, 0.04))
    assert found["first_token_s"] == pytest.approx(0.3)  # what came at 50.07 had been computed before
    assert (found["named"], found["named_gpus"], found["excluded"]) == ([2], ["GPU-a"], [2])
    assert (found["fence_s"], found["total_s"]) == (0.01, 0.06)
    unseen = fault_timings(2, rejoin(events=REJOIN[3:]), REJOIN[3:], -50.0, got)
    assert (unseen["verdict_s"], unseen["detect_s"], unseen["first_token_s"]) == (None, None, None)


def test_ends_of_changes_in_the_events() -> None:
    assert not rank_excluded(2)(REJOIN[:2])
    assert rank_excluded(2)(REJOIN[:3])
    assert not rank_excluded(1)(REJOIN)
    assert not rank_rejoined(2)(REJOIN[:6])
    assert rank_rejoined(2)(REJOIN)
    assert not rank_rejoined(1)(REJOIN)
    assert not rank_rejoined(2)([REJOIN[-1], REJOIN[4]])  # it grew before the rank was there


def process(role: str, rss: int, sockets: frozenset[int] = frozenset(), **fields: Any) -> ProcessStats:
    return replace(ProcessStats(1, role, rss, rss // 2, 10, 3, sockets), **fields)


def test_footprint_counts_a_shared_socket_once() -> None:
    ranks = [process(RANK_ROLE, 900, frozenset({2, 3})), process(RANK_ROLE, 800, frozenset({3, 4}))]
    one = Footprint.from_processes(
        [process("supervisor", 100, frozenset({1, 2})), *ranks], listeners=frozenset({2, 4, 7})
    )
    assert one.others == {"processes": 2, "descriptors": 20, "sockets": 3, "ports": 2, "threads": 6}
    assert (one.lasting["processes"], one.rss["supervisor"]) == (1, 100)


def test_growth_is_of_whatever_grew_most() -> None:
    before = Footprint.from_processes([process("zygote", 100), process(RANK_ROLE, 1)], frozenset())
    after = Footprint.from_processes(
        [process("zygote", 350, threads=4), process(RANK_ROLE, 9), process("", 1)], frozenset()
    )
    grown = {"processes": 1, "descriptors": 10, "sockets": 0, "ports": 0, "threads": 3, "memory": 250}
    assert after.growth(before) == grown


@pytest.mark.parametrize(
    ("title", "role"),
    [
        ("python -m elastic_daemon.cli serve --port 0", "keeper"),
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


def test_footprint_of_this_process() -> None:
    one = ProcessStats.read(os.getpid())
    assert one.rss >= one.pss > 0
    assert one.descriptors > 2
    assert os.getpid() in descendants(os.getpid())


def change(kind: ChangeKind, **fields: Any) -> ClientImpact:
    given = {"took_s": 4.0, "join_pause_s": (0.1,), "loss_pause_s": (0.1,), "other_pause_s": (), "whole_pause_s": 0.15}
    return ClientImpact(**{"kind": kind, **given, "delay_s": 0.0, "share": 0.8, "phases": {"join": 0.1}, **fields})


def report(*changes: ClientImpact, **fields: Any) -> ElasticityReport:
    footprint = Footprint.from_processes([process("zygote", 100)], frozenset())
    rates = [(100.0, 100.0), (98.0, 100.0)]
    given = {"footprints": {"at the start": footprint, "after": footprint}, "before": rates, "after": rates}
    return ElasticityReport(
        changes=list(changes) or [change(kind) for kind in ChangeKind], **{"calm": [0.1], **given, **fields}
    )


def missed(found: ElasticityReport) -> list[str]:
    return [bar.what for bar in found.thresholds() if bar.value is not None and not bar.met]


def test_all_bars_are_met_by_a_good_run() -> None:
    assert all(bar.met for bar in report().thresholds())
    text = shown(report(outcome=StreamCounts(9)))
    assert "9 streams: 0 lost" in text and "a new GPU appears: join 2 %" in text and "before: 1.000" in text


@pytest.mark.parametrize(
    ("bad", "name"),
    [
        (change(ChangeKind.REJOIN, join_pause_s=(0.3,)), "rejoin: longest wait around the join / undisturbed, p50"),
        (
            change(ChangeKind.SCALE_DOWN, whole_pause_s=0.21),
            "one rank less: longest wait, order to end / undisturbed, worst",
        ),
        (change(ChangeKind.SCALE_UP, share=0.5), "tokens/s while a rank loads / before, median"),
    ],
)
def test_bar_that_is_not_met(bad: ClientImpact, name: str) -> None:
    assert missed(report(bad)) == [name]


def test_a_new_gpu_is_held_against_an_order():
    new = change(ChangeKind.REPLACEMENT, took_s=5.1)
    assert missed(report(new, change(ChangeKind.SCALE_UP, took_s=1.3))) == []
    (name,) = missed(report(new, change(ChangeKind.SCALE_UP, took_s=1.2)))
    assert name.startswith("new GPU")


def test_a_slower_machine_may_take_longer():
    assert missed(report(change(ChangeKind.REJOIN, join_pause_s=(0.3,)), calm=[0.2])) == []


def test_what_was_not_measured_is_not_met() -> None:
    assert not any(bar.met for bar in ElasticityReport().thresholds())


def test_growth_is_a_bar() -> None:
    small, large = (Footprint.from_processes([process("zygote", rss)], frozenset()) for rss in (100, 100 + 17 * 1024))
    assert missed(report(footprints={"a": small, "b": large})) == ["growth of a lasting process's memory, MiB"]
    more = Footprint.from_processes([process("zygote", 100, threads=4)], frozenset())
    assert missed(report(footprints={"a": small, "b": more})) == [f"growth in {RESOURCE_NAMES[-1]}"]


def test_a_daemon_that_was_slower_from_the_start_is_not_worn() -> None:
    before = [(90.0, 100.0), (90.0, 100.0)]
    assert report(before=before, after=[(45.0, 50.0)] * 2).throughput_ratio()[0] == pytest.approx(1.0)
    assert report(before=before, after=[(81.0, 100.0)] * 2).throughput_ratio()[0] == pytest.approx(0.9)


@pytest.mark.parametrize("arguments", [["--cycles", "0"], ["--json", "/nowhere/at/all.json"]])
def test_wrong_arguments(arguments: list[str], capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit) as stopped:
        benchmark.main(arguments)
    assert stopped.value.code == 2
    assert arguments[0] in capsys.readouterr().err
