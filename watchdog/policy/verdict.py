"""The judgement: from evidence, policy and history to a verdict. Pure functions over plain data.

    ok < suspect < restart-rank < drain < exclude

- Fatal classes (`exclude`) act on the first report, and stay for `probation_s` after the last. Those that only
  suggest that a GPU does not compute (`INFERRED_SIGNALS`) ask its ranks first.
- `drain` must be confirmed: by a condition that lasts, an event that comes again, or a second signal of the same GPU.
  Several views of one event are one witness. What is no fault of the GPU drains it not: that all have it at once, or
  that a GPU at the other end of an NVLink has just gone. That may show only after the link's errors, so these wait
  for `PEER_FAILURE_WINDOW_S` if another GPU reports them too.
- `restart-rank` must be confirmed by the rank itself, which stands still; where it says nothing, by repetition. A rank
  that makes progress is never restarted for an Xid, which may have been another program's; nor is one that has gone
  on to further steps since, or does long work that it has announced. Xids of this class lead to nothing else,
  but a rank that lives and stands still with one has hung.
- A reboot that several GPUs ask for speaks against their host, and against none of them.
- What is not confirmed is `suspect`: shown, not acted on.
- A GPU that failed `quarantine_failures` times within `quarantine_window_s` is excluded until an operator releases it;
  one whose ranks hung `repeat_restarts` times is drained.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from enum import StrEnum
from itertools import chain
from types import MappingProxyType
from typing import Any

from watchdog.policy.evidence import Evidence
from watchdog.policy.signals import SignalClass, SignalRule, SignalTable


class Verdict(StrEnum):
    OK = "ok"
    SUSPECT = "suspect"
    RESTART_RANK = "restart-rank"
    DRAIN = "drain"
    EXCLUDE = "exclude"

    @property
    def severity(self) -> int:
        return list(Verdict).index(self)

    @property
    def is_actionable(self) -> bool:
        """Whether somebody is to do something about it."""
        return self.severity >= Verdict.RESTART_RANK.severity

    @property
    def removes_gpu(self) -> bool:
        """Whether the GPU is to be taken out of service."""
        return self in (Verdict.DRAIN, Verdict.EXCLUDE)


@dataclass(frozen=True)
class VerdictPolicy:
    """Times in seconds. A limit of 0 switches that limit's rule off, except for `max_exclusions`."""

    probation_s: float = 60.0
    """How long a GPU must be without a fatal or confirmed signal before it is `ok` again."""
    settle_s: float = 5.0
    """How long a condition that was never confirmed stays visible as `suspect`."""
    min_ranks: int = 1
    max_exclusions: int = 2
    """GPUs taken from ranks for a failure at the most within `exclusion_window_s`; as many restarts of ranks that
    nobody is seen to wait for, counted apart."""
    exclusion_window_s: float = 600.0
    quarantine_failures: int = 3
    quarantine_window_s: float = 24 * 3600.0
    repeat_restarts: int = 3
    repeat_window_s: float = 3600.0
    stall_s: float = 1.0
    """How long a rank must stand still to confirm an Xid of its GPU."""
    standstill_s: float = 30.0
    """How much longer than a rank may hang the whole group may stand still, at the most. Far longer: if all ranks
    are only slow, none answers a fence, and all are lost."""


@dataclass(frozen=True)
class GpuHistory:
    """What outlives a restart of the watchdog. Times are wall-clock seconds since the epoch."""

    failures: tuple[float, ...] = ()
    """Times at which the GPU was taken out of service."""
    restarts: tuple[float, ...] = ()
    """Times at which a rank on it hung and was to be restarted."""
    quarantined: float | None = None
    """Since when."""


@dataclass(frozen=True)
class RankProgress:
    """A rank as its heartbeat shows it. `silent_s`: without any progress for so long; None when nothing is known.
    `since_step_s`: the same since it has finished a step, which its GPU has a part in. `age_s`: its process has been
    there for so long. `allowance_s`: how much longer than usual it may stand still, for work that was announced.
    `stuck_s`: it has not got on with its work for so long, even if it beats while it waits."""

    rank: int
    incarnation: int
    gpu: str | None = None
    silent_s: float | None = None
    since_step_s: float | None = None
    age_s: float = math.inf
    allowance_s: float = 0.0
    stuck_s: float | None = None


