"""Verdicts for each signal class, and properties that hold for any evidence."""

from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from watchdog.policy.evidence import Evidence
from watchdog.policy.signals import SignalClass, SignalTable, load_signal_table
from watchdog.policy.verdict import (
    Assessment,
    BreakerState,
    GpuHistory,
    RankProgress,
    Verdict,
    VerdictPolicy,
    assess_gpu,
    assess_rank,
    breaker_hold_reason,
    should_quarantine,
)

TABLE = load_signal_table()
POLICY = VerdictPolicy()
NOW, WALL = 10_000.0, 1_790_000_000.0
INF = float("inf")
CLEAN = GpuHistory()

EXCLUDE = (79, 46, 62, 64, 95, 110, 119, 120, 136, 140, 143, 155, 156, 158)
SUSPECT_AT_FIRST = (74, *range(144, 151), 45, 63, 92, 121, 137, 157, 171, 172)
APPLICATION = (8, 11, 13, 25, 31, 32, 39, 40, 41, 60, 68, 69, 70, 71, 72, 75, 76, 77, 80, *range(82, 87), 88, 89, 94,
               *range(96, 106), 109, *range(126, 136), 139)  # fmt: skip
IGNORED = (14, 43, 44, 106, 107)


def xid(code: int, *ages: float) -> Evidence:
    return Evidence(f"xid:{code}", tuple(sorted(NOW - age for age in ages or (0.0,))))


def condition(signal: str, started: float, ended: float | None = None) -> Evidence:
    """Return a condition that started and ended this many seconds ago. Without `ended`, it is active."""
    return Evidence(signal, (NOW - started,), INF if ended is None else NOW - ended)


def assess(
    *evidence: Evidence,
    history: GpuHistory = CLEAN,
    ranks: tuple[RankProgress, ...] = (),
    policy: VerdictPolicy = POLICY,
) -> Assessment:
    return assess_gpu(evidence, TABLE, policy, history, ranks, NOW, WALL)


def test_no_evidence_is_ok() -> None:
    assert assess() == Assessment(Verdict.OK)


@pytest.mark.parametrize("code", EXCLUDE)
def test_fatal_xids_exclude_immediately_and_through_probation(code: int) -> None:
    assert assess(xid(code)).verdict is Verdict.EXCLUDE
    assert assess(xid(code, POLICY.probation_s - 1)).verdict is Verdict.EXCLUDE
    assert assess(xid(code, POLICY.probation_s + 1)).verdict is Verdict.OK


@pytest.mark.parametrize("code", SUSPECT_AT_FIRST)
def test_unconfirmed_xids_are_suspect(code: int) -> None:
    assert assess(xid(code)).verdict is Verdict.SUSPECT


@pytest.mark.parametrize("code", IGNORED)
def test_ignored_xids_are_not_shown(code: int) -> None:
    assert assess(xid(code, 0.0, 1.0, 2.0)).verdict is Verdict.OK


@pytest.mark.parametrize("code", APPLICATION)
def test_application_xids_need_a_stalled_rank(code: int) -> None:
    progressing = RankProgress(0, 10, "GPU-a", 0.1)
    stalled = RankProgress(0, 10, "GPU-a", 2.0)
    assert assess(xid(code, 2.0)).verdict is Verdict.SUSPECT
    assert assess(xid(code, 2.0), ranks=(progressing,)).verdict is Verdict.SUSPECT
    assert assess(xid(code, *range(30)), ranks=(progressing,)).verdict is Verdict.SUSPECT
    assert assess(xid(code, 2.0), ranks=(stalled,)).verdict is Verdict.RESTART_RANK


def test_stall_from_long_before_the_xid_does_not_confirm_it() -> None:
    assert assess(xid(13, 0.5), ranks=(RankProgress(0, 10, "GPU-a", 50.0),)).verdict is Verdict.SUSPECT


