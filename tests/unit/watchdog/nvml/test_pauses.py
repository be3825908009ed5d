"""What a rank's page says about a signal of its GPU: whether it works, pauses or stands still."""

import math

import pytest

from tests.unit.watchdog.policy.test_tracker import WALL, bindings, docket
from watchdog.heartbeat.layout import Granularity, PageSnapshot, Phase
from watchdog.heartbeat.monitor import HeartbeatMonitor
from watchdog.policy.verdict import Verdict


class NoRas:
    def unresponsive_pids(self, hang_suspected, now, epoch):
        return frozenset()


def idle(now):
    return {"phase": Phase.IDLE, "sequence": round(now * 20)}


def stepping(now):
    return {"phase": Phase.DECODE, "sequence": round(now * 20), "step": round(now * 10)}


def pausing(usual, begin, end=math.inf, **announced):
    return lambda now: usual(begin) | announced if begin <= now < end else usual(now)


def play(case, mine, theirs, happen, end):
    """Rank 0 on GPU `a` has the pages of `mine`. Returns what is acted on but hangs: time, verdict and signal."""
    heartbeats, acts = HeartbeatMonitor(NoRas()), []
    for now in (turn / 10 for turn in range(10 * end)):
        heartbeats._read_page = lambda one, now=now: PageSnapshot(
            one.rank, one.incarnation, 100 + one.rank, 0, Granularity.DEVICE, epoch=1,
            **(theirs if one.rank else mine)(now),
        )  # fmt: skip
        heartbeats.observe(case.bindings, case, now)
        happen(now)
        acts += [(now, one.verdict, one.signal) for one in case.evaluate(now, WALL + now) if one.act]
    return [act for act in acts if act[2] != "hung"]


def after_xid(tmp_path, mine, theirs):
    case = docket(tmp_path)
    return play(case, mine, theirs, lambda now: now == 2 and case.record_event("a", "xid", 31, now), 16)


LONG_PROMPT = {"phase": Phase.PREFILL, "allowance_ns": 7 * 10**9}
ANNOUNCED = [{"phase": Phase.COMPILING}, {"phase": Phase.LOADING}, LONG_PROMPT]


@pytest.mark.parametrize("announced", ANNOUNCED)
def test_an_xid_restarts_no_rank_for_a_pause_that_it_has_announced(tmp_path, announced):
    assert not after_xid(tmp_path, pausing(idle, 5, 10, **announced), idle)


@pytest.mark.parametrize("announced", [{"phase": Phase.COMPILING}, LONG_PROMPT])
def test_an_xid_restarts_no_rank_that_waits_for_the_long_work_of_a_peer(tmp_path, announced):
    assert not after_xid(tmp_path, pausing(stepping, 2, 7), pausing(stepping, 2, 7, **announced))


def test_a_rank_that_goes_on_after_an_xid_is_cleared_of_it(tmp_path):
    pauses = pausing(stepping, 5, 7)
    assert not after_xid(tmp_path, pauses, pauses)


@pytest.mark.parametrize(("stops", "announced", "goes"), [(2, {}, 3), (2.5, {}, 3.5), (2, LONG_PROMPT, 10)])
def test_a_rank_that_an_xid_has_stopped_is_restarted(tmp_path, stops, announced, goes):
    stopped = pausing(stepping, stops, **announced)
    assert after_xid(tmp_path, stopped, stopped) == [(goes, Verdict.RESTART_RANK, "xid:31")]


def while_wedged(case, mine, until, end):
    """The driver is found to be wedged on `a` at 3 s."""
    return play(
        case,
        mine,
        mine,
        lambda now: case.gpu_record("a").log.set_condition("driver_wedged", 3 <= now < until, now),
        end,
    )


@pytest.mark.parametrize(
    "mine",
    [stepping, idle, pausing(stepping, 16, 18), *(pausing(stepping, 1, 8, **announced) for announced in ANNOUNCED)],
)
def test_a_driver_that_is_held_for_a_while_costs_no_gpu(tmp_path, mine):
    case = docket(tmp_path)
    assert not while_wedged(case, mine, 15, 22)
    assert case.gpus["a"].assessment.verdict is Verdict.OK


def waiting(now):
    """It beats, and does not get on."""
    return stepping(now) | {"step": round(min(now, 1.8) * 10)}


@pytest.mark.parametrize(
    ("mine", "goes"),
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
def test_a_wedged_gpu_goes_as_soon_as_its_rank_stands_still_and_else_in_the_end(tmp_path, mine, goes):
    assert while_wedged(docket(tmp_path), mine, math.inf, 30) == [(goes, Verdict.EXCLUDE, "driver_wedged")]


def test_a_further_host_gives_a_wedged_driver_its_time(tmp_path):
    case, heartbeats, acts = docket(tmp_path), HeartbeatMonitor(NoRas()), []
    for now in range(30):
        heartbeats.observe(case.bindings, case, now)
        case.gpu_record("a").log.set_condition("driver_wedged", now >= 3, now)
        acts += [(now, one.verdict) for one in case.evaluate(now, WALL + now) if one.act]
    assert acts == [(28, Verdict.EXCLUDE)]


def test_a_wedged_gpu_without_a_rank_gets_none_and_has_not_failed_yet(tmp_path):
    case = docket(tmp_path)
    case.set_bindings(bindings("b", "c"))
    assert not while_wedged(case, idle, math.inf, 15)
    assert case.unresponsive_reason("a")


def test_a_wedged_gpu_that_was_excluded_stays_out_without_its_rank(tmp_path):
    case = docket(tmp_path)
    while_wedged(case, pausing(stepping, 1), 4, 5)
    case.set_bindings(bindings("b", "c", epoch=2, incarnation=20))
    assert not case.evaluate(60.0, WALL + 60)
    assert [one.verdict for one in case.evaluate(65.0, WALL + 65)] == [Verdict.OK]
