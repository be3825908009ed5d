"""Pure functions that derive verdicts from evidence, policy and history, and the circuit breaker that limits them.

- An `exclude` signal applies at the first report, and until `probation_s` after the last.
- A `drain` signal must be confirmed: its episodes add up, or it repeats or coincides with a second signal. It is
  suppressed if all GPUs have it, or if it is a link error and another GPU has just failed.
- A `restart-rank` signal must be confirmed by a stalled rank, or by repetition if the rank has no heartbeat. A rank
  that makes progress is never restarted for an Xid, which may have come from another program.
- An unconfirmed signal is `suspect`, which is shown but not enforced.
- A reboot that several GPUs request is a verdict on the node, and no GPU's own failure.
- Repeated failures put a GPU in quarantine, and repeated hangs of its ranks drain it.
"""

import math
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from enum import StrEnum
from itertools import chain
from types import MappingProxyType
from typing import Any

from watchdog.policy.evidence import EVIDENCE_TTL_S, Evidence
from watchdog.policy.signals import SignalClass, SignalRule, SignalTable

HUNG_SIGNAL = "hung"  # set by the heartbeat monitor on the rank that all others wait for

_NVLINK5_XIDS = frozenset(f"xid:{number}" for number in range(144, 151))
SAME_EVENT_SIGNALS = (
    frozenset({"xid:48", "xid:94", "xid:171", "xid:172", "ecc_double_bit", "ecc_uncorrected"}),
    _NVLINK5_XIDS,
)
"""Groups of signals that a single fault raises together, and that therefore do not confirm each other."""

NVLINK_SIGNALS = _NVLINK5_XIDS | {"xid:74", "nvlink_error_rate", "nvlink_recovery_rate"}  # reported by both link ends
PEER_FAILURE_WINDOW_S = 5.0  # link errors this close to another GPU's failure are attributed to that GPU
EPISODES_SHOWN_S = 300.0
NODE_FAULT_WINDOW_S = 5.0  # a node-wide problem appears on all GPUs, or clears, within this time

REBOOT_SIGNALS = frozenset({"recovery_action:2", "recovery_action:7"})
"""All GPUs report these when one has fallen off the bus (docs/gpu.md#a-gpu-that-falls-off-the-bus).

Driver 595 fails that GPU's channels (`krcRcAndNotifyAllChannels`). Once UVM notices this or an uncorrectable memory
error, it rejects all calls from all processes (`uvm_global_set_fatal_error`). Xid 120 does not affect UVM's channels.
"""

DRAIN_P2P_SIGNAL = "recovery_action:3"
"""A step of the driver's recovery that also affects healthy peers of a bad GPU, and changes once their traffic stops.
It therefore has no probation, is not a failure, and confirms no other signal."""

INFERRED_SIGNALS = frozenset({"driver_unusable", "driver_wedged"})
"""Signals that only suggest that a GPU has stopped computing. A rank that finishes steps on the GPU disproves them."""


class Verdict(StrEnum):
    """A verdict. The members are in order of increasing severity."""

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
        return self.severity >= Verdict.RESTART_RANK.severity

    @property
    def removes_gpu(self) -> bool:
        return self in (Verdict.DRAIN, Verdict.EXCLUDE)


@dataclass(frozen=True)
class VerdictPolicy:
    """Thresholds for verdicts; see `elastic-watchdog run --help`. 0 disables a limit, except `max_exclusions`."""

    probation_s: float = 60.0
    settle_s: float = 5.0  # how long an unconfirmed condition stays `suspect` after it ends
    min_ranks: int = 1
    max_exclusions: int = 2  # also limits, separately, the restarts of ranks that do not block their peers
    exclusion_window_s: float = 600.0
    quarantine_failures: int = 3
    quarantine_window_s: float = 7 * 24 * 3600.0
    repeat_restarts: int = 3
    repeat_window_s: float = 3600.0
    stall_s: float = 1.0  # how long a rank must stall to confirm an Xid on its GPU
    standstill_s: float = 30.0
    """The maximum extra time for a stalled group beyond the hang timeout. It is long, because if all ranks are merely
    slow, none responds to a fence and all are lost."""


class RepairState(StrEnum):
    PENDING = "pending"
    DONE = "done"
    FAILED = "failed"


@dataclass(frozen=True)
class Repair:
    """A reset of a GPU."""

    state: RepairState
    at: float  # when it was requested
    error: str = ""
    boot: str = ""