@dataclass(frozen=True)
class Assessment:
    """A verdict on one GPU, the signal that decided and all evidence that counted, weightiest first. `node_signals`:
    all GPUs of the host are to go for that signal, or none."""

    verdict: Verdict
    signal: str | None = None
    reason: str = ""
    evidence: tuple[Evidence, ...] = field(default=())
    of_host: bool = False

    @property
    def is_failure(self) -> bool:
        """It takes the GPU out of service for a fault of its own."""
        return self.verdict.removes_gpu and not self.of_host and self.signal != DRAIN_P2P_SIGNAL

    @property
    def blocks_peers(self) -> bool:
        """It is on a rank that hangs: no other gets on before it is gone."""
        return any(one.signal == HUNG_SIGNAL for one in self.evidence)


@dataclass(frozen=True)
class _Candidate:
    verdict: Verdict
    reason: str
    evidence: Evidence | None
    signal: str
    of_host: bool = False


HUNG_SIGNAL = "hung"
"""The condition of heartbeats whose rank all others wait for."""

HEALTHY = Assessment(Verdict.OK)

SAME_EVENT_SIGNALS = (
    frozenset({"xid:48", "xid:94", "xid:171", "xid:172", "ecc_double_bit", "ecc_uncorrected"}),
    frozenset(f"xid:{number}" for number in range(144, 151)),
)
"""Signals that a single event brings, each another view of it: an uncorrectable memory error, an error of NVLink 5."""

NVLINK_SIGNALS = frozenset(
    {"xid:74", *(f"xid:{number}" for number in range(144, 151)), "nvlink_error_rate", "nvlink_recovery_rate"}
)
"""Errors of an NVLink, which both its ends report. When one of them goes, the other is not to blame."""

PEER_FAILURE_WINDOW_S = 5.0

NODE_FAULT_WINDOW_S = 5.0
"""A trouble of the host reaches its GPUs within so long, and leaves them so. They are read in turn, too."""

REBOOT_SIGNALS = frozenset({"recovery_action:2", "recovery_action:7"})
"""The driver has all GPUs say so when one has fallen off the bus (docs/gpu.md#a-gpu-that-falls-off-the-bus)."""

DRAIN_P2P_SIGNAL = "recovery_action:3"
"""A step of the driver's recovery, also for GPUs that only talked to a bad one. It names another action, or none, when
their traffic has ended: so this one has no probation, is no failure, and confirms none."""

INFERRED_SIGNALS = frozenset({"driver_unusable", "driver_wedged"})
"""What only suggests that a GPU does not compute. A rank that finishes steps on it proves that it does."""

_VERDICT_BY_CLASS = {
    SignalClass.EXCLUDE: Verdict.EXCLUDE,
    SignalClass.DRAIN: Verdict.DRAIN,
    SignalClass.RESTART_RANK: Verdict.RESTART_RANK,
    SignalClass.SUSPECT: Verdict.SUSPECT,
    SignalClass.RE_READ: Verdict.SUSPECT,
}


def assess_gpu(
    evidence: Sequence[Evidence],
    table: SignalTable,
    policy: VerdictPolicy,
    history: GpuHistory,
    ranks: Sequence[RankProgress],
    now: float,
    wall_time: float,
    suppressed: Mapping[str, str] = MappingProxyType({}),
    node_signals: Collection[str] = (),
    excluded: bool = False,
) -> Assessment:
    """The verdict on a GPU with `ranks` bound to it. `now`: the clock of the evidence, `wall`: that of the history.
    `excuses`: signals that are no fault of this GPU, and why. `node_signals`: those that speak against its host.
    `excluded`: its exclusion has been ordered."""
    weighed = (
        _assess_node_signal(one, table, policy, now)
        if one.signal in node_signals and table.rule(one.signal).cls is SignalClass.EXCLUDE
        else _assess_signal(one, evidence, table, policy, ranks, now, suppressed, excluded)
        for one in evidence
    )
    weights = [*filter(None, weighed), *_assess_history(history, table, policy, wall_time)]
    if not weights:
        return HEALTHY
    weights.sort(key=lambda weight: (-weight.verdict.severity, weight.of_host, weight.signal == DRAIN_P2P_SIGNAL))
    first = weights[0]
    counted = tuple(weight.evidence for weight in weights if weight.evidence is not None)
    return Assessment(first.verdict, first.signal, first.reason, counted, first.of_host)


