"""The docket: which rulings are issued when, and that they are not repeated, lost or multiplied."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from watchdog.bindings import Binding, Bindings, parse_bindings
from watchdog.errors import DaemonError
from watchdog.policy.evidence import WindowedCounter
from watchdog.policy.signals import load_signal_table
from watchdog.policy.state import StateStore
from watchdog.policy.tracker import GpuInfo, HealthTracker, Mode, VerdictUpdate
from watchdog.policy.verdict import RankProgress, Verdict, VerdictPolicy

TABLE = load_signal_table()
WALL = 1_790_000_000.0
REBOOT = 2
FINE: dict[str, Any] = {"status": "ok", "recovery": 0, "ecc": 0, "celsius": 40, "reasons": 0}


def bindings(*gpus: str, epoch: int = 1, incarnation: int = 10, least: int = 1, **more: Any) -> Bindings:
    ranks = tuple(Binding(rank, incarnation + rank, gpu) for rank, gpu in enumerate(gpus))
    return Bindings(epoch, ranks, least, **more)


def docket(directory: Path, policy: VerdictPolicy | None = None, mode: Mode = Mode.ACT) -> HealthTracker:
    made = HealthTracker(TABLE, policy or VerdictPolicy(), mode, StateStore.load(directory))
    made.set_bindings(bindings("a", "b", "c", "d"))
    for gpu in "abcd":
        made.gpu_record(gpu).observer.observe(FINE, 0.0)
    return made


def said(rulings: list[VerdictUpdate]) -> list[tuple[object, Verdict, bool]]:
    return [(ruling.target, ruling.verdict, ruling.act) for ruling in rulings]


def test_a_ruling_is_issued_once(tmp_path: Path) -> None:
    case = docket(tmp_path)
    assert case.evaluate(1.0, WALL) == []
    case.record_event("a", "xid", 79, 1.0)
    (ruling,) = case.evaluate(1.0, WALL)
    assert said([ruling]) == [("a", Verdict.EXCLUDE, True)]
    assert ruling.to_json()["gpu"] == "a" and "rank" not in ruling.to_json()
    assert case.evaluate(2.0, WALL + 1) == []
    assert said(case.evaluate(100.0, WALL + 99)) == [("a", Verdict.OK, False)]
    assert case.evaluate(101.0, WALL + 100) == []


def test_the_log_keeps_the_evidence(tmp_path: Path) -> None:
    """The daemon's events have it too, but who looks into a verdict that was not delivered has the log only."""
    case = docket(tmp_path)
    for now in (1.0, 2.0):
        case.record_event("a", "xid", 74, now)
    case.gpu_record("a").log.set_condition("driver_slow", True, 1.5, seconds=0.3)
    (ruling,) = case.evaluate(2.0, WALL)
    line = ruling.to_log_fields()
    assert line["evidence"] == {
        "xid:74": {"first": WALL - 1, "last": WALL, "count": 2},
        "driver_slow": {"first": WALL - 0.5, "last": WALL, "active": True, "detail": {"seconds": 0.3}},
    }
    assert {**line, "evidence": None} == {
        "id": ruling.id, "gpu": "a", "epoch": 1, "verdict": "drain", "signal": "xid:74", "act": True,
        "reason": "NVLink error (2 times)", "evidence": None,
    }  # fmt: skip


def test_errors_of_one_gpu_speak_against_it_and_errors_of_all_against_the_driver(tmp_path: Path) -> None:
    case = docket(tmp_path)
    wrong = {"status": "error", "error": "Unknown Error"}
    case.gpu_record("a").observer.observe(wrong, 1.0)
    for now in (1.0, 22.0):
        case.correlate_gpus("abcd", now)
        case.evaluate(now, WALL)
    assert case.driver_error is None
    assert case.gpus["a"].assessment.signal == "driver_unusable"
    assert case.gpus["a"].assessment.verdict is Verdict.EXCLUDE
    for gpu in "bcd":
        case.gpu_record(gpu).observer.observe(wrong, 30.0)
    for now in (30.0, 200.0):
        case.correlate_gpus("abcd", now)
        case.evaluate(now, WALL + now)
    assert case.driver_error == "all GPUs answer: Unknown Error"
    assert {gpu.assessment.verdict for gpu in case.gpus.values()} == {Verdict.SUSPECT}


def test_a_trouble_of_the_host_drains_nobody(tmp_path: Path) -> None:
    case = docket(tmp_path)
    for gpu in "abcd":
        case.gpu_record(gpu).observer.observe({**FINE, "reasons": 0x88}, 1.0)
    case.correlate_gpus("abcd", 70.0)
    assert not any(ruling.act for ruling in case.evaluate(70.0, WALL))
    case.gpu_record("d").observer.observe(FINE, 71.0)
    case.correlate_gpus("abcd", 71.0)
    assert not any(ruling.act for ruling in case.evaluate(130.0, WALL))
    acting = {ruling.target for ruling in case.evaluate(131.0, WALL) if ruling.act}
    assert len(acting) == 2 and acting < set("abc"), (
        "three that are worse than the fourth: as many go as the breaker lets"
    )


