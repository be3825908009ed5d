"""HealthTracker: which verdict updates are issued when, without repeats, losses or double counting."""

from pathlib import Path
from typing import Any

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from tests.unit.watchdog.policy.trackers import OK_READING, TABLE, WALL, bindings, make_tracker
from watchdog.bindings import Binding, Bindings, parse_bindings
from watchdog.errors import DaemonError
from watchdog.policy.evidence import WindowedCounter
from watchdog.policy.signals import load_signal_table
from watchdog.policy.state import StateStore
from watchdog.policy.tracker import GpuInfo, HealthTracker, Mode, VerdictUpdate
from watchdog.policy.verdict import RankProgress, Verdict, VerdictPolicy

REBOOT = 2


def summarize(updates: list[VerdictUpdate]) -> list[tuple[object, Verdict, bool]]:
    return [(update.target, update.verdict, update.act) for update in updates]


def test_update_is_issued_once(tmp_path: Path) -> None:
    tracker = make_tracker(tmp_path)
    assert tracker.evaluate(1.0, WALL) == []
    tracker.record_event("a", "xid", 79, 1.0)
    (update,) = tracker.evaluate(1.0, WALL)
    assert summarize([update]) == [("a", Verdict.EXCLUDE, True)]
    assert update.to_json()["gpu"] == "a" and "rank" not in update.to_json()
    assert tracker.evaluate(2.0, WALL + 1) == []
    assert summarize(tracker.evaluate(100.0, WALL + 99)) == [("a", Verdict.OK, False)]
    assert tracker.evaluate(101.0, WALL + 100) == []


def test_log_fields_include_evidence(tmp_path: Path) -> None:
    """For a verdict that never reached the daemon, the log is the only record."""
    tracker = make_tracker(tmp_path)
    for now in (1.0, 2.0):
        tracker.record_event("a", "xid", 74, now)
    tracker.gpu_record("a").log.set_condition("driver_slow", True, 1.5, seconds=0.3)
    (update,) = tracker.evaluate(2.0, WALL)
    fields = update.to_log_fields()
    assert fields["evidence"] == {
        "xid:74": {"first": WALL - 1, "last": WALL, "count": 2},
        "driver_slow": {"first": WALL - 0.5, "last": WALL, "active": True, "detail": {"seconds": 0.3}},
    }
    assert {**fields, "evidence": None} == {
        "id": update.id, "gpu": "a", "epoch": 1, "verdict": "drain", "signal": "xid:74", "act": True,
        "reason": "NVLink error (2 times)", "evidence": None,
    }  # fmt: skip


def test_errors_blame_one_gpu_or_the_driver_if_all_fail(tmp_path: Path) -> None:
    tracker = make_tracker(tmp_path)
    failing = {"status": "error", "error": "Unknown Error"}
    tracker.gpu_record("a").observer.observe(failing, 1.0)
    for now in (1.0, 22.0):
        tracker.correlate_gpus("abcd", now)
        tracker.evaluate(now, WALL)
    assert tracker.driver_error is None
    assert tracker.gpus["a"].assessment.signal == "driver_unusable"
    assert tracker.gpus["a"].assessment.verdict is Verdict.EXCLUDE
    for gpu in "bcd":
        tracker.gpu_record(gpu).observer.observe(failing, 30.0)
    for now in (30.0, 200.0):
        tracker.correlate_gpus("abcd", now)
        tracker.evaluate(now, WALL + now)
    assert tracker.driver_error.endswith("Unknown Error")
    assert {gpu.assessment.verdict for gpu in tracker.gpus.values()} == {Verdict.SUSPECT}


def test_node_wide_condition_drains_no_gpu(tmp_path: Path) -> None:
    tracker = make_tracker(tmp_path)
    for gpu in "abcd":
        tracker.gpu_record(gpu).observer.observe({**OK_READING, "reasons": 0x88}, 1.0)
    tracker.correlate_gpus("abcd", 70.0)
    assert not any(update.act for update in tracker.evaluate(70.0, WALL))
    tracker.gpu_record("d").observer.observe(OK_READING, 71.0)
    tracker.correlate_gpus("abcd", 71.0)
    assert not any(update.act for update in tracker.evaluate(130.0, WALL))
    enforced = {update.target for update in tracker.evaluate(131.0, WALL) if update.act}
    assert len(enforced) == 2 and enforced < set("abc"), "three are affected, and the breaker allows two"


def first_enforcements(tracker, read, end):
    """Return the time of each GPU's first enforced verdict.

    `read(number, now)` returns overrides for a GPU's reading. As with a real child, only changed readings arrive.
    """
    enforced_at = {}
    for now in (step / 2 for step in range(2 * end)):
        for number, gpu in enumerate("abcd"):
            if (reading := {**OK_READING, **read(number, now)}) != tracker.gpu_record(gpu).observer.reading:
                tracker.gpu_record(gpu).observer.observe(reading, now)
        tracker.correlate_gpus("abcd", now)
        enforced_at = {update.target: now for update in tracker.evaluate(now, WALL + now) if update.act} | enforced_at
    return enforced_at


