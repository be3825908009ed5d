"""What the benchmark of elasticity makes of events, traffic and processes. It measures nothing here."""

from __future__ import annotations

import os
from collections.abc import Mapping
from dataclasses import replace
from typing import Any

import pytest

from bench import elasticity
from bench.changes import Change, Kind, Seen, change_of, excluded, phases, rejoined, seen, struck
from bench.elastic_report import Elasticity
from bench.footprint import COUNTS, RANKS, Footprint, Process, descendants, role_of
from bench.load import Outcome, Traffic, Window
from elastic_daemon.cli.drill.report import Delay
from tests.unit.bench_report import shown
from tests.unit.drill_stream import stream_of as stream


def traffic(*waits: tuple[float, float, int]) -> Traffic:
    found = Traffic()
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
    assert found.longest_wait(Window(1.5, 2.0)) == 2.0  # it began before and ended after
    assert found.longest_wait(Window(2.6, 3.5)) == pytest.approx(0.4)
    assert found.longest_wait(Window(3.0, 3.9)) == 0.0
    assert found.longest_wait(Window(3.0, 4.1)) == 5.0


def test_rate_counts_tokens_by_their_arrival() -> None:
    found = traffic((0.0, 1.0, 1), (0.0, 1.5, 2), (1.0, 3.0, 4))
    assert found.rate(Window(1.0, 3.0)) == 3.0  # what came at 1.0 is of the window before
    with pytest.raises(ValueError, match="no rate"):
        found.rate(Window(1.0, 1.0))


def test_calm_windows_leave_out_the_rest() -> None:
    assert traffic((0.0, 0.4, 1), (0.4, 1.2, 1), (1.2, 2.2, 1)).windows(Window(0.0, 2.2), 1.0) == pytest.approx(
        [0.8, 1.0]
    )


def test_outcome_tells_lost_refused_and_changed_apart() -> None:
    outcome = Outcome()
    outcome.count(stream(1, 2), stream(1, 2))
    assert outcome.wrong() == []
    outcome.count(stream(1, 2), stream(1, error="ReadError: "))
    outcome.count(stream(1, 2), stream(error="503: try later"))
    outcome.count(stream(1, 2), stream(1, error="503 in the middle"))
    outcome.count(stream(1, 2), stream(1, 3))
    assert (outcome.streams, outcome.lost, outcome.refused, outcome.changed) == (5, 2, 1, 1)
    assert "5 streams: 2 lost, 1 refused, 1 changed, such as ['ReadError: '" in outcome.wrong()[0]


def rejoin(**changes: Any) -> Change:
    given = {"kind": Kind.REJOIN, "at": 50.0, "events": REJOIN, "clock_s": -50.0, "delays": []}
    return change_of(**{**given, **changes})


def test_change_from_the_daemons_events() -> None:
    change = rejoin(delays=[Delay(49.9, 9.0), Delay(50.05, 0.004), Delay(52.0, 0.4), Delay(60.0, 1.0)])
    assert [one.kind for one in change.regroups] == ["shrink", "grow"]
    assert change.full_at == pytest.approx(53.2)
    assert change.delay == 0.4
    assert phases(change) == pytest.approx({"until a start": 0.6, "loading": 2.5, "join": 0.1})
    replaced = phases(rejoin(kind=Kind.REPLACEMENT, at=48.0))
    assert replaced == pytest.approx({"until the GPU is known": 0.6, "probation": 2.0, "loading": 2.5, "join": 0.1})
    with pytest.raises(ValueError, match="has not changed"):
        rejoin(events=REJOIN[:2])


def test_seen_by_clients() -> None:
    """10 tokens/s before the kill, 8 while the rank loads, a pause at the kill and a longer one at the join."""
    found = Traffic()
    for n in range(20):
        found.add(48 + (n - 0.5) / 10, 48 + (n + 0.5) / 10, 1)
    found.add(49.95, 50.17, 1)
    for n in range(20):
        found.add(50.6 + (n - 0.5) / 8, 50.6 + (n + 0.5) / 8, 1)
    found.add(53.1, 53.4, 1)
    one = seen(rejoin(), found)
    assert (*one.loss_pause_s, *one.join_pause_s) == pytest.approx((0.22, 0.3))
    assert (one.share, one.whole_pause_s, one.took_s) == pytest.approx((0.8, 0.3, 3.2))
    assert seen(rejoin(kind=Kind.DOWN, events=REJOIN[1:3]), found).share is None


def test_what_became_of_a_rank_that_was_struck() -> None:
    verdict = event("verdict", 100.02, act=True, rank=2, gpu="GPU-a")
    got = traffic((49.9, 50.05, 1), (50.0, 50.07, 1), (50.0, 50.3, 1))
    found = struck(2, rejoin(), [verdict, *REJOIN], -50.0, got)
    assert (found["verdict_s"], found["detect_s"]) == pytest.approx((0.02, 0.04))
    assert found["first_token_s"] == pytest.approx(0.3)  # what came at 50.07 had been computed before
    assert (found["named"], found["named_gpus"], found["excluded"]) == ([2], ["GPU-a"], [2])
    assert (found["fence_s"], found["total_s"]) == (0.01, 0.06)
    unseen = struck(2, rejoin(events=REJOIN[3:]), REJOIN[3:], -50.0, got)
    assert (unseen["verdict_s"], unseen["detect_s"], unseen["first_token_s"]) == (None, None, None)


def test_ends_of_changes_in_the_events() -> None:
    assert not excluded(2)(REJOIN[:2])
    assert excluded(2)(REJOIN[:3])
    assert not excluded(1)(REJOIN)
    assert not rejoined(2)(REJOIN[:6])
    assert rejoined(2)(REJOIN)
    assert not rejoined(1)(REJOIN)
    assert not rejoined(2)([REJOIN[-1], REJOIN[4]])  # it grew before the rank was there