def find_shared_reboots(evidence: Iterable[Evidence], peer_evidence: Iterable[Evidence], now: float) -> set[str]:
    """The reboots that a GPU has asked for while another one did."""
    asked = {one.signal: one for one in evidence if one.signal in REBOOT_SIGNALS}
    return {
        other.signal
        for other in (peer_evidence if asked else ())
        if (one := asked.get(other.signal))
        and max(one.first_seen, other.first_seen) <= min(one.last_seen(now), other.last_seen(now))
    }


def discount_peer_link_errors(
    evidence: Sequence[Evidence], peer_failures: Collection[float]
) -> tuple[list[Evidence], dict[str, str]]:
    """What of the evidence on a GPU is left when errors of links go to others that failed at the same time.

    `failures`: when these did. Also returns excuses, for what must still be shown.
    """
    left: list[Evidence] = []
    excuses: dict[str, str] = {}
    for one in evidence:
        own = [
            time for time in one.times if all(abs(time - failure) > PEER_FAILURE_WINDOW_S for failure in peer_failures)
        ]
        if one.signal not in NVLINK_SIGNALS or own == list(one.times):
            left.append(one)
        elif one.until is None and own:
            left.append(replace(one, times=tuple(own)))
        else:
            left.append(one)
            excuses[one.signal] = "when another GPU failed"
    return left, excuses


def find_link_error(assessment: Assessment) -> Evidence | None:
    """The reports of an error of a link that a GPU is to be drained for, if it is."""
    if assessment.verdict is not Verdict.DRAIN or assessment.signal not in NVLINK_SIGNALS:
        return None
    return next((one for one in assessment.evidence if one.signal == assessment.signal and one.until is None), None)


def is_reported_by_peer(item: Evidence, peer_evidence: Iterable[Evidence], now: float) -> bool:
    return any(
        other.signal == item.signal and abs(other.last_seen(now) - item.last_seen(now)) <= PEER_FAILURE_WINDOW_S
        for other in peer_evidence
    )


def find_node_wide_conditions(
    evidence: Iterable[Evidence],
    peer_evidence: Sequence[Evidence],
    shared_until: Mapping[str, float],
    table: SignalTable,
    now: float,
) -> dict[str, str]:
    """Excuses for the conditions of a GPU that are a trouble of its host, or may turn out to be one.

    `common`: until when all GPUs had a condition; infinity while they do. It is a GPU's own only from then on.
    """
    excuses = {}
    for one in evidence:
        if one.until is None or one.signal.startswith("recovery_action:"):
            continue
        if one.last_seen(now) - shared_until.get(one.signal, -math.inf) < max(
            table.rule(one.signal).hold_s, NODE_FAULT_WINDOW_S
        ):
            excuses[one.signal] = "on all GPUs"
        elif one.last_seen(now) - one.first_seen < NODE_FAULT_WINDOW_S:
            alike = sum(
                other.signal == one.signal and abs(other.first_seen - one.first_seen) < NODE_FAULT_WINDOW_S
                for other in peer_evidence
            )
            if alike > 1:  # one other may be the far end of a link
                excuses[one.signal] = "on several GPUs at once"
    return excuses