def test_application_xids_of_ranks_without_heartbeat_count_by_repetition() -> None:
    silent = RankProgress(0, 10, "GPU-a", None)
    assert assess(xid(13, 1.0, 2.0), ranks=(silent,)).verdict is Verdict.SUSPECT
    assert assess(xid(13, 1.0, 2.0, 3.0), ranks=(silent,)).verdict is Verdict.RESTART_RANK


def test_drain_xids_need_a_repeat_or_a_second_signal() -> None:
    assert assess(xid(74, 1.0)).verdict is Verdict.SUSPECT
    assert assess(xid(74, 50.0, 1.0)).verdict is Verdict.DRAIN
    assert assess(xid(74, 70.0, 1.0)).verdict is Verdict.SUSPECT
    assert assess(xid(74, 1.0), xid(172, 2.0)).verdict is Verdict.DRAIN
    assert assess(xid(74, 1.0), xid(63, 2.0)).verdict is Verdict.SUSPECT


@pytest.mark.parametrize("companion", [64, 95, 140])
def test_xid_48_with_a_companion(companion: int) -> None:
    assert assess(xid(48, 1.0)).verdict is Verdict.SUSPECT
    assert assess(xid(48, 1.0), xid(companion, 2.0)).verdict is Verdict.EXCLUDE


def test_contained_memory_error_does_not_remove_the_gpu() -> None:
    """Xids 48, 171, 63 and 94, the event and the counter all come from one error, so the recovery action decides."""
    counted = Evidence("ecc_uncorrected", (NOW,))
    event = Evidence("ecc_double_bit", (NOW - 0.1,))
    signals = (
        xid(48, 0.3),
        xid(171, 0.3),
        xid(63, 0.2),
        xid(94, 0.2),
        event,
        counted,
        condition("row_remap_pending", 0.1),
    )
    progressing, stalled = RankProgress(0, 10, "GPU-a", 0.1), RankProgress(0, 10, "GPU-a", 1.1)
    assert assess(*signals).verdict is Verdict.SUSPECT
    assert assess(*signals, ranks=(progressing,)).verdict is Verdict.SUSPECT
    assert assess(*signals, ranks=(stalled,)).verdict is Verdict.RESTART_RANK
    assert assess(*signals, condition("recovery_action:4", 1.1)).verdict is Verdict.DRAIN
    assert assess(*signals, condition("recovery_action:1", 0.1)).verdict is Verdict.EXCLUDE
    assert assess(xid(48, 20.0, 0.3), counted).verdict is Verdict.DRAIN, "a second error within a minute"
    assert assess(counted, condition("nvlink_down", 3)).verdict is Verdict.DRAIN, "an unrelated signal confirms it"


def test_burst_of_reports_counts_as_one_event() -> None:
    assert assess(xid(74, 1.03, 1.02, 1.01, 1.0)).verdict is Verdict.SUSPECT
    drains = {name: replace(TABLE.rule(name), cls=SignalClass.DRAIN) for name in ("xid:145", "xid:149")}
    site = SignalTable({**TABLE.rules, **drains})
    assert assess_gpu((xid(145, 1.0), xid(149, 1.0)), site, POLICY, CLEAN, (), NOW, WALL).verdict is Verdict.SUSPECT
    assert assess(xid(74, 3.01, 3.0, 1.01, 1.0)).verdict is Verdict.DRAIN


def test_node_wide_condition_is_suppressed_unless_fatal() -> None:
    """A power brake slows all GPUs alike, so no other GPU would be better."""
    brake = condition("power_brake", 70)
    assert assess(brake).verdict is Verdict.DRAIN
    shared = assess_gpu((brake,), TABLE, POLICY, CLEAN, (), NOW, WALL, {"power_brake": "on all GPUs"})
    assert shared.verdict is Verdict.SUSPECT and "on all GPUs" in shared.reason
    lost = assess_gpu((condition("gpu_lost", 0),), TABLE, POLICY, CLEAN, (), NOW, WALL, {"gpu_lost": "on all GPUs"})
    assert lost.verdict is Verdict.EXCLUDE