@dataclass(frozen=True)
class GpuHistory:
    """A GPU's persistent history, on the clock of `steady_time`."""

    failures: tuple[float, ...] = ()  # when it was taken out of service
    restarts: tuple[float, ...] = ()  # when a rank on it hung
    quarantined: float | None = None  # when its quarantine began
    events: Mapping[str, tuple[float, ...]] = field(default_factory=dict)  # of the signals that have a `day_count`
    repair: Repair | None = None  # the last one

    @property
    def is_in_repair(self) -> bool:
        return self.repair is not None and self.repair.state is RepairState.PENDING


@dataclass(frozen=True)
class RankProgress:
    """A rank's progress according to its heartbeat. None means unknown."""

    rank: int
    incarnation: int
    gpu: str | None = None
    silent_s: float | None = None  # time without any heartbeat
    since_step_s: float | None = None  # time since it finished a step, which requires a working GPU
    age_s: float = math.inf  # time since its process appeared
    allowance_s: float = 0.0  # extra time for long work that it has announced
    stuck_s: float | None = None  # time without progress, even if it sends heartbeats while waiting


@dataclass(frozen=True)
class Assessment:
    """A verdict with its deciding signal and all supporting evidence, most severe first."""

    verdict: Verdict
    signal: str | None = None
    reason: str = ""
    evidence: tuple[Evidence, ...] = ()
    of_host: bool = False  # the verdict applies to all GPUs of the node or to none

    @property
    def is_failure(self) -> bool:
        """True if the GPU is removed for a fault of its own."""
        return self.verdict.removes_gpu and not self.of_host and self.signal != DRAIN_P2P_SIGNAL

    @property
    def blocks_peers(self) -> bool:
        """True for a hung rank, which blocks all others until it is removed."""
        return any(item.signal == HUNG_SIGNAL for item in self.evidence)


HEALTHY = Assessment(Verdict.OK)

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
    """Assess a GPU to which `ranks` are bound. Evidence is timed by `now`, and history by `wall_time`.

    `suppressed` maps the signals that are not this GPU's fault to the reason, and `node_signals` are verdicts on its
    node. `excluded` means that its exclusion is already being enforced.
    """
    candidates = [
        _assess_node_signal(item, table, policy, now)
        if item.signal in node_signals and table.rule(item.signal).cls is SignalClass.EXCLUDE
        else _assess_signal(item, evidence, table, policy, ranks, now, suppressed, excluded)
        for item in evidence
    ]
    return _combine([*filter(None, candidates), *_assess_history(history, table, policy, wall_time)])


def assess_rank(evidence: Sequence[Evidence], table: SignalTable, now: float) -> Assessment:
    """Assess a rank from its active conditions, which the heartbeat monitor has already confirmed.

    The verdict is at most `restart-rank`: only GPUs are drained or excluded.
    """
    candidates = []
    for item in evidence:
        rule = table.rule(item.signal)
        if item.active and (verdict := _VERDICT_BY_CLASS.get(rule.cls)):
            verdict = Verdict.RESTART_RANK if verdict.removes_gpu else verdict
            candidates.append(Assessment(verdict, item.signal, _describe_evidence(rule, item, now), (item,)))
    return _combine(candidates)


def _combine(candidates: list[Assessment]) -> Assessment:
    """Return the most severe assessment with the evidence of all. On a tie, the GPU's own fault comes first."""
    if not candidates:
        return HEALTHY

    def order(item: Assessment) -> tuple[int, ...]:
        is_over = item.verdict is Verdict.SUSPECT and not any(one.active for one in item.evidence)
        is_news = item.signal == "repair_failed"
        return -item.verdict.severity, item.of_host, item.signal == DRAIN_P2P_SIGNAL, is_over, not is_news

    candidates.sort(key=order)
    return replace(candidates[0], evidence=tuple(item for candidate in candidates for item in candidate.evidence))


def find_shared_reboots(evidence: Iterable[Evidence], peer_evidence: Iterable[Evidence], now: float) -> set[str]:
    """Return the reboot signals that this GPU and a peer had at the same time."""
    reboots = {item.signal: item for item in evidence if item.signal in REBOOT_SIGNALS}
    return {
        peer.signal
        for peer in (peer_evidence if reboots else ())
        if (item := reboots.get(peer.signal))
        and max(item.first_seen, peer.first_seen) <= min(item.last_seen(now), peer.last_seen(now))
    }


