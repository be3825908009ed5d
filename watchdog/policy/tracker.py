"""The docket: all cases. It collects evidence on GPUs and ranks, has it judged, and says which verdicts are new.

No I/O and no clock: the service around it says what was seen and when, and delivers the rulings.
"""

from __future__ import annotations

import math
import secrets
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field, replace
from enum import StrEnum
from functools import partial
from typing import Any

from watchdog.bindings import Binding, Bindings
from watchdog.policy.evidence import TOPOLOGY_FIELDS, TOPOLOGY_SIGNALS, EvidenceLog, GpuObserver, Topology
from watchdog.policy.signals import SignalClass, SignalTable
from watchdog.policy.state import StateStore
from watchdog.policy.verdict import (
    DRAIN_P2P_SIGNAL,
    HEALTHY,
    NODE_FAULT_WINDOW_S,
    PEER_FAILURE_WINDOW_S,
    Assessment,
    BreakerState,
    RankProgress,
    Verdict,
    VerdictPolicy,
    assess_gpu,
    assess_rank,
    breaker_hold_reason,
    discount_peer_link_errors,
    evidence_to_json,
    find_link_error,
    find_node_wide_conditions,
    find_shared_reboots,
    is_reported_by_peer,
    is_stalled_by_xid,
)

Target = str | tuple[int, int]
"""A GPU's UUID, or (rank, incarnation)."""


class Mode(StrEnum):
    OBSERVE = "observe"
    ACT = "act"


@dataclass(frozen=True)
class VerdictUpdate:
    """One verdict as it is published. `act` is false when it is only to be known; `held` then says why."""

    id: str
    target: Target
    epoch: int
    verdict: Verdict
    signal: str | None
    reason: str
    evidence: tuple[dict[str, Any], ...]
    act: bool
    held: str | None
    wall_time: float
    incarnations: frozenset[int] = frozenset()
    """Of the ranks that were bound to the GPU then."""
    of_host: bool = False

    def to_json(self) -> dict[str, Any]:
        if isinstance(self.target, str):
            target: dict[str, Any] = {"gpu": self.target, **({"of_host": True} if self.of_host else {})}
        else:
            target = {"rank": self.target[0], "incarnation": self.target[1]}
        return {
            "id": self.id,
            **target,
            "epoch": self.epoch,
            "verdict": self.verdict.value,
            "signal": self.signal,
            "reason": self.reason,
            "act": self.act,
            "held": self.held,
            "at": round(self.wall_time, 3),
            "evidence": list(self.evidence),
        }

    def to_log_fields(self) -> dict[str, Any]:
        """The same in short: a line has its own time. Evidence by signal."""
        body = {name: value for name, value in self.to_json().items() if name != "at" and value is not None}
        body["evidence"] = {
            one["signal"]: {name: value for name, value in one.items() if name != "signal"} for one in self.evidence
        }
        return body


@dataclass
class HealthRecord:
    """One GPU or rank."""

    log: EvidenceLog
    last_update: VerdictUpdate | None = None
    assessment: Assessment = HEALTHY
    since: float = 0.0
    """Wall-clock time of the present verdict."""
    resend: bool = False
    """Its ruling is to be issued once more."""


@dataclass(frozen=True)
class GpuInfo:
    """What the driver lists of a GPU. `slot`: its address on the PCI bus."""

    index: int
    name: str
    unsupported: tuple[str, ...]
    slot: str | None = None


@dataclass
class GpuHealthRecord(HealthRecord):
    observer: GpuObserver = field(kw_only=True)
    index: int | None = None
    name: str = ""
    unsupported: tuple[str, ...] = ()
    slot: str | None = None
    failure_times: tuple[float, ...] = ()
    """When it was last found to be unfit; also since when that had waited."""
    drain_deferred_at: float | None = None
    """Since when it would be drained for errors of links that another GPU reports too."""
    hung_incarnation: int | None = None
    """The incarnation whose hang was last counted against it."""
    previously_removed: bool = False
    """An earlier watchdog took it out of service, and this one does not know yet that it is well."""


UNRESPONSIVE_SIGNALS = frozenset({"driver_error", "driver_stalled", "driver_wedged"})
"""Conditions that need not convict a GPU, and leave it of no use while they hold."""