def test_persistent_errors_exclude_a_gpu_unless_its_rank_computes() -> None:
    errors = condition("driver_unusable", 21)
    assert assess(condition("driver_unusable", 19)).verdict is Verdict.SUSPECT
    assert assess(errors).verdict is Verdict.EXCLUDE
    assert assess(errors, ranks=(RankProgress(0, 10, "GPU-a", 0.1, 0.2),)).verdict is Verdict.SUSPECT
    idle = RankProgress(0, 10, "GPU-a", 0.1, 500.0)
    assert assess(errors, ranks=(idle,)).verdict is Verdict.EXCLUDE, "an idle rank proves nothing"


def test_xid_154_defers_to_the_recovery_action() -> None:
    assert assess(xid(154)).verdict is Verdict.SUSPECT
    assert assess(xid(154), condition("recovery_action:1", 0.1)).verdict is Verdict.EXCLUDE


@pytest.mark.parametrize(
    "signal", [name for name, rule in TABLE.rules.items() if rule.cls is SignalClass.DRAIN and rule.hold_s > 0]
)
def test_conditions_must_last(signal: str) -> None:
    hold = TABLE.rule(signal).hold_s
    assert assess(condition(signal, hold * 0.9)).verdict is Verdict.SUSPECT
    assert assess(condition(signal, hold * 1.1)).verdict is Verdict.DRAIN
    assert assess(condition(signal, hold * 0.9 + 1, 1)).verdict is Verdict.SUSPECT
    on_probation = Verdict.SUSPECT if signal == "recovery_action:3" else Verdict.DRAIN
    assert assess(condition(signal, hold * 2 + 1, 1)).verdict is on_probation
    assert assess(condition(signal, hold * 0.5 + 20, 20)).verdict is Verdict.OK


def test_two_blips_do_not_confirm_each_other() -> None:
    assert assess(condition("thermal_slowdown", 3), condition("power_brake", 3)).verdict is Verdict.SUSPECT


def test_history() -> None:
    assert assess(history=GpuHistory(quarantined=WALL - 1)).verdict is Verdict.EXCLUDE
    hung = GpuHistory(restarts=(WALL - 30, WALL - 20, WALL - 10))
    assert assess(history=hung).verdict is Verdict.DRAIN
    assert assess(history=hung, policy=VerdictPolicy(repeat_restarts=0)).verdict is Verdict.OK
    assert assess(history=GpuHistory(restarts=(WALL - 9000, WALL - 20, WALL - 10))).verdict is Verdict.OK
    failures = GpuHistory(failures=(WALL - 30, WALL - 20, WALL - 10))
    assert should_quarantine(failures, POLICY, WALL)
    assert not should_quarantine(failures, POLICY, WALL + 2 * POLICY.quarantine_window_s)
    assert not should_quarantine(failures, VerdictPolicy(quarantine_failures=0), WALL)


def test_ranks() -> None:
    assert assess_rank((condition("hung", 0),), TABLE, NOW).verdict is Verdict.RESTART_RANK
    assert assess_rank((condition("hung", 5, 1),), TABLE, NOW).verdict is Verdict.OK
    assert assess_rank((condition("straggler", 100),), TABLE, NOW).verdict is Verdict.SUSPECT
    both = assess_rank((condition("straggler", 100), condition("hung", 1)), TABLE, NOW)
    assert both.signal == "hung" and len(both.evidence) == 2


GPUS = {"a": (0,), "b": (1,), "c": (2,), "d": (3, 4)}
HUNG = assess_rank((condition("hung", 1),), TABLE, NOW)
RECENT = (NOW - 10, NOW - 5)
FAILED = {"x": NOW - 10, "y": NOW - 5}


