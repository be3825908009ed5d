"""How a rank's heartbeat (working, pausing or stalled) confirms or clears the signals of its GPU."""

import math

import pytest

from tests.unit.watchdog.policy.trackers import WALL, bindings, make_tracker
from watchdog.heartbeat.layout import Granularity, PageSnapshot, Phase
from watchdog.heartbeat.monitor import HeartbeatMonitor
from watchdog.policy.verdict import Verdict


def idle(now):
    return {"phase": Phase.IDLE, "sequence": round(now * 20)}


def stepping(now):
    return {"phase": Phase.DECODE, "sequence": round(now * 20), "step": round(now * 10)}


def pausing(usual, start, end=math.inf, **announced):
    return lambda now: usual(start) | announced if start <= now < end else usual(now)


def simulate(tracker, rank_page, peer_page, inject, end):
    """Run for `end` seconds with rank 0 on GPU `a`. Return (time, verdict, signal) of enforced verdicts but hangs."""
    heartbeats, enforced = HeartbeatMonitor(), []
    for now in (tick / 10 for tick in range(10 * end)):
        heartbeats._read_page = lambda binding, now=now: PageSnapshot(
            binding.rank, binding.incarnation, 100 + binding.rank, 0, Granularity.DEVICE, epoch=1,
            **(peer_page if binding.rank else rank_page)(now),
        )  # fmt: skip
        heartbeats.observe(tracker.bindings, tracker, now)
        inject(now)
        enforced += [(now, update.verdict, update.signal) for update in tracker.evaluate(now, WALL + now) if update.act]
    return [entry for entry in enforced if entry[2] != "hung"]


def after_xid(tmp_path, rank_page, peer_page):
    tracker = make_tracker(tmp_path)
    return simulate(
        tracker, rank_page, peer_page, lambda now: now == 2 and tracker.record_event("a", "xid", 31, now), 16
    )


LONG_PROMPT = {"phase": Phase.PREFILL, "allowance_ns": 7 * 10**9}
ANNOUNCED = [{"phase": Phase.COMPILING}, {"phase": Phase.LOADING}, LONG_PROMPT]


@pytest.mark.parametrize("announced", ANNOUNCED)
def test_xid_does_not_restart_rank_in_announced_pause(tmp_path, announced):
    assert not after_xid(tmp_path, pausing(idle, 5, 10, **announced), idle)


@pytest.mark.parametrize("announced", [{"phase": Phase.COMPILING}, LONG_PROMPT])
def test_xid_does_not_restart_rank_waiting_for_peer_long_work(tmp_path, announced):
    assert not after_xid(tmp_path, pausing(stepping, 2, 7), pausing(stepping, 2, 7, **announced))


def test_progress_after_xid_clears_the_rank(tmp_path):
    pauses = pausing(stepping, 5, 7)
    assert not after_xid(tmp_path, pauses, pauses)


@pytest.mark.parametrize(("stops_at", "announced", "enforced_at"), [(2, {}, 3), (2.5, {}, 3.5), (2, LONG_PROMPT, 10)])
def test_rank_stalled_by_xid_is_restarted(tmp_path, stops_at, announced, enforced_at):
    stopped = pausing(stepping, stops_at, **announced)
    assert after_xid(tmp_path, stopped, stopped) == [(enforced_at, Verdict.RESTART_RANK, "xid:31")]


def while_wedged(tracker, rank_page, until, end):
    """Simulate `driver_wedged` on GPU `a` from 3 s to `until`."""
    return simulate(
        tracker,
        rank_page,
        rank_page,
        lambda now: tracker.gpu_record("a").log.set_condition("driver_wedged", 3 <= now < until, now),
        end,
    )


@pytest.mark.parametrize(
    "rank_page",
    [stepping, idle, pausing(stepping, 16, 18), *(pausing(stepping, 1, 8, **announced) for announced in ANNOUNCED)],
)
def test_temporarily_blocked_driver_excludes_no_gpu(tmp_path, rank_page):
    tracker = make_tracker(tmp_path)
    assert not while_wedged(tracker, rank_page, 15, 22)
    assert tracker.gpus["a"].assessment.verdict is Verdict.OK


def waiting(now):
    """The rank sends heartbeats but makes no progress."""
    return stepping(now) | {"step": round(min(now, 1.8) * 10)}


@pytest.mark.parametrize(
    ("rank_page", "enforced_at"),
    [
        (pausing(stepping, 1.8), 3),
        (pausing(idle, 1.8), 3),
        (waiting, 3),
        (pausing(stepping, 6), 7),
        (pausing(stepping, 2, **LONG_PROMPT), 10),
        (pausing(stepping, 2, phase=Phase.COMPILING), 28),
        (idle, 28),
    ],
)
def test_wedged_gpu_is_excluded_when_its_rank_stalls_or_after_timeout(tmp_path, rank_page, enforced_at):
    assert while_wedged(make_tracker(tmp_path), rank_page, math.inf, 30) == [
        (enforced_at, Verdict.EXCLUDE, "driver_wedged")
    ]


def test_worker_node_excludes_wedged_gpu_only_after_timeout(tmp_path):
    tracker, heartbeats, enforced = make_tracker(tmp_path), HeartbeatMonitor(), []
    for now in range(30):
        heartbeats.observe(tracker.bindings, tracker, now)
        tracker.gpu_record("a").log.set_condition("driver_wedged", now >= 3, now)
        enforced += [(now, update.verdict) for update in tracker.evaluate(now, WALL + now) if update.act]
    assert enforced == [(28, Verdict.EXCLUDE)]


def test_wedged_gpu_without_rank_is_unresponsive_but_not_failed(tmp_path):
    tracker = make_tracker(tmp_path)
    tracker.set_bindings(bindings("b", "c"))
    assert not while_wedged(tracker, idle, math.inf, 15)
    assert tracker.unresponsive_reason("a")


def test_excluded_wedged_gpu_serves_probation_without_its_rank(tmp_path):
    tracker = make_tracker(tmp_path)
    while_wedged(tracker, pausing(stepping, 1), 4, 5)
    tracker.set_bindings(bindings("b", "c", epoch=2, incarnation=20))
    assert not tracker.evaluate(60.0, WALL + 60)
    assert [update.verdict for update in tracker.evaluate(65.0, WALL + 65)] == [Verdict.OK]