def discount_peer_link_errors(
    evidence: Sequence[Evidence], peer_failures: Collection[float]
) -> tuple[list[Evidence], dict[str, str]]:
    """Remove the link errors that coincide with the failure times of other GPUs.

    Return the remaining evidence, and the signals that are fully explained: those are kept for display but suppressed.
    """
    remaining: list[Evidence] = []
    suppressed: dict[str, str] = {}
    for item in evidence:
        times = tuple(t for t in item.times if all(abs(t - at) > PEER_FAILURE_WINDOW_S for at in peer_failures))
        if item.signal in NVLINK_SIGNALS and not times:
            suppressed[item.signal] = "when another GPU failed"
        remaining.append(replace(item, times=times) if item.signal in NVLINK_SIGNALS and times else item)
    return remaining, suppressed


def find_link_error(assessment: Assessment) -> Evidence | None:
    """Return the link error event for which the assessment drains the GPU, if there is one."""
    if assessment.verdict is not Verdict.DRAIN or assessment.signal not in NVLINK_SIGNALS:
        return None
    return next((item for item in assessment.evidence if item.signal == assessment.signal and item.until is None), None)


def is_reported_by_peer(item: Evidence, peer_evidence: Iterable[Evidence], now: float) -> bool:
    return any(
        peer.signal == item.signal and _coincide(peer, item, PEER_FAILURE_WINDOW_S, now) for peer in peer_evidence
    )


def find_node_wide_conditions(
    evidence: Iterable[Evidence],
    peer_evidence: Sequence[Evidence],
    shared_until: Mapping[str, float],
    table: SignalTable,
    now: float,
) -> dict[str, str]:
    """Return the conditions to suppress because they are, or may turn out to be, node-wide, with the reasons.

    A condition counts against a GPU only from `shared_until`, the time until which all GPUs had it.
    """
    suppressed = {}
    for item in evidence:
        if item.until is None or item.signal.startswith("recovery_action:"):
            continue
        unshared_s = item.last_seen(now) - shared_until.get(item.signal, -math.inf)
        if unshared_s < max(table.rule(item.signal).hold_s, NODE_FAULT_WINDOW_S):
            suppressed[item.signal] = "on all GPUs"
        elif item.duration(now) < NODE_FAULT_WINDOW_S:
            peer_count = sum(
                peer.signal == item.signal and abs(peer.first_seen - item.first_seen) < NODE_FAULT_WINDOW_S
                for peer in peer_evidence
            )
            if peer_count > 1:  # a single peer may just be the other end of a link
                suppressed[item.signal] = "on several GPUs at once"
    return suppressed


def _assess_signal(
    item: Evidence,
    others: Sequence[Evidence],
    table: SignalTable,
    policy: VerdictPolicy,
    ranks: Sequence[RankProgress],
    now: float,
    suppressed: Mapping[str, str],
    excluded: bool,
) -> Assessment | None:
    """Assess one piece of evidence. Return None if it is ignored or has expired."""
    rule = table.rule(item.signal)
    cls, age = rule.cls, item.age(now)
    if cls is SignalClass.COMPANIONS:
        companions = [
            other.signal
            for other in others
            if other.signal in rule.companions and _coincide(other, item, rule.window_s, now)
        ]
        cls = SignalClass.EXCLUDE if companions else rule.alone
        if companions and age <= max(rule.window_s, policy.probation_s):
            reason = f"{_describe_evidence(rule, item, now)}, with {companions[0]}"
            return Assessment(Verdict.EXCLUDE, item.signal, reason, (item,))
    if (verdict := _VERDICT_BY_CLASS.get(cls)) is None:
        return None
    reason = _describe_evidence(rule, item, now)
    confirmed = False
    if verdict is Verdict.EXCLUDE:
        # An excluded GPU serves its full probation: the stalled rank is gone, and can no longer confirm the signal.
        confirmed = _has_lasted(item, rule, now) and (
            item.signal not in INFERRED_SIGNALS or excluded or _is_inference_confirmed(item, rule, policy, ranks, now)
        )
        if confirmed and age > policy.probation_s:
            return None
    elif verdict is Verdict.DRAIN and item.signal in suppressed:
        reason = f"{reason}, {suppressed[item.signal]}"
    elif verdict is Verdict.DRAIN:
        probation_s = 0.0 if item.signal == DRAIN_P2P_SIGNAL else policy.probation_s
        witnesses = [other for other in others if other.signal not in suppressed and other.signal != DRAIN_P2P_SIGNAL]
        confirmed = age <= probation_s and _is_drain_confirmed(item, rule, witnesses, table, now)
    elif verdict is Verdict.RESTART_RANK:
        confirmed = age <= rule.window_s and _is_restart_confirmed(item, rule, policy, ranks, now)
    if not confirmed and age > (rule.window_s if item.until is None else policy.settle_s):
        return None
    return Assessment(verdict if confirmed else Verdict.SUSPECT, item.signal, reason, (item,))