@pytest.mark.parametrize(
    ("verdict", "gpu", "breaker", "held"),
    [
        (Verdict.SUSPECT, "a", BreakerState(GPUS, min_ranks=5), False),
        (Verdict.EXCLUDE, "a", BreakerState(GPUS, min_ranks=4), False),
        (Verdict.EXCLUDE, "a", BreakerState(GPUS, min_ranks=5), True),
        (Verdict.EXCLUDE, "d", BreakerState(GPUS, min_ranks=4), True),
        (Verdict.DRAIN, "a", BreakerState(GPUS, min_ranks=5), True),
        (Verdict.EXCLUDE, "spare", BreakerState(GPUS, min_ranks=5), False),
        (Verdict.EXCLUDE, "a", BreakerState(GPUS, FAILED, min_ranks=1), True),
        (Verdict.EXCLUDE, "a", BreakerState(GPUS, {**FAILED, "a": NOW - 5}, min_ranks=1), False),
        (Verdict.EXCLUDE, "a", BreakerState(GPUS, {"a": NOW - 5}, min_ranks=5), True),
        (Verdict.EXCLUDE, "a", BreakerState(GPUS, {**FAILED, "x": NOW - 700}, min_ranks=1), False),
        (Verdict.EXCLUDE, "a", BreakerState(GPUS, leaving=frozenset("b"), min_ranks=4), True),
        (Verdict.EXCLUDE, "a", BreakerState(GPUS, leaving=frozenset("a"), min_ranks=5), False),
        (Verdict.RESTART_RANK, None, BreakerState(GPUS, min_ranks=5), False),
        (Verdict.RESTART_RANK, None, BreakerState(GPUS, FAILED), False),
        (Verdict.RESTART_RANK, None, BreakerState(GPUS, restarts=RECENT), True),
        (Verdict.RESTART_RANK, None, BreakerState(GPUS, restarts=(NOW - 700, NOW - 5)), False),
    ],
)
def test_breaker(verdict: Verdict, gpu: str | None, breaker: BreakerState, held: bool) -> None:
    assert bool(breaker_hold_reason(Assessment(verdict), gpu, breaker, POLICY, NOW)) is held


def test_breaker_never_holds_a_hung_rank_with_other_evidence() -> None:
    """A site may restart stragglers. That is limited only if the rank is not also hung."""
    site = SignalTable({**TABLE.rules, "straggler": replace(TABLE.rule("straggler"), cls=SignalClass.RESTART_RANK)})
    slow = assess_rank((condition("straggler", 100),), site, NOW)
    both = assess_rank((condition("straggler", 100), condition("hung", 1)), site, NOW)
    breaker = BreakerState(GPUS, FAILED, RECENT, min_ranks=9)
    assert (slow.verdict, both.verdict) == (Verdict.RESTART_RANK,) * 2
    assert breaker_hold_reason(slow, None, breaker, POLICY, NOW)
    assert breaker_hold_reason(both, None, breaker, POLICY, NOW) is None


AGES = st.floats(0, 500, allow_nan=False)
EVENTS = st.builds(
    lambda code, ages: Evidence(f"xid:{code}", tuple(sorted(NOW - age for age in ages))),
    st.sampled_from([*EXCLUDE, *SUSPECT_AT_FIRST, *APPLICATION, *IGNORED, 48, 154, 999]),
    st.lists(AGES, min_size=1, max_size=8),
)
CONDITIONS = st.builds(
    lambda signal, started, share: Evidence(signal, (NOW - started,), INF if share is None else NOW - started * share),
    st.sampled_from(sorted(name for name in TABLE.rules if not name.startswith("xid"))),
    AGES,
    st.none() | st.floats(0, 1),
)
EVIDENCE = st.lists(EVENTS | CONDITIONS, max_size=8, unique_by=lambda item: item.signal)
RANKS = st.lists(st.builds(RankProgress, st.just(0), st.just(10), st.just("GPU-a"), st.none() | AGES), max_size=3)
HISTORY = st.builds(GpuHistory, st.lists(st.floats(WALL - 9e4, WALL)).map(tuple))


@given(EVIDENCE, RANKS)
def test_verdict_has_its_evidence(evidence: list[Evidence], ranks: list[RankProgress]) -> None:
    assessment = assess(*evidence, ranks=tuple(ranks))
    assert (assessment.verdict is Verdict.OK) == (not assessment.evidence)
    assert all(item in evidence for item in assessment.evidence)
    if assessment.evidence:
        assert assessment.signal == assessment.evidence[0].signal and assessment.reason