def assess_rank(evidence: Sequence[Evidence], table: SignalTable, now: float) -> Assessment:
    """The verdict on a rank from the conditions `hung` and `straggler`. Whoever sets these has waited long enough.

    A rank is never excluded: what is wrong is on record for its GPU.
    """
    found = []
    for one in evidence:
        if one.active and (verdict := _VERDICT_BY_CLASS.get(table.rule(one.signal).cls)):
            capped = min(verdict, Verdict.RESTART_RANK, key=lambda kind: kind.severity)
            found.append(_Candidate(capped, _describe_evidence(table.rule(one.signal), one, now), one, one.signal))
    if not found:
        return HEALTHY
    found.sort(key=lambda weight: -weight.verdict.severity)
    first = found[0]
    counted = tuple(weight.evidence for weight in found if weight.evidence)
    return Assessment(first.verdict, first.signal, first.reason, counted)


def _assess_signal(
    item: Evidence,
    others: Sequence[Evidence],
    table: SignalTable,
    policy: VerdictPolicy,
    ranks: Sequence[RankProgress],
    now: float,
    suppressed: Mapping[str, str],
    excluded: bool,
) -> _Candidate | None:
    """What one piece of evidence amounts to now; None when it is ignored or over."""
    rule = table.rule(item.signal)
    cls = rule.cls
    if cls is SignalClass.COMPANIONS:
        companion = _find_companion(item, rule, others, now)
        cls = SignalClass.EXCLUDE if companion else rule.alone
        if companion and now - item.last_seen(now) <= max(rule.window_s, policy.probation_s):
            return _Candidate(
                Verdict.EXCLUDE, f"{_describe_evidence(rule, item, now)}, with {companion}", item, item.signal
            )
    if cls not in _VERDICT_BY_CLASS:
        return None
    wanted = _VERDICT_BY_CLASS[cls]
    reason = _describe_evidence(rule, item, now)
    age = now - item.last_seen(now)
    if wanted is Verdict.EXCLUDE:
        # Once excluded it keeps its probation: the rank that stood still is gone, and can prove nothing more.
        proven = (
            item.signal not in INFERRED_SIGNALS or excluded or _is_inference_confirmed(item, rule, policy, ranks, now)
        )
        if proven and _has_lasted(item, rule, now):
            return _Candidate(wanted, reason, item, item.signal) if age <= policy.probation_s else None
    elif wanted is Verdict.DRAIN:
        probation_s = 0.0 if item.signal == DRAIN_P2P_SIGNAL else policy.probation_s
        witnesses = [other for other in others if other.signal not in suppressed and other.signal != DRAIN_P2P_SIGNAL]
        if item.signal in suppressed:
            reason = f"{reason}, {suppressed[item.signal]}"
        elif _is_drain_confirmed(item, rule, witnesses, table, now) and age <= probation_s:
            return _Candidate(wanted, reason, item, item.signal)
    elif (
        wanted is Verdict.RESTART_RANK
        and age <= rule.window_s
        and _is_restart_confirmed(item, rule, policy, ranks, now)
    ):
        return _Candidate(wanted, reason, item, item.signal)
    remembered = rule.window_s if item.until is None else policy.settle_s
    if age <= remembered:
        return _Candidate(Verdict.SUSPECT, reason, item, item.signal)
    return None


def _assess_node_signal(item: Evidence, table: SignalTable, policy: VerdictPolicy, now: float) -> _Candidate | None:
    if now - item.last_seen(now) > policy.probation_s:
        return None
    reason = f"{_describe_evidence(table.rule(item.signal), item, now)}, as other GPUs of the host say"
    return _Candidate(Verdict.EXCLUDE, reason, item, item.signal, of_host=True)


def _has_lasted(item: Evidence, rule: SignalRule, now: float) -> bool:
    return item.until is None or item.last_seen(now) - item.first_seen >= rule.hold_s


def _find_companion(item: Evidence, rule: SignalRule, others: Sequence[Evidence], now: float) -> str | None:
    for other in others:
        if other.signal in rule.companions and abs(other.last_seen(now) - item.last_seen(now)) <= rule.window_s:
            return other.signal
    return None