def _assess_node_signal(item: Evidence, table: SignalTable, policy: VerdictPolicy, now: float) -> Assessment | None:
    if item.age(now) > policy.probation_s:
        return None
    reason = f"{_describe_evidence(table.rule(item.signal), item, now)}, also reported by other GPUs of this node"
    return Assessment(Verdict.EXCLUDE, item.signal, reason, (item,), of_host=True)


def _has_lasted(item: Evidence, rule: SignalRule, now: float) -> bool:
    adds_up = rule.cls is SignalClass.DRAIN and item.signal != DRAIN_P2P_SIGNAL
    seconds = item.total_duration(now, rule.hold_s) if adds_up else item.duration(now)
    return item.until is None or seconds >= rule.hold_s


def _coincide(first: Evidence, second: Evidence, window_s: float, now: float) -> bool:
    return abs(first.last_seen(now) - second.last_seen(now)) <= window_s


def _is_drain_confirmed(
    item: Evidence, rule: SignalRule, others: Sequence[Evidence], table: SignalTable, now: float
) -> bool:
    if not _has_lasted(item, rule, now):
        return False
    if item.until is None:
        daily_count = item.count_since(now - EVIDENCE_TTL_S, min_gap_s=rule.window_s)
        if item.count_since(now - rule.window_s) >= rule.count or 0 < rule.day_count <= daily_count:
            return True
    elif item.active or rule.hold_s > 0:
        return True
    same_event = next((signals for signals in SAME_EVENT_SIGNALS if item.signal in signals), {item.signal})
    return any(
        other.signal not in same_event
        and table.rule(other.signal).cls in (SignalClass.DRAIN, SignalClass.COMPANIONS)
        and _coincide(other, item, rule.window_s, now)
        and _has_lasted(other, table.rule(other.signal), now)
        for other in others
    )


def _is_restart_confirmed(
    item: Evidence, rule: SignalRule, policy: VerdictPolicy, ranks: Sequence[RankProgress], now: float
) -> bool:
    """Return whether a rank has stalled since the Xid or, if no rank has a heartbeat, whether the Xid repeats."""
    ranks = [rank for rank in ranks if rank.age_s >= item.age(now)]  # a rank that started later may just be loading
    if any(rank.silent_s is not None for rank in ranks):
        return any(is_stalled_by_xid(item, rank, policy, now) for rank in ranks)
    return bool(ranks) and item.count_since(now - rule.window_s) > rule.count


def is_stalled_by_xid(xid: Evidence, progress: RankProgress, policy: VerdictPolicy, now: float) -> bool:
    """Return whether a rank has stalled, and this Xid may be the cause.

    The CPU runs ahead of the GPU, so a step that begins just after the Xid does not clear the rank.
    """
    if progress.since_step_s is not None and progress.since_step_s + policy.stall_s < xid.age(now):
        return False
    longest_s = now - xid.first_seen + policy.stall_s
    return progress.silent_s is not None and policy.stall_s + progress.allowance_s <= progress.silent_s <= longest_s


def _is_inference_confirmed(
    item: Evidence, rule: SignalRule, policy: VerdictPolicy, ranks: Sequence[RankProgress], now: float
) -> bool:
    """Confirm immediately if a rank is stuck or has no heartbeat, since clients may be waiting; else after a delay."""
    is_computing = any(rank.since_step_s is not None and rank.since_step_s < policy.stall_s for rank in ranks)
    if not item.active or is_computing:
        return False
    is_stuck = any(rank.stuck_s is None or rank.stuck_s >= policy.stall_s + rank.allowance_s for rank in ranks)
    return is_stuck or now - item.first_seen >= rule.patience_s