def process(role: str, rss: int, sockets: frozenset[int] = frozenset(), **fields: Any) -> Process:
    return replace(Process(1, role, rss, rss // 2, 10, 3, sockets), **fields)


def test_footprint_counts_a_shared_socket_once() -> None:
    ranks = [process(RANKS, 900, frozenset({2, 3})), process(RANKS, 800, frozenset({3, 4}))]
    one = Footprint.of([process("supervisor", 100, frozenset({1, 2})), *ranks], listeners=frozenset({2, 4, 7}))
    assert one.others == {"processes": 2, "descriptors": 20, "sockets": 3, "ports": 2, "threads": 6}
    assert (one.lasting["processes"], one.rss["supervisor"]) == (1, 100)


def test_growth_is_of_whatever_grew_most() -> None:
    before = Footprint.of([process("zygote", 100), process(RANKS, 1)], frozenset())
    after = Footprint.of([process("zygote", 350, threads=4), process(RANKS, 9), process("", 1)], frozenset())
    grown = {"processes": 1, "descriptors": 10, "sockets": 0, "ports": 0, "threads": 3, "memory": 250}
    assert after.growth(before) == grown


@pytest.mark.parametrize(
    ("title", "role"),
    [
        ("python -m elastic_daemon.cli serve --port 0", "keeper"),
        ("elastic-daemon: supervisor", "supervisor"),
        ("elastic-daemon: front end ", "front end"),
        ("elastic-daemon: zygote", "zygote"),
        ("elastic-daemon: rank 3", RANKS),
        ("python -m watchdog.cli run --runtime-dir /x", "watchdog"),
        ("sleep 5", ""),
    ],
)
def test_role_from_the_command_line(title: str, role: str) -> None:
    assert role_of(title) == role


def test_footprint_of_this_process() -> None:
    one = Process.of(os.getpid())
    assert one.rss >= one.pss > 0
    assert one.descriptors > 2
    assert os.getpid() in descendants(os.getpid())


def change(kind: Kind, **fields: Any) -> Seen:
    given = {"took_s": 4.0, "join_pause_s": (0.1,), "loss_pause_s": (0.1,), "other_pause_s": (), "whole_pause_s": 0.15}
    return Seen(**{"kind": kind, **given, "delay_s": 0.0, "share": 0.8, "phases": {"join": 0.1}, **fields})


def report(*changes: Seen, **fields: Any) -> Elasticity:
    footprint = Footprint.of([process("zygote", 100)], frozenset())
    rates = [(100.0, 100.0), (98.0, 100.0)]
    given = {"footprints": {"at the start": footprint, "after": footprint}, "before": rates, "after": rates}
    return Elasticity(changes=list(changes) or [change(kind) for kind in Kind], **{"calm": [0.1], **given, **fields})


def missed(found: Elasticity) -> list[str]:
    return [bar.what for bar in found.bars() if bar.value is not None and not bar.met]


def test_all_bars_are_met_by_a_good_run() -> None:
    assert all(bar.met for bar in report().bars())
    text = shown(report(outcome=Outcome(9)))
    assert "9 streams: 0 lost" in text and "a new GPU appears: join 2 %" in text and "before: 1.000" in text


@pytest.mark.parametrize(
    ("bad", "name"),
    [
        (change(Kind.REJOIN, join_pause_s=(0.3,)), "rejoin: longest wait around the join / undisturbed, p50"),
        (change(Kind.DOWN, whole_pause_s=0.21), "one rank less: longest wait, order to end / undisturbed, worst"),
        (change(Kind.UP, share=0.5), "tokens/s while a rank loads / before, median"),
    ],
)
def test_bar_that_is_not_met(bad: Seen, name: str) -> None:
    assert missed(report(bad)) == [name]


def test_a_new_gpu_is_held_against_an_order():
    new = change(Kind.REPLACEMENT, took_s=5.1)
    assert missed(report(new, change(Kind.UP, took_s=1.3))) == []
    (name,) = missed(report(new, change(Kind.UP, took_s=1.2)))
    assert name.startswith("new GPU")


def test_a_slower_machine_may_take_longer():
    assert missed(report(change(Kind.REJOIN, join_pause_s=(0.3,)), calm=[0.2])) == []


def test_what_was_not_measured_is_not_met() -> None:
    assert not any(bar.met for bar in Elasticity().bars())


def test_growth_is_a_bar() -> None:
    small, large = (Footprint.of([process("zygote", rss)], frozenset()) for rss in (100, 100 + 17 * 1024))
    assert missed(report(footprints={"a": small, "b": large})) == ["growth of a lasting process's memory, MiB"]
    more = Footprint.of([process("zygote", 100, threads=4)], frozenset())
    assert missed(report(footprints={"a": small, "b": more})) == [f"growth in {COUNTS[-1]}"]


def test_a_daemon_that_was_slower_from_the_start_is_not_worn() -> None:
    before = [(90.0, 100.0), (90.0, 100.0)]
    assert report(before=before, after=[(45.0, 50.0)] * 2).worn()[0] == pytest.approx(1.0)
    assert report(before=before, after=[(81.0, 100.0)] * 2).worn()[0] == pytest.approx(0.9)


@pytest.mark.parametrize("arguments", [["--cycles", "0"], ["--json", "/nowhere/at/all.json"]])
def test_wrong_arguments(arguments: list[str], capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit) as stopped:
        elasticity.main(arguments)
    assert stopped.value.code == 2
    assert arguments[0] in capsys.readouterr().err