def fabric(bad):
    return {"fabric": [2 if bad else 3, 0, 0]}


@pytest.mark.parametrize("lag", [0, 1], ids=["together", "in turn"])
@pytest.mark.parametrize("fault", [fabric, lambda bad: {"reasons": 0x88 * bad}], ids=["fabric", "brake"])
def test_start_and_end_of_node_wide_condition_drain_no_gpu(tmp_path, fault, lag):
    assert not first_enforcements(make_tracker(tmp_path), lambda gpu, now: fault(10 <= now - lag * gpu < 100), 170)


@pytest.mark.parametrize(
    ("bad", "enforced_at"),
    [
        (lambda gpu, now: now >= 10 and (gpu == 0 or now < 20), {"a": 25}),
        (lambda gpu, now: 10 <= now < 20 or (gpu == 0 and now >= 30), {"a": 32}),
        (lambda gpu, now: now >= 10 and gpu < 2, {"a": 12, "b": 12}),
    ],
    ids=["persists on one", "returns on one", "two ends of a link"],
)
def test_condition_on_some_gpus_drains_them(tmp_path, bad, enforced_at):
    assert first_enforcements(make_tracker(tmp_path), lambda gpu, now: fabric(bad(gpu, now)), 40) == enforced_at


def test_node_wide_condition_confirms_no_other_signal(tmp_path):
    tracker = make_tracker(tmp_path)
    first_enforcements(tracker, lambda gpu, now: fabric(now >= 1), 10)
    tracker.record_event("a", "xid", 74, 10.0)
    assert not any(update.act for update in tracker.evaluate(10.0, WALL))