def first_acts(case, read, end):
    """When each GPU is first acted on. `read`: what is special in the reading of a GPU, by its number, at a time.
    As from a child, only readings that have changed arrive."""
    acts = {}
    for now in (turn / 2 for turn in range(2 * end)):
        for number, gpu in enumerate("abcd"):
            if (reading := {**FINE, **read(number, now)}) != case.gpu_record(gpu).observer.reading:
                case.gpu_record(gpu).observer.observe(reading, now)
        case.correlate_gpus("abcd", now)
        acts = {ruling.target: now for ruling in case.evaluate(now, WALL + now) if ruling.act} | acts
    return acts


def fabric(bad):
    return {"fabric": [2 if bad else 3, 0, 0]}


@pytest.mark.parametrize("lag", [0, 1], ids=["together", "in turn"])
@pytest.mark.parametrize("trouble", [fabric, lambda bad: {"reasons": 0x88 * bad}], ids=["fabric", "brake"])
def test_a_trouble_of_the_host_drains_nobody_when_it_begins_or_ends(tmp_path, trouble, lag):
    assert not first_acts(docket(tmp_path), lambda gpu, now: trouble(10 <= now - lag * gpu < 100), 170)


@pytest.mark.parametrize(
    ("bad", "acts"),
    [
        (lambda gpu, now: now >= 10 and (gpu == 0 or now < 20), {"a": 25}),
        (lambda gpu, now: 10 <= now < 20 or (gpu == 0 and now >= 30), {"a": 32}),
        (lambda gpu, now: now >= 10 and gpu < 2, {"a": 12, "b": 12}),
    ],
    ids=["it stays on one", "it comes again on one", "two ends of a link"],
)
def test_a_trouble_that_not_all_have_drains(tmp_path, bad, acts):
    assert first_acts(docket(tmp_path), lambda gpu, now: fabric(bad(gpu, now)), 40) == acts


def test_a_trouble_of_the_host_confirms_nothing_against_a_gpu(tmp_path):
    case = docket(tmp_path)
    first_acts(case, lambda gpu, now: fabric(now >= 1), 10)
    case.record_event("a", "xid", 74, 10.0)
    assert not any(ruling.act for ruling in case.evaluate(10.0, WALL))