def _is_drain_confirmed(
    item: Evidence, rule: SignalRule, others: Sequence[Evidence], table: SignalTable, now: float
) -> bool:
    if item.until is not None:
        if _has_lasted(item, rule, now) and (item.active or rule.hold_s > 0):
            return True
    elif item.count_since(now - rule.window_s) >= rule.count or 0 < rule.day_count <= item.count_spaced(
        rule.window_s, now
    ):
        return True
    seen = item.last_seen(now)
    views = next((views for views in SAME_EVENT_SIGNALS if item.signal in views), {item.signal})
    return any(
        other.signal not in views
        and table.rule(other.signal).cls in (SignalClass.DRAIN, SignalClass.COMPANIONS)
        and abs(other.last_seen(now) - seen) <= rule.window_s
        # A condition that must last is no witness before it did.
        and _has_lasted(other, table.rule(other.signal), now)
        and _has_lasted(item, rule, now)
        for other in others
    )


def _is_restart_confirmed(
    item: Evidence, rule: SignalRule, policy: VerdictPolicy, ranks: Sequence[RankProgress], now: float
) -> bool:
    """A rank that stands still since the Xid; or, where no rank says anything, the Xid again and again.

    One that was started later has nothing to do with it: it may just be loading.
    """
    ranks = [view for view in ranks if view.age_s >= now - item.last_seen(now)]
    if any(view.silent_s is not None for view in ranks):
        return any(is_stalled_by_xid(item, view, policy, now) for view in ranks)
    return bool(ranks) and item.count_since(now - rule.window_s) > rule.count


def is_stalled_by_xid(xid: Evidence, progress: RankProgress, policy: VerdictPolicy, now: float) -> bool:
    """Whether a rank stands still, and this Xid may be why.

    A host is ahead of its GPU, so a step that begins just after the Xid does not clear the rank.
    """
    if progress.since_step_s is not None and progress.since_step_s + policy.stall_s < now - xid.last_seen(now):
        return False
    longest_s = now - xid.first_seen + policy.stall_s
    return progress.silent_s is not None and policy.stall_s + progress.allowance_s <= progress.silent_s <= longest_s


def _is_inference_confirmed(
    item: Evidence, rule: SignalRule, policy: VerdictPolicy, ranks: Sequence[RankProgress], now: float
) -> bool:
    """At once where a rank stands still or says nothing, since clients may wait. Else there is time to be sure."""
    if not item.active or _any_rank_computes(ranks, policy):
        return False
    stands_still = any(view.stuck_s is None or view.stuck_s >= policy.stall_s + view.allowance_s for view in ranks)
    return stands_still or now - item.first_seen >= rule.patience_s


def _any_rank_computes(ranks: Sequence[RankProgress], policy: VerdictPolicy) -> bool:
    return any(view.since_step_s is not None and view.since_step_s < policy.stall_s for view in ranks)


def _assess_history(
    history: GpuHistory, table: SignalTable, policy: VerdictPolicy, wall_time: float
) -> list[_Candidate]:
    found = []
    if history.quarantined is not None:
        found.append(_history_candidate("quarantine", table, f"{len(history.failures)} failures"))
    recent = sum(time >= wall_time - policy.repeat_window_s for time in history.restarts)
    if policy.repeat_restarts and recent >= policy.repeat_restarts:
        reason = f"its ranks hung {recent} times within {policy.repeat_window_s:g} s"
        found.append(_history_candidate("repeat_offender", table, reason))
    return [weight for weight in found if weight is not None]


def _history_candidate(signal: str, table: SignalTable, reason: str) -> _Candidate | None:
    rule = table.rule(signal)
    if rule.cls not in _VERDICT_BY_CLASS:
        return None
    return _Candidate(_VERDICT_BY_CLASS[rule.cls], f"{rule.name}: {reason}", None, signal)


def _describe_evidence(rule: SignalRule, item: Evidence, now: float) -> str:
    detail = ", ".join(f"{name} {value}" for name, value in item.detail.items() if value is not None)
    often = f"{len(item.times)} times" if item.until is None and len(item.times) > 1 else ""
    lasting = (
        f"for {item.last_seen(now) - item.first_seen:.1f} s"
        if item.until is not None and item.last_seen(now) - item.first_seen >= 1
        else ""
    )
    extra = "; ".join(part for part in (detail, often, lasting) if part)
    return f"{rule.name} ({extra})" if extra else rule.name