def _assess_history(
    history: GpuHistory, table: SignalTable, policy: VerdictPolicy, wall_time: float
) -> list[Assessment]:
    reasons = {}
    if history.quarantined is not None:
        reasons["quarantine"] = f"{len(history.failures)} failures"
    if history.repair is not None and history.repair.state is not RepairState.DONE:
        reasons[f"repair_{history.repair.state}"] = history.repair.error or "reset"
    hangs = sum(time >= wall_time - policy.repeat_window_s for time in history.restarts)
    if policy.repeat_restarts and hangs >= policy.repeat_restarts:
        reasons["repeat_offender"] = f"{hangs} hangs within {policy.repeat_window_s:g} s"
    return [
        Assessment(_VERDICT_BY_CLASS[rule.cls], signal, f"{rule.name}: {reason}")
        for signal, reason in reasons.items()
        if (rule := table.rule(signal)).cls in _VERDICT_BY_CLASS
    ]


def _describe_evidence(rule: SignalRule, item: Evidence, now: float) -> str:
    detail = ", ".join(f"{name} {value}" for name, value in item.detail.items() if value is not None)
    occurrences = len(item.times) + sum(end > now - EPISODES_SHOWN_S for _, end in item.earlier)
    count = f"{occurrences} times" if occurrences > 1 else ""
    seconds = item.total_duration(now, rule.hold_s)
    duration = f"for {seconds:.1f} s" if item.until is not None and seconds >= 1 else ""
    extra = "; ".join(filter(None, (detail, count, duration)))
    return f"{rule.name} ({extra})" if extra else rule.name


def should_quarantine(history: GpuHistory, policy: VerdictPolicy, wall_time: float) -> bool:
    recent = sum(time >= wall_time - policy.quarantine_window_s for time in history.failures)
    return bool(policy.quarantine_failures) and recent >= policy.quarantine_failures


@dataclass(frozen=True)
class BreakerState:
    """The circuit breaker's input."""

    ranks: Mapping[str, tuple[int, ...]]  # the ranks in service, by GPU
    exclusions: Mapping[str, float] = field(default_factory=dict)  # when each GPU was last removed for a failure
    restarts: tuple[float, ...] = ()  # when ranks that did not block their peers were restarted
    leaving: frozenset[str] = frozenset()  # GPUs that are being removed but still have their ranks
    min_ranks: int | None = None  # the daemon's minimum, which overrides the policy's
    peer_drains: tuple[float, ...] = ()  # when GPUs were removed for DRAIN_P2P_SIGNAL


def breaker_hold_reason(
    assessment: Assessment, gpu: str | None, breaker: BreakerState, policy: VerdictPolicy, now: float
) -> str | None:
    """Return why the circuit breaker holds a verdict, or None if the verdict may be enforced.

    These are never held:
    - A GPU without ranks, since removing it takes nothing out of service.
    - A hung rank, since nothing is served until it is gone. If it is indispensable, the daemon tests it with a fence.
      A GPU with repeated hangs is drained, and that is limited. Other restarts are limited only in number.
    - A verdict on the node, unless `max_exclusions` is 0. Only the daemon knows whether the node can be spared.

    A GPU counts once however often it fails, because quarantine ends that. Drains for DRAIN_P2P_SIGNAL affect healthy
    GPUs, so they never hold back a failure; no quarantine ends them, so each counts against the next such drain.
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
    affected = set(breaker.ranks.get(gpu, ())) if gpu else set()
    if not (affected or assessment.of_host) or gpu in breaker.leaving:
        return None
    failed = {uuid for uuid, time in breaker.exclusions.items() if time >= since}
    if assessment.signal == DRAIN_P2P_SIGNAL:
        at_limit = len(failed) + sum(time >= since for time in breaker.peer_drains) >= policy.max_exclusions
    else:
        at_limit = gpu not in failed and len(failed) >= policy.max_exclusions
    if at_limit:
        return f"breaker: already {policy.max_exclusions} exclusions {within}"
    serving = set(chain(*breaker.ranks.values())).difference(*(breaker.ranks.get(uuid, ()) for uuid in breaker.leaving))
    min_ranks = policy.min_ranks if breaker.min_ranks is None else breaker.min_ranks
    if len(serving - affected) < min_ranks:
        return f"breaker: {len(serving)} ranks in service, {min_ranks} must stay"
    return None


def evidence_to_json(item: Evidence, now: float, wall_time: float) -> dict[str, Any]:
    """Serialize evidence, converting its times to wall-clock times."""
    offset = wall_time - now
    body: dict[str, Any] = {
        "signal": item.signal,
        "first": round(item.first_seen + offset, 3),
        "last": round(item.last_seen(now) + offset, 3),
        **({"count": len(item.times)} if item.until is None else {"active": item.active}),
    }
    if detail := {name: value for name, value in item.detail.items() if value is not None}:
        body["detail"] = detail
    return body