@pytest.mark.parametrize(("counter", "burst"), [("replays", 500), ("link_recoveries", 18), ("link_errors", 100_000)])
@pytest.mark.parametrize("again", [False, True], ids=["once", "again and again"])
def test_one_burst_of_errors_drains_nobody(tmp_path, counter, burst, again):
    def read(gpu, now):
        bursts = int(now // 10) if again else now >= 10
        return {counter: burst * bursts * (gpu == 0)}

    assert first_acts(docket(tmp_path), read, 140) == ({"a": 100} if again else {})


@pytest.mark.parametrize(("each_second", "drained"), [(20, set()), (95, set()), (105, {"a"})])
def test_crc_errors_matter_from_a_hundred_a_second(tmp_path, each_second, drained):
    acts = first_acts(docket(tmp_path), lambda gpu, now: {"link_errors": int(each_second * now) * (gpu == 0)}, 160)
    assert acts.keys() == drained


def test_the_other_end_of_a_link_is_not_to_blame_for_a_gpu_that_goes(tmp_path: Path) -> None:
    """Two GPUs that are bridged: one falls off the bus, and the links of the other go down and complain."""
    case = docket(tmp_path)
    slots = {"a": "00000000:01:00.0", "b": "00000000:02:00.0", "c": "00000000:03:00.0"}
    case.update_gpu_list({gpu: GpuInfo(0, "", (), slot) for gpu, slot in slots.items()}, (), 0.5)
    bridged = {**FINE, "links": 0b111, "peers": {slots["a"]: 0b011, slots["c"]: 0b100}}
    case.gpu_record("b").observer.observe(bridged, 0.5)
    case.correlate_gpus("abcd", 0.5)
    case.record_event("b", "xid", 74, 1.0)
    case.gpu_record("b").observer.observe({**bridged, "links": 0b100}, 1.0)
    case.gpu_record("a").observer.observe({**FINE, "status": "lost"}, 1.2)
    assert said(case.evaluate(1.2, WALL))[0] == ("a", Verdict.EXCLUDE, True)
    case.record_event("b", "xid", 74, 1.5)
    case.record_event("b", "xid", 74, 2.5)
    for now in (1.5, 2.5, 30.0, 50.0):
        case.correlate_gpus("abcd", now)
        case.evaluate(now, WALL + now)
    assert case.gpus["b"].assessment.verdict is Verdict.SUSPECT
    assert not case.gpus["b"].log.entries(50.0)[0].active
    case.gpu_record("b").observer.observe({**bridged, "links": 0}, 51.0)
    case.evaluate(54.0, WALL + 54)
    assert case.gpus["b"].assessment.verdict is Verdict.DRAIN, "the link to c is another matter"


@pytest.mark.parametrize("code", [121, *range(144, 151)])
def test_xids_that_may_be_harmless_leave_it_to_the_recovery_action(tmp_path, code):
    case = docket(tmp_path)
    for now in (1.0, 20.0, 40.0):
        assert case.record_event("a", "xid", code, now) == (code != 121)
    assert said(case.evaluate(40.0, WALL)) == [("a", Verdict.SUSPECT, False)]
    recovery_action(case, "a", 40.1, action=1)
    assert said(case.evaluate(40.1, WALL)) == [("a", Verdict.EXCLUDE, True)]


def test_a_gpu_is_out_of_use_once_its_last_rank_has_left(tmp_path: Path) -> None:
    case = docket(tmp_path)
    case.record_event("a", "xid", 79, 1.0)
    case.record_event("b", "xid", 13, 1.0)
    case.evaluate(1.0, WALL)
    assert case.removed_gpus() == set()
    case.set_bindings(bindings("c", "d", epoch=2))
    assert case.removed_gpus() == {"a"}, "nothing is said against b"
    case.set_bindings(Bindings(3, (Binding(0, 30, None),)))
    assert case.removed_gpus() == set(), "that rank may be on it"
    case.set_bindings(bindings("c", "d", epoch=4))
    case.evaluate(100.0, WALL + 99)
    assert case.removed_gpus() == set()


def test_a_new_rank_on_a_bad_gpu_is_told_again(tmp_path: Path) -> None:
    case = docket(tmp_path)
    case.record_event("a", "xid", 79, 1.0)
    (first,) = case.evaluate(1.0, WALL)
    case.set_bindings(bindings("b", "c", "d", epoch=2))
    assert case.evaluate(2.0, WALL) == []
    case.set_bindings(bindings("a", "b", "c", "d", epoch=3, incarnation=20))
    (second,) = case.evaluate(3.0, WALL)
    assert said([second]) == [("a", Verdict.EXCLUDE, True)] and second.epoch == 3 and second.id != first.id


def test_said_again_on_request_and_counted_once(tmp_path: Path) -> None:
    case = docket(tmp_path, VerdictPolicy(max_exclusions=2))
    case.record_event("a", "xid", 79, 1.0)
    case.evaluate(1.0, WALL)
    for _ in range(5):
        case.schedule_resend()
        assert said(case.evaluate(2.0, WALL)) == [("a", Verdict.EXCLUDE, True)]
    assert len(case.breaker_state(2.0).exclusions) == 1
    assert len(case.state.get_record("a").history.failures) == 1
    case.record_event("b", "xid", 79, 3.0)
    assert said(case.evaluate(3.0, WALL)) == [("b", Verdict.EXCLUDE, True)]
    case.record_event("c", "xid", 79, 4.0)
    assert said(case.evaluate(4.0, WALL)) == [("c", Verdict.EXCLUDE, False)]


def test_held_until_the_breaker_lets_go(tmp_path: Path) -> None:
    case = docket(tmp_path, VerdictPolicy(max_exclusions=1, exclusion_window_s=30.0))
    case.record_event("a", "xid", 79, 1.0)
    case.record_event("b", "xid", 79, 1.0)
    assert [act for *_, act in said(case.evaluate(1.0, WALL))] == [True, False]
    case.set_bindings(bindings("b", "c", "d", epoch=2))
    assert case.evaluate(20.0, WALL) == []
    (late,) = case.evaluate(40.0, WALL)
    assert said([late]) == [("b", Verdict.EXCLUDE, True)] and late.epoch == 2


def test_gpus_that_were_bad_before_they_were_bound_meet_the_breaker(tmp_path: Path) -> None:
    case = HealthTracker(TABLE, VerdictPolicy(max_exclusions=9), Mode.ACT, StateStore.load(tmp_path))
    for gpu in "abc":
        case.record_event(gpu, "xid", 79, 1.0)
    assert all(ruling.act for ruling in case.evaluate(1.0, WALL))
    case.set_bindings(bindings("a", "b", "c", "d", least=2))
    rulings = case.evaluate(2.0, WALL)
    assert sorted(act for *_, act in said(rulings)) == [False, True, True]


def test_observe_mode_never_acts(tmp_path: Path) -> None:
    case = docket(tmp_path, mode=Mode.OBSERVE)
    case.record_event("a", "xid", 79, 1.0)
    case.set_rank_condition(case.bindings.ranks[1], "hung", True, 1.0)
    rulings = case.evaluate(1.0, WALL)
    assert {ruling.held for ruling in rulings} == {"observe mode"} and not any(ruling.act for ruling in rulings)
    assert not case.breaker_state(1.0).exclusions


def test_what_is_only_observed_does_not_count_later(tmp_path: Path) -> None:
    """It would put the GPU in quarantine, and that is acted on as soon as the mode is `act`."""
    policy = VerdictPolicy(quarantine_failures=2, repeat_restarts=1)
    case = docket(tmp_path, policy, Mode.OBSERVE)
    for turn in range(5):
        now = 1.0 + 200 * turn
        case.record_event("a", "xid", 79, now)
        case.set_bindings(bindings("a", "b", "c", "d", incarnation=10 * turn))
        case.set_rank_condition(case.bindings.ranks[1], "hung", True, now)
        assert not any(ruling.act for ruling in case.evaluate(now, WALL + now))
        case.evaluate(now + 100, WALL + now + 100)
    assert not any(case.state.get_record(gpu).history.failures for gpu in "abcd")
    assert not any(case.state.get_record(gpu).history.restarts for gpu in "abcd")
    acting = HealthTracker(TABLE, policy, Mode.ACT, case.state)
    acting.set_bindings(bindings("a", "b", "c", "d"))
    for gpu in "abcd":
        acting.gpu_record(gpu).observer.observe(FINE, 0.0)
    assert acting.evaluate(2000.0, WALL + 2000) == []


def test_a_failure_counts_once_when_it_is_acted_on(tmp_path: Path) -> None:
    policy = VerdictPolicy(max_exclusions=1, exclusion_window_s=30.0, quarantine_failures=9)
    case = docket(tmp_path, policy)
    case.record_event("a", "xid", 79, 1.0)
    case.gpu_record("b").observer.observe({**FINE, "status": "lost"}, 1.0)
    case.evaluate(1.0, WALL)

    def failures(gpu: str) -> int:
        return len(case.state.get_record(gpu).history.failures)

    assert (failures("a"), failures("b")) == (1, 0), "b is held back"
    case.evaluate(20.0, WALL + 19)
    assert failures("b") == 0
    case.evaluate(40.0, WALL + 39)
    assert failures("b") == 1, "the breaker has let go"
    case.set_bindings(bindings("a", "b", "c", "d", epoch=2, incarnation=20))
    case.evaluate(41.0, WALL + 40)
    assert (failures("a"), failures("b")) == (1, 1), "ranks that come to it do not make it fail again"
    again = HealthTracker(TABLE, policy, Mode.ACT, case.state)
    again.set_bindings(case.bindings)
    again.gpu_record("b").observer.observe({**FINE, "status": "lost"}, 50.0)
    again.evaluate(50.0, WALL + 49)
    assert failures("b") == 1, "nor does a restart of the watchdog"


def test_hung_rank_is_restarted_and_its_gpu_kept(tmp_path: Path) -> None:
    case = docket(tmp_path)
    case.set_rank_condition(case.bindings.ranks[2], "hung", True, 1.0, seconds=1.5)
    (ruling,) = case.evaluate(1.0, WALL)
    assert said([ruling]) == [((2, 12), Verdict.RESTART_RANK, True)]
    assert ruling.to_json()["rank"] == 2 and ruling.to_json()["incarnation"] == 12
    assert case.state.get_record("c").history.restarts == (WALL,)
    assert case.evaluate(1.5, WALL) == []
    case.set_bindings(bindings("a", "b", "d", epoch=2))
    assert case.evaluate(2.0, WALL) == []


@pytest.mark.parametrize("later", [False, True], ids=["there", "started later"])
def test_an_xid_restarts_who_has_stood_still_since_and_nobody_who_came_after(tmp_path: Path, later: bool) -> None:
    """Who starts stands still, too, while it loads."""
    case = docket(tmp_path)
    case.evaluate(9.0, WALL)
    case.record_event("a", "xid", 31, 10.0)
    case.evaluate(10.0, WALL)
    if later:
        case.evaluate(20.0, WALL)
        case.set_bindings(bindings("a", "b", "c", "d", incarnation=20, epoch=2))
    rank = case.bindings.ranks[0]
    case.rank_progress[rank.incarnation] = RankProgress(rank.rank, rank.incarnation, "a", silent_s=3.0)
    rulings = said(case.evaluate(23.0 if later else 13.0, WALL))
    assert ((0, rank.incarnation), Verdict.RESTART_RANK, True) in rulings or later
    assert not (later and rulings)


def test_ranks_that_hang_again_and_again_cost_their_gpu(tmp_path: Path) -> None:
    case = docket(tmp_path, VerdictPolicy(repeat_restarts=3, max_exclusions=10))
    for turn in range(3):
        case.set_bindings(bindings("a", "b", incarnation=10 * turn, epoch=turn + 1))
        case.set_rank_condition(case.bindings.ranks[0], "hung", True, float(turn))
        rulings = case.evaluate(float(turn), WALL + turn)
        assert ((0, 10 * turn), Verdict.RESTART_RANK, True) in said(rulings)
    assert ("a", Verdict.DRAIN, True) in said(case.evaluate(4.0, WALL + 4))


def test_a_rank_that_hangs_is_restarted_however_many_were_before(tmp_path: Path) -> None:
    """The group stands still until it is gone: there is nothing to be saved by waiting."""
    case = docket(tmp_path, VerdictPolicy(max_exclusions=2, repeat_restarts=0))
    for turn in range(1, 7):
        case.set_bindings(bindings("a", "b", "c", "d", epoch=turn, incarnation=10 * turn, least=4))
        rank = case.bindings.ranks[turn % 4]
        case.set_rank_condition(rank, "hung", True, float(turn))
        assert said(case.evaluate(float(turn), WALL + turn)) == [
            ((rank.rank, rank.incarnation), Verdict.RESTART_RANK, True)
        ]


def test_offenders_are_restarted_also_while_the_breaker_keeps_their_gpu(tmp_path: Path) -> None:
    case = docket(tmp_path, VerdictPolicy(repeat_restarts=2))
    for turn in range(1, 5):
        case.set_bindings(bindings("a", "b", epoch=turn, incarnation=10 * turn, least=2))
        case.set_rank_condition(case.bindings.ranks[0], "hung", True, float(turn))
        rulings = case.evaluate(float(turn), WALL + turn)
        assert ((0, 10 * turn), Verdict.RESTART_RANK, True) in said(rulings)
        if turn == 3:
            (drain,) = [ruling for ruling in rulings if ruling.target == "a"]
            assert (drain.verdict, drain.signal, drain.act) == (Verdict.DRAIN, "repeat_offender", False)
            assert drain.held == "breaker: 2 ranks in service, 2 must stay"
    assert len(case.state.get_record("a").history.restarts) == 4


def test_restarts_for_xids_have_a_limit_of_their_own_until_the_rank_is_found_to_hang(tmp_path: Path) -> None:
    case = docket(tmp_path, VerdictPolicy(max_exclusions=1))
    for number, gpu in enumerate("ab"):
        case.record_event(gpu, "xid", 31, 1.0)
        case.rank_progress[10 + number] = RankProgress(number, 10 + number, gpu, 1.5)
    rulings = case.evaluate(2.5, WALL)
    acting = {ruling.target: ruling.act for ruling in rulings if ruling.verdict is Verdict.RESTART_RANK}
    assert acting == {(0, 10): True, (1, 11): False}
    assert case.breaker_state(2.5).restarts == (2.5,)
    case.set_rank_condition(case.bindings.ranks[1], "hung", True, 3.0)
    assert said(case.evaluate(3.0, WALL)) == [((1, 11), Verdict.RESTART_RANK, True)]
    assert case.breaker_state(3.0).restarts == (2.5,)


def test_straggler_is_named_only(tmp_path: Path) -> None:
    case = docket(tmp_path)
    case.set_rank_condition(case.bindings.ranks[3], "straggler", True, 1.0, slowdown=3.1)
    assert said(case.evaluate(1.0, WALL)) == [((3, 13), Verdict.SUSPECT, False)]
    assert case.evaluate(1000.0, WALL + 999) == []


def test_application_xid_is_a_ruling_on_the_rank_that_stands_still(tmp_path: Path) -> None:
    case = docket(tmp_path)
    case.record_event("a", "xid", 31, 1.0)
    case.rank_progress[10] = RankProgress(0, 10, "a", 0.0)
    assert said(case.evaluate(1.0, WALL)) == [("a", Verdict.SUSPECT, False)]
    case.rank_progress[10] = RankProgress(0, 10, "a", 1.5)
    assert said(case.evaluate(2.5, WALL)) == [((0, 10), Verdict.RESTART_RANK, True)]


def test_a_hang_with_an_xid_counts_once_like_any_other(tmp_path):
    case = docket(tmp_path)
    for turn in range(1, 4):
        now = 400.0 * turn
        case.set_bindings(bindings("a", "b", incarnation=10 * turn, epoch=turn))
        rank = case.bindings.ranks[0]
        case.record_event("a", "xid", 109, now)
        case.rank_progress[rank.incarnation] = RankProgress(0, rank.incarnation, "a", 1.0)
        assert ((0, rank.incarnation), Verdict.RESTART_RANK, True) in said(case.evaluate(now + 1, WALL + now))
        assert len(case.state.get_record("a").history.restarts) == turn
        case.set_rank_condition(rank, "hung", True, now + 2)
        case.evaluate(now + 2, WALL + now)
        case.count_fence_timeout(rank, WALL + now)
        assert len(case.state.get_record("a").history.restarts) == turn
    assert case.gpus["a"].last_update.signal == "repeat_offender" and case.gpus["a"].last_update.act


def test_a_rank_that_crashed_with_an_xid_has_not_hung(tmp_path):
    """A request can cause that on any GPU."""
    case = docket(tmp_path)
    case.rank_progress[10] = RankProgress(0, 10, "a", stuck_s=0.0)
    for now in (1.0, 2.0, 3.0):
        case.record_event("a", "xid", 31, now)
    assert ((0, 10), Verdict.RESTART_RANK, True) in said(case.evaluate(4.0, WALL))
    assert not case.state.get_record("a").history.restarts
    case.count_fence_timeout(case.bindings.ranks[1], WALL)
    assert case.state.get_record("b").history.restarts == (WALL,)


def test_release_ends_quarantine(tmp_path: Path) -> None:
    case = docket(tmp_path, VerdictPolicy(quarantine_failures=1))
    case.record_event("a", "xid", 79, 1.0)
    case.evaluate(1.0, WALL)
    (ruling,) = case.evaluate(500.0, WALL + 500)
    assert said([ruling]) == [("a", Verdict.EXCLUDE, True)] and ruling.signal == "quarantine"
    case.set_bindings(bindings("b", "c", "d", released={"a": WALL + 501}))
    assert said(case.evaluate(502.0, WALL + 502)) == [("a", Verdict.OK, False)]


@pytest.mark.parametrize("body", [None, [], {}, {"epoch": 1}, {"epoch": 1, "ranks": [{}]}, {"epoch": 1, "ranks": 3}])
def test_bindings_that_cannot_be_read(body: Any) -> None:
    with pytest.raises(DaemonError):
        parse_bindings(body)


@pytest.mark.parametrize(("slot", "known"), [("00000000:C1:00.0", True), ("slot 3", False), (7, False), (None, False)])
def test_a_slot_that_is_none_is_not_used(slot: object, known: bool) -> None:
    parsed = parse_bindings({"epoch": 3, "ranks": [{"rank": 0, "incarnation": 1, "slot": slot}]})
    assert parsed.ranks[0].slot == (slot if known else None)


def test_bindings_may_be_sparse() -> None:
    parsed = parse_bindings({"epoch": 3, "ranks": [{"rank": 0, "incarnation": 1}]})
    assert parsed == Bindings(3, (Binding(0, 1),))


@given(st.lists(st.tuples(st.floats(0, 5), st.integers(0, 100), st.booleans()), max_size=60))
def test_counter_never_invents_a_rise(steps: list[tuple[float, int, bool]]) -> None:
    counter, now, value, rises = WindowedCounter(), 0.0, 0, 0
    for wait, more, reset in steps:
        now += wait
        value = 0 if reset else value + more
        rises += 0 if reset else more
        assert 0 <= counter.update(value, now, 10.0) <= rises


@settings(suppress_health_check=[HealthCheck.function_scoped_fixture], max_examples=60, deadline=None)
@given(
    st.lists(
        st.tuples(
            st.sampled_from("abcd"),
            st.sampled_from(["xid 79", "xid 74", "xid 13", "lost", "fine", "hung", "moves", "rebind", "again"]),
            st.floats(0, 40),
        ),
        max_size=40,
    )
)
def test_acting_never_goes_beyond_the_limits(tmp_path: Path, steps: list[tuple[str, str, float]]) -> None:
    """Whatever happens: ranks in service, less those that rulings take away, are never fewer than the minimum. Of the
    failures of GPUs, those count that are acted on."""
    policy = VerdictPolicy(max_exclusions=3, exclusion_window_s=100.0, quarantine_failures=2)
    case = HealthTracker(TABLE, policy, Mode.ACT, StateStore.load(tmp_path / "state"))
    serving = list("abcd")
    case.set_bindings(bindings(*serving, least=2))
    now, epoch, told = 0.0, 1, 0
    acted: dict[object, float] = {}

    def rules(gpu: str) -> bool:
        """Whether what was ruled about it is acted on."""
        ruling = case.gpus[gpu].last_update
        return ruling is not None and ruling.act

    for gpu, what, wait in steps:
        now += wait
        rank = next((one for one in case.bindings.ranks if one.gpu == gpu), None)
        if what.startswith("xid"):
            case.record_event(gpu, "xid", int(what[4:]), now)
        elif what in ("lost", "fine"):
            case.gpu_record(gpu).observer.observe({**FINE, "status": "lost" if what == "lost" else "ok"}, now)
        elif what in ("hung", "moves") and rank:
            case.set_rank_condition(rank, "hung", what == "hung", now)
        elif what == "again":
            case.schedule_resend()
        elif what == "rebind":  # the daemon has done what it was told, and GPUs that are fine come back
            epoch += 1
            bad = {one for one in "abcd" if one in case.gpus and case.gpus[one].assessment.verdict.removes_gpu}
            serving = [one for one in "abcd" if one not in bad or (one in serving and not rules(one))]
            case.set_bindings(bindings(*serving, epoch=epoch, incarnation=10 * epoch, least=2))
        before = {one for one in case.gpus if rules(one)}
        for ruling in case.evaluate(now, WALL + now):
            assert ruling.act is False or ruling.held is None
            told += ruling.act and ruling.verdict.removes_gpu
            if ruling.evidence and ruling.evidence[0]["signal"] == "hung":
                assert ruling.act, "a rank that holds all others up was kept"
            if ruling.act and ruling.verdict.removes_gpu and ruling.target in serving and ruling.target not in before:
                acted[ruling.target] = now
        leaving = {
            one
            for one in serving
            if one in case.gpus and (r := case.gpus[one].last_update) and r.act and r.verdict.removes_gpu
        }
        if leaving:
            assert len(serving) - len(leaving) >= 2
        assert sum(time > now - policy.exclusion_window_s for time in acted.values()) <= policy.max_exclusions
        assert sum(len(case.state.get_record(one).history.failures) for one in "abcd") <= told


def recovery_action(case: HealthTracker, gpus: str, now: float, action: int = REBOOT) -> None:
    for gpu in gpus:
        case.gpu_record(gpu).observer.observe({**FINE, "recovery": action}, now)


def acted_on(rulings: list[VerdictUpdate]) -> dict[object, bool]:
    """Whether each is on the host."""
    return {ruling.target: ruling.to_json().get("of_host", False) for ruling in rulings if ruling.act}


@pytest.mark.parametrize("action", [2, 7])
def test_a_reboot_that_several_gpus_ask_for_is_a_verdict_on_the_host(tmp_path: Path, action: int) -> None:
    """As when one has fallen off the bus. They are read one after the other."""
    case = docket(tmp_path)
    case.record_event("a", "xid", 79, 1.0)
    recovery_action(case, "d", 1.0, action)
    assert acted_on(case.evaluate(1.0, WALL)) == {"a": False}
    recovery_action(case, "abc", 1.25, action)
    assert acted_on(case.evaluate(1.25, WALL)) == {"b": True, "c": True, "d": True}, "more than the breaker lets go"
    assert len(case.breaker_state(2.0).exclusions) == 1
    assert [len(case.state.get_record(gpu).history.failures) for gpu in "abcd"] == [1, 0, 0, 0]


def test_where_no_exclusion_is_allowed_not_even_a_spare_gpu_takes_its_host(tmp_path: Path) -> None:
    case = docket(tmp_path, VerdictPolicy(max_exclusions=0))
    recovery_action(case, "abcde", 1.0)
    rulings = case.evaluate(1.0, WALL)
    assert (len(rulings), acted_on(rulings)) == (5, {})


def test_a_reboot_that_one_gpu_asks_for_is_a_verdict_on_that_gpu(tmp_path: Path) -> None:
    case = docket(tmp_path)
    recovery_action(case, "a", 1.0)
    recovery_action(case, "a", 2.0, action=0)
    recovery_action(case, "b", 500.0)
    assert acted_on(case.evaluate(501.0, WALL)) == {"b": False}


def test_the_last_gpu_to_stop_asking_for_a_reboot_is_not_blamed(tmp_path: Path) -> None:
    case = docket(tmp_path)
    recovery_action(case, "abcd", 1.0)
    case.evaluate(1.0, WALL)
    recovery_action(case, "abc", 10.0, action=0)
    recovery_action(case, "d", 11.0, action=0)
    assert [acted_on(case.evaluate(now, WALL)) for now in (10.5, 70.5, 72.0)] == [{}, {}, {}]
    assert {gpu.assessment.verdict for gpu in case.gpus.values()} == {Verdict.OK}


def test_a_gpu_that_fails_on_a_host_that_needs_a_reboot_gets_its_own_verdict(tmp_path: Path) -> None:
    case = docket(tmp_path)
    recovery_action(case, "abcd", 1.0)
    case.evaluate(1.0, WALL)
    case.record_event("c", "xid", 119, 5.0)
    assert acted_on(case.evaluate(5.0, WALL)) == {"c": False}


@pytest.mark.parametrize(("action", "afterwards", "failures"), [(3, Verdict.SUSPECT, 0), (4, Verdict.DRAIN, 1)])
def test_a_gpu_whose_traffic_only_had_to_end_is_fit_when_the_driver_says_so(tmp_path, action, afterwards, failures):
    case = docket(tmp_path)
    recovery_action(case, "a", 1.0, action)
    assert said(case.evaluate(2.5, WALL)) == [("a", Verdict.DRAIN, True)]
    recovery_action(case, "a", 4.0, action=0)
    case.evaluate(4.1, WALL)
    assert case.gpus["a"].assessment.verdict is afterwards
    assert len(case.state.get_record("a").history.failures) == failures


def test_peers_that_drain_their_traffic_leave_the_breaker_to_the_gpu_that_failed(tmp_path):
    case = docket(tmp_path)
    recovery_action(case, "abcd", 1.0, action=3)
    assert acted_on(case.evaluate(2.5, WALL)).keys() == {"a", "b"}
    recovery_action(case, "d", 3.0, action=1)
    assert said(case.evaluate(3.0, WALL)) == [("d", Verdict.EXCLUDE, True)]


def test_draining_traffic_neither_hides_a_failure_nor_confirms_one(tmp_path):
    case = docket(tmp_path)
    recovery_action(case, "abcd", 1.0, action=3)
    case.evaluate(2.5, WALL)
    case.record_event("c", "xid", 48, 3.0)
    assert not acted_on(case.evaluate(3.5, WALL))
    case.record_event("c", "xid", 48, 4.0)
    assert [(one.target, one.signal, one.act) for one in case.evaluate(4.5, WALL)] == [("c", "xid:48", True)]


def test_one_gpu_is_not_drained_of_its_traffic_without_end(tmp_path):
    """No quarantine would stop that."""
    case, acts = docket(tmp_path), []
    for now in (10.0, 20.0, 30.0):
        recovery_action(case, "a", now, action=3)
        acts += [ruling.act for ruling in case.evaluate(now + 2, WALL)]
        recovery_action(case, "a", now + 3, action=0)
        case.evaluate(now + 4, WALL)
    assert acts == [True, True, False]


@pytest.mark.parametrize("action", [1, 4])
def test_a_gpu_that_fails_after_its_traffic_was_drained_counts_for_the_breaker(tmp_path, action):
    case = docket(tmp_path)
    recovery_action(case, "abcd", 1.0, action=3)
    case.evaluate(2.5, WALL)
    case.set_bindings(bindings("c", "d", epoch=2))
    recovery_action(case, "abcd", 3.0, action)
    assert acted_on(case.evaluate(4.5, WALL)).keys() == {"a", "b"}


def test_a_gpu_that_fails_again_and_again_is_one_for_the_breaker(tmp_path):
    case = docket(tmp_path)
    for gpu, now in (("a", 5.0), ("a", 155.0), ("b", 230.0), ("a", 305.0)):
        case.evaluate(now - 1, WALL + now - 1)
        case.record_event(gpu, "xid", 119, now)
        assert said(case.evaluate(now, WALL + now)) == [(gpu, Verdict.EXCLUDE, True)]
    case.record_event("c", "xid", 64, 306.0)
    assert not acted_on(case.evaluate(306.0, WALL + 306))


def link_errors(case, gpus, now):
    for gpu in gpus:
        case.record_event(gpu, "xid", 74, now)
    return acted_on(case.evaluate(now, WALL + now))


def test_errors_of_links_may_come_before_the_failure_that_they_echo(tmp_path):
    case = docket(tmp_path)
    assert not link_errors(case, "abcd", 1.0) and not link_errors(case, "abcd", 1.3)
    case.record_event("d", "xid", 79, 2.1)
    assert [acted_on(case.evaluate(now, WALL)) for now in (2.1, 6.5, 30.0)] == [{"d": False}, {}, {}]


@pytest.mark.parametrize("storm", [False, True], ids=["twice", "without a pause"])
def test_a_bad_link_costs_one_of_its_ends_when_no_gpu_has_failed(tmp_path, storm):
    case, acts = docket(tmp_path), {}
    for now in (turn / 8 for turn in range(8, 120)):
        gpus = "ab" if now <= 1.125 or (storm and now < 8) else ""
        acts = dict.fromkeys(link_errors(case, gpus, now), now) | acts
    assert acts == {"a": 6.125}


def memory_errors(case, times):
    """What is ordered when uncorrectable errors come at these times, each in all its views, the counter late."""
    ordered = []
    case.gpu_record("GPU-a").observer.observe(FINE, 0.0)
    for number, at in enumerate(times, 1):
        for code in (48, 171, 94, 63, 48):
            case.record_event("GPU-a", "xid", code, at)
        case.record_event("GPU-a", "ecc_double_bit", 0, at)
        rulings = case.evaluate(at, WALL + at)
        case.gpu_record("GPU-a").observer.observe({**FINE, "ecc": number}, at + 10)
        rulings += case.evaluate(at + 10, WALL + at + 10) + case.evaluate(at + 100, WALL + at + 100)
        ordered.append(next((ruling.verdict for ruling in reversed(rulings) if ruling.act), None))
    return ordered


@pytest.mark.parametrize("apart_s", [120, 5 * 3600])
def test_the_third_memory_error_of_a_day_is_a_failure(tmp_path, apart_s):
    case = docket(tmp_path)
    ordered = memory_errors(case, range(1, 5 * apart_s, apart_s))
    assert ordered == [None, None, Verdict.DRAIN, Verdict.DRAIN, Verdict.EXCLUDE]
    assert case.state.get_record("GPU-a").history.quarantined


def test_two_memory_errors_a_day_cost_no_gpu(tmp_path):
    assert not any(memory_errors(docket(tmp_path), range(1, 10 * 86400, 13 * 3600)))


def test_a_site_may_count_memory_errors_otherwise(tmp_path):
    (site := tmp_path / "site.toml").write_text("version = 1\n[xid]\n48 = { day_count = 2 }\n")
    case = HealthTracker(load_signal_table(site), VerdictPolicy(), Mode.ACT, StateStore.load(tmp_path))
    assert memory_errors(case, (1, 200)) == [None, Verdict.DRAIN]


def test_a_new_release_ends_a_quarantine_of_a_clock_that_ran_ahead(tmp_path):
    state = StateStore.load(tmp_path)
    state.add_failure("GPU-a", VerdictPolicy(quarantine_failures=1), 5000.0)
    docket = HealthTracker(load_signal_table(), VerdictPolicy(), Mode.ACT, state)
    for epoch in (1, 2):  # one that was there before says nothing of what came later
        docket.set_bindings(Bindings(epoch, released={"GPU-a": 1000.0}, instance="one"))
        assert state.get_record("GPU-a").history.quarantined
    docket.set_bindings(Bindings(2, released={"GPU-a": 1400.0}, instance="one"))
    assert state.get_record("GPU-a") == StateStore(tmp_path, {}).get_record("GPU-a")