LINK_TRAINING_GRACE_S = 60.0
"""A GPU that nobody held while no watchdog ran may first have to train its links, and to register again."""


class HealthTracker:
    def __init__(self, table: SignalTable, policy: VerdictPolicy, mode: Mode, state: StateStore) -> None:
        self._table = table
        self.policy = policy
        self.mode = mode
        self.state = state
        self.bindings = Bindings()
        self.gpus: dict[str, GpuHealthRecord] = {}
        self.ranks: dict[tuple[int, int], HealthRecord] = {}
        self.rank_progress: dict[int, RankProgress] = {}
        """By incarnation, from heartbeats."""
        self.driver_error: str | None = None
        """What is wrong with all GPUs, so with the driver."""
        self._bound_at: dict[int, float] = {}
        """By incarnation: when the daemon first named it."""
        self._shared_until: dict[str, float] = {}
        """Conditions that all GPUs have shared, and until when; infinity while they do."""
        self._released_topologies: dict[str, Topology] = {}
        """What GPUs were to have before their release, until they have been compared with the others."""
        self._now = 0.0
        """Of the latest review."""
        self._exclusions: dict[str, float] = {}
        self._peer_drains: list[tuple[str, float]] = []
        self._restarts: list[float] = []
        self._run_id = secrets.token_hex(4)
        self._update_count = 0

    def gpu_record(self, uuid: str) -> GpuHealthRecord:
        if uuid not in self.gpus:
            log = EvidenceLog()
            patience_s = 0.0 if self.state.get_topology_fault(uuid) else LINK_TRAINING_GRACE_S
            observer = GpuObserver(self._table, log, self.state.get_topology(uuid), patience_s)
            self.gpus[uuid] = GpuHealthRecord(
                log, observer=observer, previously_removed=self.state.get_record(uuid).verdict.removes_gpu
            )
        return self.gpus[uuid]

    def update_gpu_list(self, present: Mapping[str, GpuInfo], absent: Iterable[str], now: float) -> None:
        """The driver's list, by UUID, and the known GPUs that are not on it any more."""
        for uuid, gpu in present.items():
            case = self.gpu_record(uuid)
            case.index, case.name, case.unsupported, case.slot = gpu.index, gpu.name, gpu.unsupported, gpu.slot
            case.log.set_condition("gpu_missing", False, now)
        for uuid in absent:
            self.gpu_record(uuid).log.set_condition("gpu_missing", True, now)

    def correlate_gpus(self, polled: Collection[str], now: float) -> None:
        """Tell what is wrong with one GPU from what they all have. `read`: those that are being read."""
        for case in self.gpus.values():
            case.observer.tick(now)
        cases = {uuid: self.gpus[uuid] for uuid in polled if self.gpus[uuid].observer.reading}
        states = {uuid: case.observer.reading["status"] for uuid, case in cases.items()}
        failing = {uuid for uuid, status in states.items() if status == "error"}
        for uuid in cases:
            # A lost GPU may answer so. If all do, it is the driver.
            self.gpus[uuid].log.set_condition("driver_unusable", uuid in failing and len(failing) < len(states), now)
        errors = {str(cases[uuid].observer.reading.get("error")) for uuid in failing}
        self.driver_error = (
            f"all GPUs answer: {'; '.join(sorted(errors))}" if failing and len(failing) == len(states) else None
        )
        self._propagate_releases({uuid: case.observer for uuid, case in cases.items() if states[uuid] == "ok"}, now)
        conditions = [frozenset(one.signal for one in case.log.entries(now) if one.active) for case in cases.values()]
        shared = frozenset.intersection(*conditions) if len(conditions) > 1 else frozenset()
        # What has worked on no GPU since this began may be meant so, even if some never had it and cannot miss it.
        shared |= TOPOLOGY_SIGNALS.difference(*(case.observer.seen_working for case in self.gpus.values()))
        # Requests would be no better off elsewhere.
        self._shared_until = {signal: min(until, now) for signal, until in self._shared_until.items()}
        self._shared_until.update(dict.fromkeys(shared, math.inf))
        out = {
            case.slot for case in self.gpus.values() if case.slot is not None and case.assessment.verdict.removes_gpu
        }
        for case in cases.values():
            case.observer.ignore_links_to(out - {case.slot}, now)

    def _propagate_releases(self, observers: Mapping[str, GpuObserver], now: float) -> None:
        """A loss that all GPUs have is accepted of all, or the rest would be drained for what one no longer shares.

        By readings, not by conditions: after a restart a release comes before any of these holds.
        """
        for released in self._released_topologies.keys() & observers.keys() if len(observers) > 1 else ():
            of_all = observers[released].topology_faults(self._released_topologies.pop(released))
            others = [
                (one, one.topology_faults(one.expected_topology)) for uuid, one in observers.items() if uuid != released
            ]
            of_all.intersection_update(*(lacks for _, lacks in others))
            for one, lacks in others:
                if lacks and lacks == of_all:
                    one.accept_topology(now)

    def record_event(self, uuid: str, signal: str, number: int, now: float) -> bool:
        """Whether the driver's recovery action must be read again."""
        name = f"xid:{number}" if signal == "xid" else signal
        try:
            rule = self._table.rule(name)
        except KeyError:
            return False
        self.gpu_record(uuid).log.record_event(name, now)
        return rule.cls is SignalClass.RE_READ

    def set_rank_condition(self, binding: Binding, signal: str, active: bool, now: float, **detail: Any) -> None:
        case = self.ranks.setdefault((binding.rank, binding.incarnation), HealthRecord(EvidenceLog()))
        case.log.set_condition(signal, active, now, **detail)

    def set_bindings(self, bindings: Bindings) -> None:
        """The daemon's present bindings. Cases of ranks that are gone are closed."""
        before, self.bindings = self.bindings, bindings
        current = {(one.rank, one.incarnation) for one in bindings.ranks}
        self.ranks = {key: case for key, case in self.ranks.items() if key in current}
        for key in current:
            self.ranks.setdefault(key, HealthRecord(EvidenceLog()))
        self.rank_progress = {
            one.incarnation: self.rank_progress[one.incarnation]
            for one in bindings.ranks
            if one.incarnation in self.rank_progress
        }
        self._bound_at = {one.incarnation: self._bound_at.get(one.incarnation, self._now) for one in bindings.ranks}
        for uuid, wall in bindings.released.items():
            had = self.gpus[uuid].observer.expected_topology if uuid in self.gpus else self.state.get_topology(uuid)
            # One that has just come is later than a quarantine that stands, also if the clock was set back in between.
            new = before.instance and before.instance == bindings.instance and before.released.get(uuid) != wall
            ends_all = new and self.state.get_record(uuid).history.quarantined
            forgiven = self.state.release(uuid, math.inf if ends_all else wall)
            if forgiven:
                self.gpu_record(uuid).log.clear()
            if self.state.release_topology(uuid, wall) or forgiven:
                self.gpu_record(uuid).observer.accept_topology(self._now)
                self._released_topologies.setdefault(uuid, had)

    def schedule_resend(self, targets: Iterable[Target] | None = None) -> None:
        """Issue rulings again at the next review: these, which a daemon in another epoch has refused, or all that are
        not `ok`, for one that was restarted."""
        cases: Iterable[tuple[Target, HealthRecord]] = (*self.gpus.items(), *self.ranks.items())
        wanted = None if targets is None else set(targets)
        for target, case in cases:
            if case.last_update is not None and (wanted is None or target in wanted):
                case.resend |= wanted is not None or case.last_update.verdict is not Verdict.OK

    def evaluate(self, now: float, wall_time: float) -> list[VerdictUpdate]:
        """Judge all cases. Returns the rulings that are new, the gravest first."""
        rulings = []
        self._now = now
        judged: dict[str, Assessment] = {}
        # In turn, so that of two ends of a link only the first goes.
        for uuid, gpu in sorted(self.gpus.items(), key=lambda pair: pair[1].drain_deferred_at or 0.0):
            judged[uuid] = self._assess_gpu(uuid, gpu, now, wall_time)
            gpu.previously_removed = gpu.previously_removed and self._may_be_unhealthy(uuid, now, wall_time)
            if judged[uuid].verdict.removes_gpu and not gpu.assessment.verdict.removes_gpu:
                gpu.failure_times = (now,) if gpu.drain_deferred_at is None else (gpu.drain_deferred_at, now)
        for uuid, judgement in sorted(judged.items(), key=lambda pair: -pair[1].verdict.severity):
            for_gpu = judgement if judgement.verdict is not Verdict.RESTART_RANK else _downgrade_to_suspect(judgement)
            if ruling := self._issue_update(uuid, self.gpus[uuid], for_gpu, now, wall_time):
                rulings.append(ruling)
            self._persist_verdict(uuid, judgement, wall_time)
            self.state.set_topology(uuid, self.gpus[uuid].observer.topology, wall_time)
        for binding in self.bindings.ranks:
            key = (binding.rank, binding.incarnation)
            case = self.ranks[key]
            judgement = assess_rank(case.log.entries(now), self._table, now)
            for of_gpu in (judged.get(gpu, HEALTHY) for gpu in binding.gpu_slots):
                if (
                    of_gpu.verdict is Verdict.RESTART_RANK
                    and not judgement.verdict.is_actionable
                    and self._is_affected(binding, of_gpu)
                ):
                    judgement = of_gpu
            if ruling := self._issue_update(key, case, judgement, now, wall_time):
                rulings.append(ruling)
        return sorted(rulings, key=lambda ruling: -ruling.verdict.severity)

    def unresponsive_reason(self, uuid: str) -> str | None:
        """Why nothing can be started on a GPU against which nothing is proven: the driver does not answer for it."""
        for one in self.gpus[uuid].assessment.evidence:
            rule = self._table.rule(one.signal)
            if one.signal in UNRESPONSIVE_SIGNALS and one.active and self._now - one.first_seen >= rule.hold_s:
                return rule.name
        return None

    def removed_gpus(self) -> set[str]:
        """GPUs that were taken out of service, and on which no rank is left."""
        if any(one.gpu is None for one in self.bindings.ranks):  # that rank may be on any of them
            return set()
        taken = {
            uuid
            for uuid, case in self.gpus.items()
            if case.last_update and case.last_update.act and case.last_update.verdict.removes_gpu
        }
        return taken.difference(*(one.gpu_slots for one in self.bindings.ranks))

    def _is_affected(self, binding: Binding, gpu_assessment: Assessment) -> bool:
        """Of the ranks on a GPU, those that stand still and were there when it happened."""
        began = self._bound_at[binding.incarnation]
        view = self.rank_progress.get(binding.incarnation)
        return any(
            view is None or view.silent_s is None or is_stalled_by_xid(one, view, self.policy, self._now)
            for one in gpu_assessment.evidence
            if one.signal == gpu_assessment.signal and one.last_seen(self._now) >= began
        )

    def _assess_gpu(self, uuid: str, record: GpuHealthRecord, now: float, wall_time: float) -> Assessment:
        bound = self.bindings.ranks_on_gpu(uuid)
        views = [
            replace(
                self.rank_progress.get(one.incarnation, RankProgress(one.rank, one.incarnation, uuid)),
                age_s=now - self._bound_at[one.incarnation],
            )
            for one in bound
        ]
        history = self.state.get_record(uuid).history
        failures = [time for one, other in self.gpus.items() if one != uuid for time in other.failure_times]
        evidence, echoes = discount_peer_link_errors(record.log.entries(now), failures)
        of_others = [
            found for one, other in self.gpus.items() if evidence and one != uuid for found in other.log.entries(now)
        ]
        of_host = find_shared_reboots(evidence, of_others, now)
        excuses = find_node_wide_conditions(evidence, of_others, self._shared_until, self._table, now) | echoes
        excluded = (
            record.last_update is not None and record.last_update.act and record.last_update.verdict is Verdict.EXCLUDE
        )
        judge = partial(assess_gpu, evidence, self._table, self.policy, history, views, now, wall_time)
        judgement = judge(excuses, of_host, excluded)
        error = find_link_error(judgement)
        if error is None:
            record.drain_deferred_at = None
            return judgement
        if (
            record.drain_deferred_at is None
            and not record.assessment.verdict.removes_gpu
            and is_reported_by_peer(error, of_others, now)
        ):
            record.drain_deferred_at = now
        if (
            record.drain_deferred_at is not None and now - record.drain_deferred_at < PEER_FAILURE_WINDOW_S
        ):  # the other one may be about to fail
            return judge(excuses | {error.signal: "on another GPU too"}, of_host, excluded)
        return judgement

    def _may_be_unhealthy(self, uuid: str, now: float, wall_time: float) -> bool:
        """Evidence does not outlive a watchdog: an event is not told again, and a condition must last once more."""
        case, failures = self.gpus[uuid], self.state.get_record(uuid).history.failures
        if case.observer.reading.get("status") != "ok":
            return True
        if failures and 0 <= wall_time - failures[-1] <= self.policy.probation_s:
            return True
        rules = ((one, self._table.rule(one.signal)) for one in case.log.entries(now) if one.active)
        return any(
            rule.cls in (SignalClass.DRAIN, SignalClass.EXCLUDE)
            and now - one.first_seen < max(rule.hold_s, NODE_FAULT_WINDOW_S)
            for one, rule in rules
        )

    def _persist_verdict(self, uuid: str, assessment: Assessment, wall_time: float) -> None:
        """A GPU has failed when it is taken out of service, once until it is well again, also over a restart. What is
        held back, or only observed, does not count: it would be acted on later, by quarantine."""
        removes, ruling = assessment.verdict.removes_gpu, self.gpus[uuid].last_update
        if removes and (ruling is None or not ruling.act or not assessment.is_failure):
            return
        if self.gpus[uuid].previously_removed and not removes:
            return
        was_out = self.state.get_record(uuid).verdict.removes_gpu
        if (
            was_out
            and not removes
            and any(one.active and one.signal in TOPOLOGY_SIGNALS for one in assessment.evidence)
        ):
            return  # not well: after a restart it has yet to be confirmed
        out_for = self.state.get_topology_fault(uuid)
        if out_for and not removes and TOPOLOGY_FIELDS[out_for] not in self.gpus[uuid].observer.reading:
            return  # not known to be well
        if not removes or assessment.signal in TOPOLOGY_SIGNALS:
            self.state.set_topology_fault(uuid, assessment.signal if removes else None, wall_time)
        if removes and not was_out:
            self.state.mark_seen(uuid, wall_time)
            if assessment.signal != "quarantine":
                self.state.add_failure(uuid, self.policy, wall_time)
        if uuid.startswith("GPU-") or assessment.verdict is not Verdict.OK:
            self.state.set_verdict(uuid, assessment.verdict)

    def _issue_update(
        self, target: Target, record: HealthRecord, assessment: Assessment, now: float, wall_time: float
    ) -> VerdictUpdate | None:
        """The new ruling on a case, or None when what was said before still stands."""
        old = record.last_update
        if assessment.verdict is not record.assessment.verdict:
            record.since = wall_time
        record.assessment = assessment
        if assessment.verdict is Verdict.OK and old is None and not self._needs_retraction(target):
            return None
        incarnations = self._bound_incarnations(target)
        same = old is not None and (old.verdict, old.of_host) == (assessment.verdict, assessment.of_host)
        standing = old is not None and old.act and same and incarnations <= old.incarnations
        held = None if standing else self._hold_reason(target, assessment, now)
        act = assessment.verdict.is_actionable and held is None
        unchanged = old is not None and same and (old.act, old.held) == (act, held)
        if (
            old is not None
            and unchanged
            and not record.resend
            and (not act or (standing and old.signal == assessment.signal))
        ):
            return None
        record.resend = False
        fails_now = old is not None and old.signal == DRAIN_P2P_SIGNAL and assessment.is_failure
        if act and (not standing or fails_now):
            self._count_action(target, assessment, now, wall_time)
        self._update_count += 1
        record.last_update = VerdictUpdate(
            f"{self._run_id}-{self._update_count}",
            target,
            self.bindings.epoch,
            assessment.verdict,
            assessment.signal,
            assessment.reason,
            tuple(evidence_to_json(one, now, wall_time) for one in assessment.evidence),
            act,
            held,
            wall_time,
            incarnations,
            assessment.of_host,
        )
        return record.last_update

    def _needs_retraction(self, target: Target) -> bool:
        """What an earlier watchdog has said: the daemon would show it for ever, and act on what it had to refuse."""
        return target in self.bindings.doubted and not (
            isinstance(target, str) and self.gpus[target].previously_removed
        )

    def _bound_incarnations(self, target: Target) -> frozenset[int]:
        return (
            frozenset(one.incarnation for one in self.bindings.ranks_on_gpu(target))
            if isinstance(target, str)
            else frozenset()
        )

    def _hold_reason(self, target: Target, assessment: Assessment, now: float) -> str | None:
        if not assessment.verdict.is_actionable:
            return None
        if self.mode is Mode.OBSERVE:
            return "observe mode"
        return breaker_hold_reason(
            assessment, target if isinstance(target, str) else None, self.breaker_state(now), self.policy, now
        )

    def breaker_state(self, now: float) -> BreakerState:
        """What the breaker goes by."""
        since = now - self.policy.exclusion_window_s
        self._exclusions = {uuid: time for uuid, time in self._exclusions.items() if time >= since}
        self._peer_drains = [(uuid, time) for uuid, time in self._peer_drains if time >= since]
        self._restarts = [time for time in self._restarts if time >= since]
        ranks: dict[str, tuple[int, ...]] = {}
        for one in self.bindings.ranks:
            for place in one.gpu_slots or (f"rank {one.rank}",):
                ranks[place] = (*ranks.get(place, ()), one.rank)
        leaving = frozenset(uuid for uuid, case in self.gpus.items() if self._is_leaving(uuid, case))
        drains = tuple(time for _, time in self._peer_drains)
        return BreakerState(
            ranks, dict(self._exclusions), tuple(self._restarts), leaving, self.bindings.min_ranks, drains
        )

    def _is_leaving(self, uuid: str, record: HealthRecord) -> bool:
        """Its exclusion has been ordered for the ranks that are there now."""
        ruling = record.last_update
        if ruling is None or not ruling.act or not ruling.verdict.removes_gpu or ruling.of_host:
            return False
        return self._bound_incarnations(uuid) <= ruling.incarnations

    def _count_action(self, target: Target, assessment: Assessment, now: float, wall_time: float) -> None:
        if isinstance(target, str):
            has_ranks = bool(self.bindings.ranks_on_gpu(target))
            if assessment.signal == DRAIN_P2P_SIGNAL and has_ranks:
                self._peer_drains.append((target, now))
            elif assessment.is_failure and (has_ranks or target in dict(self._peer_drains)):  # they left for that
                self._exclusions[target] = now
            return
        if not assessment.blocks_peers:
            self._restarts.append(now)
        for binding in self.bindings.ranks:
            if (binding.rank, binding.incarnation) == target and self._has_hung(binding, assessment):
                self._count_hang(binding, wall_time)

    def _has_hung(self, binding: Binding, assessment: Assessment) -> bool:
        """An Xid has a rank restarted before it is found to hang. One that crashed does not stand still, and does not
        count: a request can cause that on any GPU."""
        view = self.rank_progress.get(binding.incarnation)
        stands_still = view is not None and view.silent_s is not None
        return assessment.blocks_peers or (stands_still and (assessment.signal or "").startswith("xid:"))

    def count_fence_timeout(self, binding: Binding, wall_time: float) -> None:
        """A rank that has not answered a fence has hung. A verdict on it may have said so meanwhile."""
        if all(case.hung_incarnation != binding.incarnation for case in self.gpus.values()):
            self._count_hang(binding, wall_time)

    def _count_hang(self, binding: Binding, wall_time: float) -> None:
        """Against the GPU of this rank. Of several GPUs nobody knows which it was."""
        if len(binding.gpu_slots) == 1:
            (uuid,) = binding.gpu_slots
            self.state.add_restart(uuid, wall_time)
            if uuid in self.gpus:
                self.gpus[uuid].hung_incarnation = binding.incarnation


def _downgrade_to_suspect(assessment: Assessment) -> Assessment:
    """A GPU whose rank is to be restarted is itself only suspect: the ruling is on the rank."""
    return Assessment(Verdict.SUSPECT, assessment.signal, assessment.reason, assessment.evidence)