@given(EVIDENCE, RANKS, EVENTS | CONDITIONS)
def test_more_evidence_never_lowers_severity(
    evidence: list[Evidence], ranks: list[RankProgress], more: Evidence
) -> None:
    before = assess(*evidence, ranks=tuple(ranks))
    rest = [item for item in evidence if item.signal != more.signal]
    if len(rest) == len(evidence):
        assert assess(*evidence, more, ranks=tuple(ranks)).verdict.severity >= before.verdict.severity


@given(
    st.lists(
        st.builds(
            lambda code, ages: Evidence(f"xid:{code}", tuple(sorted(NOW - age for age in ages))),
            st.sampled_from([*APPLICATION, *IGNORED]),
            st.lists(AGES, min_size=1, max_size=32),
        ),
        unique_by=lambda item: item.signal,
    ),
    RANKS,
    HISTORY,
)
def test_application_xids_never_exclude(
    evidence: list[Evidence], ranks: list[RankProgress], history: GpuHistory
) -> None:
    assert assess(*evidence, ranks=tuple(ranks), history=history).verdict.severity <= Verdict.RESTART_RANK.severity


@given(EVIDENCE, RANKS)
def test_only_fatal_classes_skip_hysteresis(evidence: list[Evidence], ranks: list[RankProgress]) -> None:
    """One fresh report of anything else is at most suspect."""
    for item in evidence:
        fresh = Evidence(item.signal, (NOW,), None if item.until is None else INF)
        rule = TABLE.rule(item.signal)
        if rule.cls is not SignalClass.EXCLUDE and (item.until is None or rule.hold_s > 0):
            assert not assess(fresh).verdict.is_actionable


IN_SERVICE = st.dictionaries(st.sampled_from("abcdefgh"), st.lists(st.integers(0, 9), max_size=3).map(tuple))
TIMES = st.lists(st.floats(NOW - 1000, NOW)).map(tuple)
EXCLUSIONS = st.dictionaries(st.sampled_from("abcdefgh"), st.floats(NOW - 1000, NOW))
LEAVING = st.sets(st.sampled_from("abcdefgh")).map(frozenset)


@given(IN_SERVICE, EXCLUSIONS, LEAVING, st.integers(0, 12), st.sampled_from("abcdefgh"))
def test_breaker_keeps_enough_ranks(
    ranks: dict[str, tuple[int, ...]], exclusions: dict[str, float], leaving: frozenset[str], min_ranks: int, gpu: str
) -> None:
    breaker = BreakerState(ranks, exclusions, (), leaving, min_ranks)
    exclude = Assessment(Verdict.EXCLUDE)
    if breaker_hold_reason(exclude, gpu, breaker, POLICY, NOW) is None and gpu not in leaving and ranks.get(gpu):
        remaining = sum(len(gpu_ranks) for uuid, gpu_ranks in ranks.items() if uuid not in leaving and uuid != gpu)
        assert remaining >= min_ranks
        recent = {uuid for uuid, time in exclusions.items() if time >= NOW - POLICY.exclusion_window_s}
        assert gpu in recent or len(recent) < POLICY.max_exclusions


@given(IN_SERVICE, EXCLUSIONS, TIMES, LEAVING, st.integers(0, 12), st.integers(0, 3))
def test_breaker_never_holds_a_hung_rank(
    ranks: dict[str, tuple[int, ...]],
    exclusions: dict[str, float],
    restarts: tuple[float, ...],
    leaving: frozenset[str],
    min_ranks: int,
    max_exclusions: int,
) -> None:
    breaker, policy = (
        BreakerState(ranks, exclusions, restarts, leaving, min_ranks),
        VerdictPolicy(max_exclusions=max_exclusions),
    )
    assert breaker_hold_reason(HUNG, None, breaker, policy, NOW) is None
    recent = sum(time >= NOW - policy.exclusion_window_s for time in restarts)
    assert bool(breaker_hold_reason(Assessment(Verdict.RESTART_RANK), None, breaker, policy, NOW)) is (
        recent >= max_exclusions
    )