@pytest.mark.parametrize(("counter", "burst"), [("replays", 500), ("link_recoveries", 18), ("link_errors", 100_000)])
@pytest.mark.parametrize("repeated", [False, True], ids=["once", "repeated"])
def test_only_repeated_error_bursts_drain(tmp_path, counter, burst, repeated):
    def read(gpu, now):
        bursts = int(now // 10) if repeated else now >= 10
        return {counter: burst * bursts * (gpu == 0)}

    assert first_enforcements(make_tracker(tmp_path), read, 140) == ({"a": 100} if repeated else {})


@pytest.mark.parametrize(("per_second", "drained"), [(20, set()), (95, set()), (105, {"a"})])
def test_crc_errors_count_from_100_per_second(tmp_path, per_second, drained):
    enforced_at = first_enforcements(
        make_tracker(tmp_path), lambda gpu, now: {"link_errors": int(per_second * now) * (gpu == 0)}, 160
    )
    assert enforced_at.keys() == drained


def test_link_peer_is_not_blamed_for_a_lost_gpu(tmp_path: Path) -> None:
    """One of two bridged GPUs falls off the bus, and the other's links go down and report errors."""
    tracker = make_tracker(tmp_path)
    slots = {"a": "00000000:01:00.0", "b": "00000000:02:00.0", "c": "00000000:03:00.0"}
    tracker.update_gpu_list({gpu: GpuInfo(0, "", (), slot) for gpu, slot in slots.items()}, (), 0.5)
    bridged = {**OK_READING, "links": 0b111, "peers": {slots["a"]: 0b011, slots["c"]: 0b100}}
    tracker.gpu_record("b").observer.observe(bridged, 0.5)
    tracker.correlate_gpus("abcd", 0.5)
    tracker.record_event("b", "xid", 74, 1.0)
    tracker.gpu_record("b").observer.observe({**bridged, "links": 0b100}, 1.0)
    tracker.gpu_record("a").observer.observe({**OK_READING, "status": "lost"}, 1.2)
    assert summarize(tracker.evaluate(1.2, WALL))[0] == ("a", Verdict.EXCLUDE, True)
    tracker.record_event("b", "xid", 74, 1.5)
    tracker.record_event("b", "xid", 74, 2.5)
    for now in (1.5, 2.5, 30.0, 50.0):
        tracker.correlate_gpus("abcd", now)
        tracker.evaluate(now, WALL + now)
    assert tracker.gpus["b"].assessment.verdict is Verdict.SUSPECT
    assert not tracker.gpus["b"].log.entries(50.0)[0].active
    tracker.gpu_record("b").observer.observe({**bridged, "links": 0}, 51.0)
    tracker.evaluate(54.0, WALL + 54)
    assert tracker.gpus["b"].assessment.verdict is Verdict.DRAIN, "the link to c still counts"


@pytest.mark.parametrize("code", [121, *range(144, 151)])
def test_possibly_harmless_xids_defer_to_the_recovery_action(tmp_path, code):
    tracker = make_tracker(tmp_path)
    for now in (1.0, 20.0, 40.0):
        assert tracker.record_event("a", "xid", code, now) == (code != 121)
    assert summarize(tracker.evaluate(40.0, WALL)) == [("a", Verdict.SUSPECT, False)]
    recovery_action(tracker, "a", 40.1, action=1)
    assert summarize(tracker.evaluate(40.1, WALL)) == [("a", Verdict.EXCLUDE, True)]


def test_gpu_is_removed_once_its_last_rank_has_left(tmp_path: Path) -> None:
    tracker = make_tracker(tmp_path)
    tracker.record_event("a", "xid", 79, 1.0)
    tracker.record_event("b", "xid", 13, 1.0)
    tracker.evaluate(1.0, WALL)
    assert tracker.removed_gpus() == set()
    tracker.set_bindings(bindings("c", "d", epoch=2))
    assert tracker.removed_gpus() == {"a"}, "b is only suspect"
    tracker.set_bindings(Bindings(3, (Binding(0, 30, None),)))
    assert tracker.removed_gpus() == set(), "that rank may be on it"
    tracker.set_bindings(bindings("c", "d", epoch=4))
    tracker.evaluate(100.0, WALL + 99)
    assert tracker.removed_gpus() == set()


def test_verdict_is_reissued_for_a_new_rank_on_a_bad_gpu(tmp_path: Path) -> None:
    tracker = make_tracker(tmp_path)
    tracker.record_event("a", "xid", 79, 1.0)
    (first,) = tracker.evaluate(1.0, WALL)
    tracker.set_bindings(bindings("b", "c", "d", epoch=2))
    assert tracker.evaluate(2.0, WALL) == []
    tracker.set_bindings(bindings("a", "b", "c", "d", epoch=3, incarnation=20))
    (second,) = tracker.evaluate(3.0, WALL)
    assert summarize([second]) == [("a", Verdict.EXCLUDE, True)] and second.epoch == 3 and second.id != first.id


def test_resent_verdict_counts_once(tmp_path: Path) -> None:
    tracker = make_tracker(tmp_path, VerdictPolicy(max_exclusions=2))
    tracker.record_event("a", "xid", 79, 1.0)
    tracker.evaluate(1.0, WALL)
    for _ in range(5):
        tracker.schedule_resend()
        assert summarize(tracker.evaluate(2.0, WALL)) == [("a", Verdict.EXCLUDE, True)]
    assert len(tracker.breaker_state(2.0).exclusions) == 1
    assert len(tracker.state.get_record("a").history.failures) == 1
    tracker.record_event("b", "xid", 79, 3.0)
    assert summarize(tracker.evaluate(3.0, WALL)) == [("b", Verdict.EXCLUDE, True)]
    tracker.record_event("c", "xid", 79, 4.0)
    assert summarize(tracker.evaluate(4.0, WALL)) == [("c", Verdict.EXCLUDE, False)]


def test_verdict_is_held_until_the_breaker_window_passes(tmp_path: Path) -> None:
    tracker = make_tracker(tmp_path, VerdictPolicy(max_exclusions=1, exclusion_window_s=30.0))
    tracker.record_event("a", "xid", 79, 1.0)
    tracker.record_event("b", "xid", 79, 1.0)
    assert [act for *_, act in summarize(tracker.evaluate(1.0, WALL))] == [True, False]
    tracker.set_bindings(bindings("b", "c", "d", epoch=2))
    assert tracker.evaluate(20.0, WALL) == []
    (delayed,) = tracker.evaluate(40.0, WALL)
    assert summarize([delayed]) == [("b", Verdict.EXCLUDE, True)] and delayed.epoch == 2


def test_breaker_applies_to_gpus_that_failed_before_binding(tmp_path: Path) -> None:
    tracker = HealthTracker(TABLE, VerdictPolicy(max_exclusions=9), Mode.ACT, StateStore.load(tmp_path))
    for gpu in "abc":
        tracker.record_event(gpu, "xid", 79, 1.0)
    assert all(update.act for update in tracker.evaluate(1.0, WALL))
    tracker.set_bindings(bindings("a", "b", "c", "d", min_ranks=2))
    updates = tracker.evaluate(2.0, WALL)
    assert sorted(act for *_, act in summarize(updates)) == [False, True, True]


def test_observe_mode_never_acts(tmp_path: Path) -> None:
    tracker = make_tracker(tmp_path, mode=Mode.OBSERVE)
    tracker.record_event("a", "xid", 79, 1.0)
    tracker.set_rank_condition(tracker.bindings.ranks[1], "hung", True, 1.0)
    updates = tracker.evaluate(1.0, WALL)
    assert {update.held for update in updates} == {"observe mode"} and not any(update.act for update in updates)
    assert not tracker.breaker_state(1.0).exclusions


def test_observed_verdicts_are_not_counted(tmp_path: Path) -> None:
    """They would put the GPU in quarantine, which would be enforced after a switch to `act`."""
    policy = VerdictPolicy(quarantine_failures=2, repeat_restarts=1)
    tracker = make_tracker(tmp_path, policy, Mode.OBSERVE)
    for step in range(5):
        now = 1.0 + 200 * step
        tracker.record_event("a", "xid", 79, now)
        tracker.set_bindings(bindings("a", "b", "c", "d", incarnation=10 * step))
        tracker.set_rank_condition(tracker.bindings.ranks[1], "hung", True, now)
        assert not any(update.act for update in tracker.evaluate(now, WALL + now))
        tracker.evaluate(now + 100, WALL + now + 100)
    assert not any(tracker.state.get_record(gpu).history.failures for gpu in "abcd")
    assert not any(tracker.state.get_record(gpu).history.restarts for gpu in "abcd")
    enforcing = HealthTracker(TABLE, policy, Mode.ACT, tracker.state)
    enforcing.set_bindings(bindings("a", "b", "c", "d"))
    for gpu in "abcd":
        enforcing.gpu_record(gpu).observer.observe(OK_READING, 0.0)
    assert enforcing.evaluate(2000.0, WALL + 2000) == []


def test_failure_counts_once_when_enforced(tmp_path: Path) -> None:
    policy = VerdictPolicy(max_exclusions=1, exclusion_window_s=30.0, quarantine_failures=9)
    tracker = make_tracker(tmp_path, policy)
    tracker.record_event("a", "xid", 79, 1.0)
    tracker.gpu_record("b").observer.observe({**OK_READING, "status": "lost"}, 1.0)
    tracker.evaluate(1.0, WALL)

    def failures(gpu: str) -> int:
        return len(tracker.state.get_record(gpu).history.failures)

    assert (failures("a"), failures("b")) == (1, 0), "b is held back"
    tracker.evaluate(20.0, WALL + 19)
    assert failures("b") == 0
    tracker.evaluate(40.0, WALL + 39)
    assert failures("b") == 1, "the breaker window has passed"
    tracker.set_bindings(bindings("a", "b", "c", "d", epoch=2, incarnation=20))
    tracker.evaluate(41.0, WALL + 40)
    assert (failures("a"), failures("b")) == (1, 1), "new ranks are not a new failure"
    restarted = HealthTracker(TABLE, policy, Mode.ACT, tracker.state)
    restarted.set_bindings(tracker.bindings)
    restarted.gpu_record("b").observer.observe({**OK_READING, "status": "lost"}, 50.0)
    restarted.evaluate(50.0, WALL + 49)
    assert failures("b") == 1, "a watchdog restart is not a new failure"


def test_hung_rank_is_restarted_and_its_gpu_kept(tmp_path: Path) -> None:
    tracker = make_tracker(tmp_path)
    tracker.set_rank_condition(tracker.bindings.ranks[2], "hung", True, 1.0, seconds=1.5)
    (update,) = tracker.evaluate(1.0, WALL)
    assert summarize([update]) == [((2, 12), Verdict.RESTART_RANK, True)]
    assert update.to_json()["rank"] == 2 and update.to_json()["incarnation"] == 12
    assert tracker.state.get_record("c").history.restarts == (WALL,)
    assert tracker.evaluate(1.5, WALL) == []
    tracker.set_bindings(bindings("a", "b", "d", epoch=2))
    assert tracker.evaluate(2.0, WALL) == []


@pytest.mark.parametrize("later", [False, True], ids=["already running", "started later"])
def test_xid_restarts_only_ranks_that_were_already_running(tmp_path: Path, later: bool) -> None:
    """A rank that starts later also stalls, while it loads."""
    tracker = make_tracker(tmp_path)
    tracker.evaluate(9.0, WALL)
    tracker.record_event("a", "xid", 31, 10.0)
    tracker.evaluate(10.0, WALL)
    if later:
        tracker.evaluate(20.0, WALL)
        tracker.set_bindings(bindings("a", "b", "c", "d", incarnation=20, epoch=2))
    rank = tracker.bindings.ranks[0]
    tracker.rank_progress[rank.incarnation] = RankProgress(rank.rank, rank.incarnation, "a", silent_s=3.0)
    updates = summarize(tracker.evaluate(23.0 if later else 13.0, WALL))
    assert ((0, rank.incarnation), Verdict.RESTART_RANK, True) in updates or later
    assert not (later and any(act for *_, act in updates))


def test_repeated_hangs_drain_the_gpu(tmp_path: Path) -> None:
    tracker = make_tracker(tmp_path, VerdictPolicy(repeat_restarts=3, max_exclusions=10))
    for step in range(3):
        tracker.set_bindings(bindings("a", "b", incarnation=10 * step, epoch=step + 1))
        tracker.set_rank_condition(tracker.bindings.ranks[0], "hung", True, float(step))
        updates = tracker.evaluate(float(step), WALL + step)
        assert ((0, 10 * step), Verdict.RESTART_RANK, True) in summarize(updates)
    assert ("a", Verdict.DRAIN, True) in summarize(tracker.evaluate(4.0, WALL + 4))


def test_hung_rank_restarts_are_unlimited(tmp_path: Path) -> None:
    """The whole group is blocked until the rank is gone, so waiting gains nothing."""
    tracker = make_tracker(tmp_path, VerdictPolicy(max_exclusions=2, repeat_restarts=0))
    for step in range(1, 7):
        tracker.set_bindings(bindings("a", "b", "c", "d", epoch=step, incarnation=10 * step, min_ranks=4))
        rank = tracker.bindings.ranks[step % 4]
        tracker.set_rank_condition(rank, "hung", True, float(step))
        assert summarize(tracker.evaluate(float(step), WALL + step)) == [
            ((rank.rank, rank.incarnation), Verdict.RESTART_RANK, True)
        ]


def test_hung_rank_is_restarted_while_breaker_holds_the_drain(tmp_path: Path) -> None:
    tracker = make_tracker(tmp_path, VerdictPolicy(repeat_restarts=2))
    for step in range(1, 5):
        tracker.set_bindings(bindings("a", "b", epoch=step, incarnation=10 * step, min_ranks=2))
        tracker.set_rank_condition(tracker.bindings.ranks[0], "hung", True, float(step))
        updates = tracker.evaluate(float(step), WALL + step)
        assert ((0, 10 * step), Verdict.RESTART_RANK, True) in summarize(updates)
        if step == 3:
            (drain,) = [update for update in updates if update.target == "a"]
            assert (drain.verdict, drain.signal, drain.act) == (Verdict.DRAIN, "repeat_offender", False)
            assert drain.held == "breaker: 2 ranks in service, 2 must stay"
    assert len(tracker.state.get_record("a").history.restarts) == 4


def test_xid_restarts_are_limited_unless_the_rank_hangs(tmp_path: Path) -> None:
    tracker = make_tracker(tmp_path, VerdictPolicy(max_exclusions=1))
    for number, gpu in enumerate("ab"):
        tracker.record_event(gpu, "xid", 31, 1.0)
        tracker.rank_progress[10 + number] = RankProgress(number, 10 + number, gpu, 1.5)
    updates = tracker.evaluate(2.5, WALL)
    enforced = {update.target: update.act for update in updates if update.verdict is Verdict.RESTART_RANK}
    assert enforced == {(0, 10): True, (1, 11): False}
    assert tracker.breaker_state(2.5).restarts == (2.5,)
    tracker.set_rank_condition(tracker.bindings.ranks[1], "hung", True, 3.0)
    assert summarize(tracker.evaluate(3.0, WALL)) == [((1, 11), Verdict.RESTART_RANK, True)]
    assert tracker.breaker_state(3.0).restarts == (2.5,)


def test_straggler_is_only_suspect(tmp_path: Path) -> None:
    tracker = make_tracker(tmp_path)
    tracker.set_rank_condition(tracker.bindings.ranks[3], "straggler", True, 1.0, slowdown=3.1)
    assert summarize(tracker.evaluate(1.0, WALL)) == [((3, 13), Verdict.SUSPECT, False)]
    assert summarize(tracker.evaluate(1000.0, WALL + 999)) == [((3, 13), Verdict.SUSPECT, False)]


def test_application_xid_restarts_a_stalled_rank(tmp_path: Path) -> None:
    tracker = make_tracker(tmp_path)
    tracker.record_event("a", "xid", 31, 1.0)
    tracker.rank_progress[10] = RankProgress(0, 10, "a", 0.0)
    assert summarize(tracker.evaluate(1.0, WALL)) == [("a", Verdict.SUSPECT, False)]
    tracker.rank_progress[10] = RankProgress(0, 10, "a", 1.5)
    assert summarize(tracker.evaluate(2.5, WALL)) == [((0, 10), Verdict.RESTART_RANK, True)]


def test_hang_with_xid_counts_once(tmp_path):
    tracker = make_tracker(tmp_path)
    for step in range(1, 4):
        now = 400.0 * step
        tracker.set_bindings(bindings("a", "b", incarnation=10 * step, epoch=step))
        rank = tracker.bindings.ranks[0]
        tracker.record_event("a", "xid", 109, now)
        tracker.rank_progress[rank.incarnation] = RankProgress(0, rank.incarnation, "a", 1.0)
        assert ((0, rank.incarnation), Verdict.RESTART_RANK, True) in summarize(tracker.evaluate(now + 1, WALL + now))
        assert len(tracker.state.get_record("a").history.restarts) == step
        tracker.set_rank_condition(rank, "hung", True, now + 2)
        tracker.evaluate(now + 2, WALL + now)
        tracker.count_fence_timeout(rank, WALL + now)
        assert len(tracker.state.get_record("a").history.restarts) == step
    assert tracker.gpus["a"].last_update.signal == "repeat_offender" and tracker.gpus["a"].last_update.act


def test_crash_with_xid_is_not_a_hang(tmp_path):
    """A request can crash a rank on any GPU."""
    tracker = make_tracker(tmp_path)
    tracker.rank_progress[10] = RankProgress(0, 10, "a", stuck_s=0.0)
    for now in (1.0, 2.0, 3.0):
        tracker.record_event("a", "xid", 31, now)
    assert ((0, 10), Verdict.RESTART_RANK, True) in summarize(tracker.evaluate(4.0, WALL))
    assert not tracker.state.get_record("a").history.restarts
    tracker.count_fence_timeout(tracker.bindings.ranks[1], WALL)
    assert tracker.state.get_record("b").history.restarts == (WALL,)


def test_release_ends_quarantine(tmp_path: Path) -> None:
    tracker = make_tracker(tmp_path, VerdictPolicy(quarantine_failures=1))
    tracker.record_event("a", "xid", 79, 1.0)
    tracker.evaluate(1.0, WALL)
    (update,) = tracker.evaluate(500.0, WALL + 500)
    assert summarize([update]) == [("a", Verdict.EXCLUDE, True)] and update.signal == "quarantine"
    tracker.set_bindings(bindings("b", "c", "d", released={"a": WALL + 501}))
    assert summarize(tracker.evaluate(502.0, WALL + 502)) == [("a", Verdict.OK, False)]


@pytest.mark.parametrize("body", [None, [], {}, {"epoch": 1}, {"epoch": 1, "ranks": [{}]}, {"epoch": 1, "ranks": 3}])
def test_malformed_bindings_are_rejected(body: Any) -> None:
    with pytest.raises(DaemonError):
        parse_bindings(body)


@pytest.mark.parametrize(("slot", "known"), [("00000000:C1:00.0", True), ("slot 3", False), (7, False), (None, False)])
def test_invalid_slot_is_ignored(slot: object, known: bool) -> None:
    parsed = parse_bindings({"epoch": 3, "ranks": [{"rank": 0, "incarnation": 1, "slot": slot}]})
    assert parsed.ranks[0].slot == (slot if known else None)


def test_bindings_may_be_sparse() -> None:
    parsed = parse_bindings({"epoch": 3, "ranks": [{"rank": 0, "incarnation": 1}]})
    assert parsed == Bindings(3, (Binding(0, 1),))


@given(st.lists(st.tuples(st.floats(0, 5), st.integers(0, 100), st.booleans()), max_size=60))
def test_counter_never_overstates_an_increase(steps: list[tuple[float, int, bool]]) -> None:
    counter, now, value, rises = WindowedCounter(), 0.0, 0, 0
    for wait, increase, reset in steps:
        now += wait
        value = 0 if reset else value + increase
        rises += 0 if reset else increase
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
def test_enforcement_stays_within_limits(tmp_path: Path, steps: list[tuple[str, str, float]]) -> None:
    """For any sequence of faults, the minimum of ranks stays in service, and only enforced failures count."""
    policy = VerdictPolicy(max_exclusions=3, exclusion_window_s=100.0, quarantine_failures=2)
    tracker = HealthTracker(TABLE, policy, Mode.ACT, StateStore.load(tmp_path / "state"))
    serving = list("abcd")
    tracker.set_bindings(bindings(*serving, min_ranks=2))
    now, epoch, removals = 0.0, 1, 0
    removed_at: dict[object, float] = {}

    def is_enforced(gpu: str) -> bool:
        update = tracker.gpus[gpu].last_update
        return update is not None and update.act

    for gpu, action, wait in steps:
        now += wait
        rank = next((binding for binding in tracker.bindings.ranks if binding.gpu == gpu), None)
        if action.startswith("xid"):
            tracker.record_event(gpu, "xid", int(action[4:]), now)
        elif action in ("lost", "fine"):
            tracker.gpu_record(gpu).observer.observe(
                {**OK_READING, "status": "lost" if action == "lost" else "ok"}, now
            )
        elif action in ("hung", "moves") and rank:
            tracker.set_rank_condition(rank, "hung", action == "hung", now)
        elif action == "again":
            tracker.schedule_resend()
        elif action == "rebind":  # the daemon has enforced the verdicts, and healthy GPUs return
            epoch += 1
            bad = {
                uuid for uuid in "abcd" if uuid in tracker.gpus and tracker.gpus[uuid].assessment.verdict.removes_gpu
            }
            serving = [uuid for uuid in "abcd" if uuid not in bad or (uuid in serving and not is_enforced(uuid))]
            tracker.set_bindings(bindings(*serving, epoch=epoch, incarnation=10 * epoch, min_ranks=2))
        before = {uuid for uuid in tracker.gpus if is_enforced(uuid)}
        for update in tracker.evaluate(now, WALL + now):
            assert update.act is False or update.held is None
            removals += update.act and update.verdict.removes_gpu
            if update.evidence and update.evidence[0]["signal"] == "hung":
                assert update.act, "a hung rank was not restarted"
            if update.act and update.verdict.removes_gpu and update.target in serving and update.target not in before:
                removed_at[update.target] = now
        leaving = {
            uuid
            for uuid in serving
            if uuid in tracker.gpus
            and (last := tracker.gpus[uuid].last_update)
            and last.act
            and last.verdict.removes_gpu
        }
        if leaving:
            assert len(serving) - len(leaving) >= 2
        assert sum(time > now - policy.exclusion_window_s for time in removed_at.values()) <= policy.max_exclusions
        assert sum(len(tracker.state.get_record(uuid).history.failures) for uuid in "abcd") <= removals


def recovery_action(tracker: HealthTracker, gpus: str, now: float, action: int = REBOOT) -> None:
    for gpu in gpus:
        tracker.gpu_record(gpu).observer.observe({**OK_READING, "recovery": action}, now)


def enforced_targets(updates: list[VerdictUpdate]) -> dict[object, bool]:
    """Map each target with an enforced verdict to its `of_host`."""
    return {update.target: update.to_json().get("of_host", False) for update in updates if update.act}


@pytest.mark.parametrize("action", [2, 7])
def test_reboot_requested_by_several_gpus_is_a_node_verdict(tmp_path: Path, action: int) -> None:
    """This happens when one GPU falls off the bus. The GPUs are read one after another."""
    tracker = make_tracker(tmp_path)
    tracker.record_event("a", "xid", 79, 1.0)
    recovery_action(tracker, "d", 1.0, action)
    assert enforced_targets(tracker.evaluate(1.0, WALL)) == {"a": False}
    recovery_action(tracker, "abc", 1.25, action)
    assert enforced_targets(tracker.evaluate(1.25, WALL)) == {"b": True, "c": True, "d": True}, (
        "more than the breaker allows"
    )
    assert len(tracker.breaker_state(2.0).exclusions) == 1
    assert [len(tracker.state.get_record(gpu).history.failures) for gpu in "abcd"] == [1, 0, 0, 0]


def test_max_exclusions_zero_holds_node_verdicts_even_for_spare_gpus(tmp_path: Path) -> None:
    tracker = make_tracker(tmp_path, VerdictPolicy(max_exclusions=0))
    recovery_action(tracker, "abcde", 1.0)
    updates = tracker.evaluate(1.0, WALL)
    assert (len(updates), enforced_targets(updates)) == (5, {})


def test_reboot_requested_by_one_gpu_is_its_own_verdict(tmp_path: Path) -> None:
    tracker = make_tracker(tmp_path)
    recovery_action(tracker, "a", 1.0)
    recovery_action(tracker, "a", 2.0, action=0)
    recovery_action(tracker, "b", 500.0)
    assert enforced_targets(tracker.evaluate(501.0, WALL)) == {"b": False}


def test_last_gpu_to_clear_its_reboot_request_is_not_blamed(tmp_path: Path) -> None:
    tracker = make_tracker(tmp_path)
    recovery_action(tracker, "abcd", 1.0)
    tracker.evaluate(1.0, WALL)
    recovery_action(tracker, "abc", 10.0, action=0)
    recovery_action(tracker, "d", 11.0, action=0)
    assert [enforced_targets(tracker.evaluate(now, WALL)) for now in (10.5, 70.5, 72.0)] == [{}, {}, {}]
    assert {gpu.assessment.verdict for gpu in tracker.gpus.values()} == {Verdict.OK}


def test_gpu_failure_during_node_verdict_gets_its_own_verdict(tmp_path: Path) -> None:
    tracker = make_tracker(tmp_path)
    recovery_action(tracker, "abcd", 1.0)
    tracker.evaluate(1.0, WALL)
    tracker.record_event("c", "xid", 119, 5.0)
    assert enforced_targets(tracker.evaluate(5.0, WALL)) == {"c": False}


@pytest.mark.parametrize(("action", "afterwards", "failures"), [(3, Verdict.SUSPECT, 0), (4, Verdict.DRAIN, 1)])
def test_p2p_drain_has_no_probation_and_is_no_failure(tmp_path, action, afterwards, failures):
    tracker = make_tracker(tmp_path)
    recovery_action(tracker, "a", 1.0, action)
    assert summarize(tracker.evaluate(2.5, WALL)) == [("a", Verdict.DRAIN, True)]
    recovery_action(tracker, "a", 4.0, action=0)
    tracker.evaluate(4.1, WALL)
    assert tracker.gpus["a"].assessment.verdict is afterwards
    assert len(tracker.state.get_record("a").history.failures) == failures


def test_p2p_drains_do_not_hold_back_a_failure(tmp_path):
    tracker = make_tracker(tmp_path)
    recovery_action(tracker, "abcd", 1.0, action=3)
    assert enforced_targets(tracker.evaluate(2.5, WALL)).keys() == {"a", "b"}
    recovery_action(tracker, "d", 3.0, action=1)
    assert summarize(tracker.evaluate(3.0, WALL)) == [("d", Verdict.EXCLUDE, True)]


def test_p2p_drain_neither_hides_nor_confirms_a_failure(tmp_path):
    tracker = make_tracker(tmp_path)
    recovery_action(tracker, "abcd", 1.0, action=3)
    tracker.evaluate(2.5, WALL)
    tracker.record_event("c", "xid", 48, 3.0)
    assert not enforced_targets(tracker.evaluate(3.5, WALL))
    tracker.record_event("c", "xid", 48, 4.0)
    assert [(update.target, update.signal, update.act) for update in tracker.evaluate(4.5, WALL)] == [
        ("c", "xid:48", True)
    ]


def test_repeated_p2p_drains_of_one_gpu_are_limited(tmp_path):
    """Quarantine does not limit them, because they are not failures."""
    tracker, enforced = make_tracker(tmp_path), []
    for now in (10.0, 20.0, 30.0):
        recovery_action(tracker, "a", now, action=3)
        enforced += [update.act for update in tracker.evaluate(now + 2, WALL)]
        recovery_action(tracker, "a", now + 3, action=0)
        tracker.evaluate(now + 4, WALL)
    assert enforced == [True, True, False]


@pytest.mark.parametrize("action", [1, 4])
def test_failure_after_p2p_drain_counts_for_the_breaker(tmp_path, action):
    tracker = make_tracker(tmp_path)
    recovery_action(tracker, "abcd", 1.0, action=3)
    tracker.evaluate(2.5, WALL)
    tracker.set_bindings(bindings("c", "d", epoch=2))
    recovery_action(tracker, "abcd", 3.0, action)
    assert enforced_targets(tracker.evaluate(4.5, WALL)).keys() == {"a", "b"}


def test_repeatedly_failing_gpu_counts_once_for_the_breaker(tmp_path):
    tracker = make_tracker(tmp_path)
    for gpu, now in (("a", 5.0), ("a", 155.0), ("b", 230.0), ("a", 305.0)):
        tracker.evaluate(now - 1, WALL + now - 1)
        tracker.record_event(gpu, "xid", 119, now)
        assert summarize(tracker.evaluate(now, WALL + now)) == [(gpu, Verdict.EXCLUDE, True)]
    tracker.record_event("c", "xid", 64, 306.0)
    assert not enforced_targets(tracker.evaluate(306.0, WALL + 306))


def link_errors(tracker, gpus, now):
    for gpu in gpus:
        tracker.record_event(gpu, "xid", 74, now)
    return enforced_targets(tracker.evaluate(now, WALL + now))


def test_link_errors_may_precede_the_peer_failure(tmp_path):
    tracker = make_tracker(tmp_path)
    assert not link_errors(tracker, "abcd", 1.0) and not link_errors(tracker, "abcd", 1.3)
    tracker.record_event("d", "xid", 79, 2.1)
    assert [enforced_targets(tracker.evaluate(now, WALL)) for now in (2.1, 6.5, 30.0)] == [{"d": False}, {}, {}]


@pytest.mark.parametrize("storm", [False, True], ids=["twice", "continuously"])
def test_bad_link_drains_one_end_if_no_gpu_has_failed(tmp_path, storm):
    tracker, enforced_at = make_tracker(tmp_path), {}
    for now in (step / 8 for step in range(8, 120)):
        gpus = "ab" if now <= 1.125 or (storm and now < 8) else ""
        enforced_at = dict.fromkeys(link_errors(tracker, gpus, now), now) | enforced_at
    assert enforced_at == {"a": 6.125}


def memory_errors(tracker, times):
    """Return the enforced verdict after each memory error. Each raises all its signals, and the counter lags."""
    verdicts = []
    tracker.gpu_record("GPU-a").observer.observe(OK_READING, 0.0)
    for number, at in enumerate(times, 1):
        for code in (48, 171, 94, 63, 48):
            tracker.record_event("GPU-a", "xid", code, at)
        tracker.record_event("GPU-a", "ecc_double_bit", 0, at)
        updates = tracker.evaluate(at, WALL + at)
        tracker.gpu_record("GPU-a").observer.observe({**OK_READING, "ecc": number}, at + 10)
        updates += tracker.evaluate(at + 10, WALL + at + 10) + tracker.evaluate(at + 100, WALL + at + 100)
        verdicts.append(next((update.verdict for update in reversed(updates) if update.act), None))
    return verdicts


@pytest.mark.parametrize("interval_s", [120, 5 * 3600])
def test_third_memory_error_in_a_day_is_a_failure(tmp_path, interval_s):
    tracker = make_tracker(tmp_path)
    verdicts = memory_errors(tracker, range(1, 5 * interval_s, interval_s))
    assert verdicts == [None, None, Verdict.DRAIN, Verdict.DRAIN, Verdict.EXCLUDE]
    assert tracker.state.get_record("GPU-a").history.quarantined


def test_two_memory_errors_a_day_remove_no_gpu(tmp_path):
    assert not any(memory_errors(make_tracker(tmp_path), range(1, 10 * 86400, 13 * 3600)))


def test_site_can_override_day_count(tmp_path):
    (site := tmp_path / "site.toml").write_text("version = 1\n[xid]\n48 = { day_count = 2 }\n")
    tracker = HealthTracker(load_signal_table(site), VerdictPolicy(), Mode.ACT, StateStore.load(tmp_path))
    assert memory_errors(tracker, (1, 200)) == [None, Verdict.DRAIN]


def test_new_release_ends_quarantine_despite_clock_change(tmp_path):
    state = StateStore.load(tmp_path)
    state.add_failure("GPU-a", VerdictPolicy(quarantine_failures=1), 5000.0)
    tracker = HealthTracker(load_signal_table(), VerdictPolicy(), Mode.ACT, state)
    for epoch in (1, 2):  # a release that was already there may predate the quarantine
        tracker.set_bindings(Bindings(epoch, released={"GPU-a": 1000.0}, instance="one"))
        assert state.get_record("GPU-a").history.quarantined
    tracker.set_bindings(Bindings(2, released={"GPU-a": 1400.0}, instance="one"))
    assert state.get_record("GPU-a") == StateStore(tmp_path, {}).get_record("GPU-a")