def should_quarantine(history: GpuHistory, policy: VerdictPolicy, wall_time: float) -> bool:
    recent = sum(time >= wall_time - policy.quarantine_window_s for time in history.failures)
    return bool(policy.quarantine_failures) and recent >= policy.quarantine_failures


@dataclass(frozen=True)
class BreakerState:
    """What the breaker must know: ranks in service by GPU, and when each GPU was last taken out for a failure.

    `restarts`: when ranks were restarted lately that were not seen to hold others up.
    """

    ranks: Mapping[str, tuple[int, ...]]
    exclusions: Mapping[str, float] = field(default_factory=dict)
    restarts: tuple[float, ...] = ()
    leaving: frozenset[str] = frozenset()
    """GPUs whose exclusion has been ordered and whose ranks are still there."""
    min_ranks: int | None = None
    """The daemon's own minimum; the policy's when it says nothing."""
    peer_drains: tuple[float, ...] = ()
    """When GPUs were taken out lately for `DRAIN_P2P_SIGNAL`."""


def breaker_hold_reason(
    assessment: Assessment, gpu: str | None, breaker: BreakerState, policy: VerdictPolicy, now: float
) -> str | None:
    """Why the breaker keeps a verdict from being acted on; None when it does not.

    It covers verdicts from telemetry; the death of a process is the daemon's to see. A GPU without ranks takes nothing
    out of service, so it is never held back. Nor has a restart a minimum of ranks: the GPU comes back.

    A rank that hangs is never held back, however many were before it and however few are left: nobody is served until
    it is gone, so waiting saves nothing. Where none can be spared, the daemon asks the rank itself, by a fence. GPUs
    whose ranks hang again and again are drained, and drains are limited.

    Nor is a verdict on the host, unless no exclusion at all is allowed: some of its ranks are no better than the rest.
    The daemon knows whether other hosts can do without all of them.

    A GPU counts once, however often it fails: quarantine ends that. Drains for `DRAIN_P2P_SIGNAL` meet sound GPUs, so
    they hold back no failure. No quarantine ends them, so each counts against the next.
    """
    verdict = assessment.verdict
    if not verdict.is_actionable or (assessment.of_host and policy.max_exclusions):
        return None
    since = now - policy.exclusion_window_s
    within = f"within {policy.exclusion_window_s:g} s"
    if verdict is Verdict.RESTART_RANK:
        if not assessment.blocks_peers and sum(time >= since for time in breaker.restarts) >= policy.max_exclusions:
            return f"breaker: already {policy.max_exclusions} restarts {within}"
        return None
    mine = set(breaker.ranks.get(gpu, ())) if gpu else set()
    if not (mine or assessment.of_host) or gpu in breaker.leaving:
        return None
    failed = {one for one, time in breaker.exclusions.items() if time >= since}
    if assessment.signal == DRAIN_P2P_SIGNAL:
        full = len(failed) + sum(time >= since for time in breaker.peer_drains) >= policy.max_exclusions
    else:
        full = gpu not in failed and len(failed) >= policy.max_exclusions
    if full:
        return f"breaker: already {policy.max_exclusions} exclusions {within}"
    there = set(chain(*breaker.ranks.values())).difference(*(breaker.ranks.get(one, ()) for one in breaker.leaving))
    least = policy.min_ranks if breaker.min_ranks is None else breaker.min_ranks
    if len(there - mine) < least:
        return f"breaker: {len(there)} ranks in service, {least} must stay"
    return None


def evidence_to_json(item: Evidence, now: float, wall_time: float) -> dict[str, Any]:
    """Evidence for people and other processes, with wall-clock times."""
    shift = wall_time - now
    body: dict[str, Any] = {
        "signal": item.signal,
        "first": round(item.first_seen + shift, 3),
        "last": round(item.last_seen(now) + shift, 3),
    }
    if item.until is None:
        body["count"] = len(item.times)
    else:
        body["active"] = item.active
    if detail := {name: value for name, value in item.detail.items() if value is not None}:
        body["detail"] = detail
    return body
