"""The health tracker, which collects evidence on GPUs and ranks and turns changed assessments into verdict updates.

It does no I/O and reads no clock: the service passes in observations and times, and delivers the updates.
"""

import math
import secrets
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field, replace
from enum import StrEnum
from functools import partial
from typing import Any

from watchdog.bindings import Binding, Bindings
from watchdog.policy.evidence import (
    TOPOLOGY_FIELDS,
    TOPOLOGY_SIGNALS,
    TRAINING_S,
    Evidence,
    EvidenceLog,
    GpuObserver,
    Topology,
)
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
from watchdog.system.clock import measure_step_s

Target = str | tuple[int, int]  # a GPU's UUID, or (rank, incarnation)

UNRESPONSIVE_SIGNALS = frozenset({"driver_error", "driver_stalled", "driver_wedged"})
"""Conditions that make a GPU unusable while they last, without proving that it is faulty."""

MIN_REFRESH_S = 10.0
"""A `suspect` verdict is sent again with its current figures whenever its age has doubled."""


class Mode(StrEnum):
    OBSERVE = "observe"
    ACT = "act"


@dataclass(frozen=True)
class VerdictUpdate:
    """A verdict as it is sent to the daemon, which enforces it only if `act` is set. `held` explains why it is not."""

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
    incarnations: frozenset[int] = frozenset()  # of the ranks that were bound to the GPU at the time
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
            "at": round(self.wall_time + measure_step_s(), 3),
            "evidence": list(self.evidence),
        }

    def to_log_fields(self) -> dict[str, Any]:
        """Return the JSON body without the time and null values, and with the evidence keyed by signal."""
        body = {name: value for name, value in self.to_json().items() if name != "at" and value is not None}
        body["evidence"] = {item["signal"]: {k: v for k, v in item.items() if k != "signal"} for item in self.evidence}
        return body


@dataclass
class HealthRecord:
    """The evidence on one GPU or rank, and its current verdict."""

    log: EvidenceLog = field(default_factory=EvidenceLog)
    last_update: VerdictUpdate | None = None
    assessment: Assessment = HEALTHY
    since: float = 0.0  # the steady time at which the verdict last changed
    resend: bool = False

    @property
    def enforced_update(self) -> VerdictUpdate | None:
        """The last update, if the daemon is to enforce it."""
        return self.last_update if self.last_update is not None and self.last_update.act else None


@dataclass(frozen=True)
class GpuInfo:
    """A GPU as NVML lists it. `slot` is its PCI address."""

    index: int
    name: str
    unsupported: tuple[str, ...]
    slot: str | None = None
    serial: str | None = None
    vbios: str | None = None


@dataclass
class GpuHealthRecord(HealthRecord):
    observer: GpuObserver = field(kw_only=True)
    index: int | None = None
    name: str = ""
    unsupported: tuple[str, ...] = ()
    slot: str | None = None
    serial: str | None = None
    vbios: str | None = None
    failure_times: tuple[float, ...] = ()  # when it last failed, preceded by `drain_deferred_at` if that was set
    drain_deferred_at: float | None = None  # start of the wait for a peer that reports the same link error
    hung_incarnation: int | None = None  # the last rank whose hang was counted against this GPU
    saved_events: Mapping[str, tuple[float, ...]] | None = None  # in monotonic time; None until they are restored
    held_s: float = 0.0  # how long the breaker has held its exclusion, which is no part of the probation
    previously_removed: bool = False  # an earlier watchdog removed it, and it is not yet known to be healthy


class HealthTracker:
    def __init__(self, table: SignalTable, policy: VerdictPolicy, mode: Mode, state: StateStore) -> None:
        self._table = table
        self.policy = policy
        self.mode = mode
        self.state = state
        self.bindings = Bindings()
        self.gpus: dict[str, GpuHealthRecord] = {}
        self.ranks: dict[tuple[int, int], HealthRecord] = {}
        self.rank_progress: dict[int, RankProgress] = {}  # by incarnation, set by the heartbeat monitor
        self.driver_error: str | None = None  # set if all GPUs return errors
        self._bound_at: dict[int, float] = {}  # when each incarnation first appeared in the bindings
        self._shared_until: dict[str, float] = {}  # until when all GPUs had a condition; infinity while they do
        self._released_topologies: dict[str, Topology] = {}  # expected before a release; see `_propagate_releases`
        self._now = 0.0  # time of the last evaluation
        self._exclusions: dict[str, float] = {}
        self._peer_drains: list[tuple[str, float]] = []
        self._restarts: list[float] = []
        self._run_id = secrets.token_hex(4)
        self._update_count = 0

    def gpu_record(self, uuid: str) -> GpuHealthRecord:
        if uuid not in self.gpus:
            log = EvidenceLog()
            grace_s = 0.0 if self.state.get_topology_fault(uuid) else TRAINING_S
            observer = GpuObserver(self._table, log, self.state.get_topology(uuid), grace_s)
            was_removed = self.state.get_record(uuid).verdict.removes_gpu
            self.gpus[uuid] = GpuHealthRecord(log, observer=observer, previously_removed=was_removed)
        return self.gpus[uuid]

    def update_gpu_list(self, present: Mapping[str, GpuInfo], absent: Iterable[str], now: float) -> None:
        """Record the GPUs that NVML lists, and the known GPUs that it no longer lists."""
        for uuid, info in present.items():
            gpu = self.gpu_record(uuid)
            gpu.index, gpu.name, gpu.unsupported, gpu.slot = info.index, info.name, info.unsupported, info.slot
            gpu.serial, gpu.vbios = info.serial, info.vbios
            gpu.log.set_condition("gpu_missing", False, now)
        for uuid in absent:
            self.gpu_record(uuid).log.set_condition("gpu_missing", True, now)

    def correlate_gpus(self, polled: Collection[str], now: float) -> None:
        """Compare the `polled` GPUs, to separate the faults of one GPU from problems that all of them have."""
        for gpu in self.gpus.values():
            gpu.observer.tick(now)
        gpus = {uuid: self.gpus[uuid] for uuid in polled if self.gpus[uuid].observer.reading}
        readings = {uuid: gpu.observer.reading for uuid, gpu in gpus.items()}
        failing = {uuid for uuid, reading in readings.items() if reading["status"] == "error"}
        all_failing = bool(failing) and len(failing) == len(gpus)
        for uuid, gpu in gpus.items():
            # A lost GPU may return only errors. If all GPUs do, the driver is at fault.
            gpu.log.set_condition("driver_unusable", uuid in failing and not all_failing, now)
        errors = sorted({str(readings[uuid].get("error")) for uuid in failing})
        self.driver_error = f"all GPUs return errors: {'; '.join(errors)}" if all_failing else None
        self._propagate_releases({uuid: gpus[uuid].observer for uuid in gpus if readings[uuid]["status"] == "ok"}, now)
        self._compare_neighbors([gpu for uuid, gpu in gpus.items() if readings[uuid]["status"] == "ok"], now)
        # A condition that all GPUs have drains none, because no other GPU would be better.
        logs = (gpu.log.entries(now) for gpu in gpus.values())
        conditions = [frozenset(item.signal for item in log if self._is_ongoing(item, now)) for log in logs]
        shared = frozenset.intersection(*conditions) if len(conditions) > 1 else frozenset()
        # Links or a fabric that have worked on no GPU since startup may be off on purpose.
        shared |= TOPOLOGY_SIGNALS.difference(*(gpu.observer.seen_working for gpu in self.gpus.values()))
        self._shared_until = {signal: min(until, now) for signal, until in self._shared_until.items()}
        self._shared_until.update(dict.fromkeys(shared, math.inf))
        removed = {gpu.slot for gpu in self.gpus.values() if gpu.slot and gpu.assessment.verdict.removes_gpu}
        for gpu in gpus.values():
            gpu.observer.ignore_links_to(removed - {gpu.slot}, now)

    def _is_ongoing(self, item: Evidence, now: float) -> bool:
        """GPUs that share a fault which comes and goes need not have it at the same moment."""
        if not item.earlier or item.active:
            return item.active
        hold_s = self._table.rule(item.signal).hold_s
        return item.age(now) < hold_s and item.total_duration(now, hold_s) >= hold_s / 2

    @staticmethod
    def _compare_neighbors(gpus: Collection[GpuHealthRecord], now: float) -> None:
        best: dict[str, dict[str, float]] = {gpu.name: {} for gpu in gpus}
        for gpu in gpus:
            for signal, value in gpu.observer.measures.items():
                best[gpu.name][signal] = max(best[gpu.name].get(signal, 0), value)
        for gpu in gpus:
            gpu.observer.compare(best[gpu.name], now)

    def forget_evidence(self, uuid: str) -> None:
        """The GPU has been repaired."""
        self.gpus[uuid].log.forget_past()
        self.gpus[uuid].previously_removed = False

    def _propagate_releases(self, observers: Mapping[str, GpuObserver], now: float) -> None:
        """If a released GPU lost the same links or registration as all others, accept that loss for all of them.

        Otherwise the loss would no longer be shared, and the others would be drained. This compares readings instead
        of conditions, because after a restart the release arrives before any condition is active.
        """
        if len(observers) < 2:
            return
        for released in self._released_topologies.keys() & observers.keys():
            shared_faults = observers[released].topology_faults(self._released_topologies.pop(released))
            peers = [observer for uuid, observer in observers.items() if uuid != released]
            peer_faults = [peer.topology_faults(peer.expected_topology) for peer in peers]
            shared_faults.intersection_update(*peer_faults)
            for peer, faults in zip(peers, peer_faults, strict=True):
                if faults and faults == shared_faults:
                    peer.accept_topology(now)

    def record_event(self, uuid: str, signal: str, number: int, now: float) -> bool:
        """Record a driver event, and return whether the recovery action must be read again."""
        name = f"xid:{number}" if signal == "xid" else signal
        try:
            rule = self._table.rule(name)
        except KeyError:
            return False
        self.gpu_record(uuid).log.record_event(name, now)
        return rule.cls is SignalClass.RE_READ

    def set_rank_condition(self, binding: Binding, signal: str, active: bool, now: float, **detail: Any) -> None:
        record = self.ranks.setdefault((binding.rank, binding.incarnation), HealthRecord())
        record.log.set_condition(signal, active, now, **detail)

    def set_bindings(self, bindings: Bindings) -> None:
        """Adopt new bindings: drop the records of ranks that are gone, and apply the operator's releases."""
        previous, self.bindings = self.bindings, bindings
        keys = [(binding.rank, binding.incarnation) for binding in bindings.ranks]
        self.ranks = {key: self.ranks.get(key) or HealthRecord() for key in keys}
        self._bound_at = {incarnation: self._bound_at.get(incarnation, self._now) for _, incarnation in keys}
        self.rank_progress = {key: progress for key, progress in self.rank_progress.items() if key in self._bound_at}
        same_daemon = previous.instance and previous.instance == bindings.instance
        for uuid, released_at in bindings.released.items():
            gpu = self.gpus.get(uuid)
            expected = gpu.observer.expected_topology if gpu else self.state.get_topology(uuid)
            # A release that has just arrived ends a quarantine even if that is from a boot whose clock was ahead.
            is_new = same_daemon and previous.released.get(uuid) != released_at
            ends_quarantine = is_new and self.state.get_record(uuid).history.quarantined
            cleared = self.state.release(uuid, math.inf if ends_quarantine else released_at)
            if cleared:
                self.gpu_record(uuid).log.forget_past()
            if self.state.release_topology(uuid, released_at) or cleared:
                self.gpu_record(uuid).observer.accept_topology(self._now)
                self._released_topologies.setdefault(uuid, expected)

    def schedule_resend(self, targets: Collection[Target] | None = None) -> None:
        """Reissue the verdicts on `targets` at the next evaluation. The default is all verdicts other than `ok`."""
        records: Iterable[tuple[Target, HealthRecord]] = (*self.gpus.items(), *self.ranks.items())
        for target, record in records:
            if record.last_update is not None:
                record.resend |= record.last_update.verdict is not Verdict.OK if targets is None else target in targets

    def evaluate(self, now: float, wall_time: float) -> list[VerdictUpdate]:
        """Assess all GPUs and ranks, and return the new verdict updates, most severe first."""
        updates = []
        elapsed_s, self._now = now - self._now, now
        assessments: dict[str, Assessment] = {}
        # Go in the order of deferral, so that only the first end of a failing link is drained.
        for uuid, gpu in sorted(self.gpus.items(), key=lambda pair: pair[1].drain_deferred_at or 0.0):
            self._keep_events(uuid, gpu, wall_time - now)
            if gpu.assessment.verdict is not Verdict.EXCLUDE:
                gpu.held_s = 0.0
            elif self._is_fatal_event_held(gpu):
                gpu.held_s += elapsed_s
            assessments[uuid] = self._assess_gpu(uuid, gpu, now, wall_time)
            gpu.previously_removed = gpu.previously_removed and self._may_be_unhealthy(uuid, now, wall_time)
            if assessments[uuid].verdict.removes_gpu and not gpu.assessment.verdict.removes_gpu:
                gpu.failure_times = (now,) if gpu.drain_deferred_at is None else (gpu.drain_deferred_at, now)
        for uuid, assessment in sorted(assessments.items(), key=lambda pair: -pair[1].verdict.severity):
            # `restart-rank` is a verdict on the rank. The GPU itself is only suspect.
            verdict = Verdict.SUSPECT if assessment.verdict is Verdict.RESTART_RANK else assessment.verdict
            updates.append(self._issue_update(uuid, self.gpus[uuid], replace(assessment, verdict=verdict), wall_time))
            self._persist_verdict(uuid, assessment, wall_time)
            self.state.set_topology(uuid, self.gpus[uuid].observer.topology, wall_time)
        for binding in self.bindings.ranks:
            key = (binding.rank, binding.incarnation)
            assessment = assess_rank(self.ranks[key].log.entries(now), self._table, now)
            for gpu_assessment in (assessments.get(uuid, HEALTHY) for uuid in binding.gpu_slots):
                if (
                    gpu_assessment.verdict is Verdict.RESTART_RANK
                    and not assessment.verdict.is_actionable
                    and self._is_affected(binding, gpu_assessment)
                ):
                    assessment = gpu_assessment
            updates.append(self._issue_update(key, self.ranks[key], assessment, wall_time))
        return sorted(filter(None, updates), key=lambda update: -update.verdict.severity)

    def _is_fatal_event_held(self, gpu: GpuHealthRecord) -> bool:
        """A condition shows when it is over, but an Xid is not repeated."""
        is_event = any(item.signal == gpu.assessment.signal and item.until is None for item in gpu.assessment.evidence)
        return is_event and self.mode is Mode.ACT and gpu.enforced_update is None

    def is_replaced(self, uuid: str) -> bool:
        """Return whether a missing GPU has been taken out of the machine, as opposed to having left the bus."""
        slot, others = self.gpus[uuid].slot, (gpu for other, gpu in self.gpus.items() if other != uuid)
        return self._is_missing(self.gpus[uuid]) and (
            slot is None or any(gpu.slot == slot and not self._is_missing(gpu) for gpu in others)
        )

    def _is_missing(self, gpu: GpuHealthRecord) -> bool:
        return any(item.signal == "gpu_missing" and item.active for item in gpu.log.entries(self._now))

    def _keep_events(self, uuid: str, gpu: GpuHealthRecord, clock_offset_s: float) -> None:
        """Carry the events that count over a day through restarts."""
        if gpu.saved_events is None:
            gpu.saved_events = {}
            for signal, times in self.state.get_record(uuid).history.events.items():
                for at in times:
                    gpu.log.record_event(signal, min(at - clock_offset_s, self._now))
        log = gpu.log.entries(self._now)
        events = {item.signal: item.times for item in log if self._table.rule(item.signal).day_count}
        if events != gpu.saved_events:
            gpu.saved_events = events
            self.state.set_events(uuid, {name: tuple(t + clock_offset_s for t in at) for name, at in events.items()})

    def unresponsive_reason(self, uuid: str) -> str | None:
        """Return the reason if the driver does not respond for this GPU, which keeps new ranks off it."""
        for item in self.gpus[uuid].assessment.evidence:
            rule = self._table.rule(item.signal)
            if item.signal in UNRESPONSIVE_SIGNALS and item.active and self._now - item.first_seen >= rule.hold_s:
                return rule.name
        return None

    def removed_gpus(self) -> set[str]:
        """Return the GPUs that were taken out of service and have no rank left."""
        if any(binding.gpu is None for binding in self.bindings.ranks):  # that rank could be on any GPU
            return set()
        return {
            uuid
            for uuid, gpu in self.gpus.items()
            if (update := gpu.enforced_update) and update.verdict.removes_gpu and not self.bindings.ranks_on_gpu(uuid)
        }

    def _is_affected(self, binding: Binding, gpu_assessment: Assessment) -> bool:
        """Return whether the rank was on the GPU when the signal occurred, and has stalled or has no heartbeat."""
        bound_at = self._bound_at[binding.incarnation]
        progress = self.rank_progress.get(binding.incarnation)
        return any(
            progress is None or progress.silent_s is None or is_stalled_by_xid(item, progress, self.policy, self._now)
            for item in gpu_assessment.evidence
            if item.signal == gpu_assessment.signal and item.last_seen(self._now) >= bound_at
        )

    def _assess_gpu(self, uuid: str, gpu: GpuHealthRecord, now: float, wall_time: float) -> Assessment:
        ranks = [
            replace(
                self.rank_progress.get(binding.incarnation, RankProgress(binding.rank, binding.incarnation, uuid)),
                age_s=now - self._bound_at[binding.incarnation],
            )
            for binding in self.bindings.ranks_on_gpu(uuid)
        ]
        history = self.state.get_record(uuid).history
        peers = [peer for peer in self.gpus.values() if peer is not gpu]
        peer_failures = [time for peer in peers for time in peer.failure_times]
        evidence, link_errors = discount_peer_link_errors(
            list(map(self._drop_shared, gpu.log.entries(now))), peer_failures
        )
        peer_evidence = [item for peer in peers for item in peer.log.entries(now)] if evidence else []
        node_signals = find_shared_reboots(evidence, peer_evidence, now)
        suppressed = find_node_wide_conditions(evidence, peer_evidence, self._shared_until, self._table, now)
        suppressed |= link_errors
        excluded = gpu.enforced_update is not None and gpu.enforced_update.verdict is Verdict.EXCLUDE
        policy = replace(self.policy, probation_s=self.policy.probation_s + gpu.held_s)
        assess = partial(assess_gpu, evidence, self._table, policy, history, ranks, now, wall_time)
        assessment = assess(suppressed, node_signals, excluded)
        error = find_link_error(assessment)
        if error is None:
            gpu.drain_deferred_at = None
            return assessment
        # If a peer reports the same link error, wait to see whether that peer fails.
        can_defer = gpu.drain_deferred_at is None and not gpu.assessment.verdict.removes_gpu
        if can_defer and is_reported_by_peer(error, peer_evidence, now):
            gpu.drain_deferred_at = now
        if gpu.drain_deferred_at is not None and now - gpu.drain_deferred_at < PEER_FAILURE_WINDOW_S:
            return assess(suppressed | {error.signal: "on another GPU too"}, node_signals, excluded)
        return assessment

    def _drop_shared(self, item: Evidence) -> Evidence:
        """Episodes from a time when all GPUs had the condition do not add up."""
        since = self._shared_until.get(item.signal)
        return item if since is None else replace(item, earlier=tuple(one for one in item.earlier if one[0] > since))

    def _may_be_unhealthy(self, uuid: str, now: float, wall_time: float) -> bool:
        """Return whether it is too early to trust a GPU that an earlier watchdog removed.

        Evidence is lost in a restart: events are not repeated, and conditions need their `hold_s` again.
        """
        gpu, failures = self.gpus[uuid], self.state.get_record(uuid).history.failures
        if gpu.observer.reading.get("status") != "ok":
            return True
        if failures and 0 <= wall_time - failures[-1] <= self.policy.probation_s:
            return True
        return any(
            (rule := self._table.rule(item.signal)).cls in (SignalClass.DRAIN, SignalClass.EXCLUDE)
            and now - item.first_seen < max(rule.hold_s, NODE_FAULT_WINDOW_S)
            for item in gpu.log.entries(now)
            if item.active
        )

    def _persist_verdict(self, uuid: str, assessment: Assessment, wall_time: float) -> None:
        """Save the verdict, and count one failure each time the GPU goes out of service, even across restarts.

        Held and observed verdicts are not counted, because a quarantine would enforce them later.
        """
        gpu, removes = self.gpus[uuid], assessment.verdict.removes_gpu
        was_removed = self.state.get_record(uuid).verdict.removes_gpu
        if removes:
            if gpu.enforced_update is None or not assessment.is_failure:
                return
        else:
            has_fault = any(item.active and item.signal in TOPOLOGY_SIGNALS for item in assessment.evidence)
            if gpu.previously_removed or (was_removed and has_fault):
                return  # after a restart, the fault has yet to be confirmed again
            saved_fault = self.state.get_topology_fault(uuid)
            if saved_fault and TOPOLOGY_FIELDS[saved_fault] not in gpu.observer.reading:
                return  # the readings do not show whether the fault is gone
        if not removes or assessment.signal in TOPOLOGY_SIGNALS:
            self.state.set_topology_fault(uuid, assessment.signal if removes else None, wall_time)
        if removes and not was_removed:
            self.state.mark_seen(uuid, wall_time)
            if assessment.signal not in ("quarantine", "repair_pending", "repair_failed"):
                self.state.add_failure(uuid, self.policy, wall_time)
        if uuid.startswith("GPU-") or assessment.verdict is not Verdict.OK:
            self.state.set_verdict(uuid, assessment.verdict)

    def _issue_update(
        self, target: Target, record: HealthRecord, assessment: Assessment, wall_time: float
    ) -> VerdictUpdate | None:
        """Store the assessment and return a new update, or None if the last update still applies."""
        old, now = record.last_update, self._now
        if assessment.verdict is not record.assessment.verdict:
            record.since = wall_time
        record.assessment = assessment
        if assessment.verdict is Verdict.OK and old is None and not self._needs_retraction(target):
            return None
        incarnations = self._bound_incarnations(target)
        same_verdict = old is not None and (old.verdict, old.of_host) == (assessment.verdict, assessment.of_host)
        in_force = old is not None and old.act and same_verdict and incarnations <= old.incarnations
        held = None if in_force else self._hold_reason(target, assessment, now)
        act = assessment.verdict.is_actionable and held is None
        unchanged = old is not None and same_verdict and (old.act, old.held) == (act, held) and not record.resend
        if old is not None and unchanged and old.signal == assessment.signal:
            is_due = wall_time - old.wall_time > max(old.wall_time - record.since, MIN_REFRESH_S)
            is_stale = (is_due and old.reason != assessment.reason) or not incarnations <= old.incarnations
            if in_force if act else assessment.verdict is not Verdict.SUSPECT or not is_stale:
                return None
        record.resend = False
        became_failure = old is not None and old.signal == DRAIN_P2P_SIGNAL and assessment.is_failure
        if act and (not in_force or became_failure):
            self._count_action(target, assessment, now, wall_time)
        self._update_count += 1
        record.last_update = VerdictUpdate(
            f"{self._run_id}-{self._update_count}",
            target,
            self.bindings.epoch,
            assessment.verdict,
            assessment.signal,
            assessment.reason,
            tuple(evidence_to_json(item, now, wall_time + measure_step_s()) for item in assessment.evidence),
            act,
            held,
            wall_time,
            incarnations,
            assessment.of_host,
        )
        return record.last_update

    def _needs_retraction(self, target: Target) -> bool:
        """Return whether an earlier watchdog's verdict must be retracted, or the daemon might still enforce it."""
        return target in self.bindings.doubted and not (
            isinstance(target, str) and self.gpus[target].previously_removed
        )

    def _bound_incarnations(self, target: Target) -> frozenset[int]:
        bound = self.bindings.ranks_on_gpu(target) if isinstance(target, str) else ()
        return frozenset(binding.incarnation for binding in bound)

    def _hold_reason(self, target: Target, assessment: Assessment, now: float) -> str | None:
        if not assessment.verdict.is_actionable:
            return None
        if self.mode is Mode.OBSERVE:
            return "observe mode"
        gpu = target if isinstance(target, str) else None
        return breaker_hold_reason(assessment, gpu, self.breaker_state(now), self.policy, now)

    def breaker_state(self, now: float) -> BreakerState:
        """Drop actions that have left the exclusion window, and return the circuit breaker's input."""
        since = now - self.policy.exclusion_window_s
        self._exclusions = {uuid: time for uuid, time in self._exclusions.items() if time >= since}
        self._peer_drains = [(uuid, time) for uuid, time in self._peer_drains if time >= since]
        self._restarts = [time for time in self._restarts if time >= since]
        ranks: dict[str, tuple[int, ...]] = {}
        for binding in self.bindings.ranks:
            for gpu in binding.gpu_slots or (f"rank {binding.rank}",):
                ranks[gpu] = (*ranks.get(gpu, ()), binding.rank)
        leaving = frozenset(filter(self._is_leaving, self.gpus))
        drains = tuple(time for _, time in self._peer_drains)
        return BreakerState(
            ranks, dict(self._exclusions), tuple(self._restarts), leaving, self.bindings.min_ranks, drains
        )

    def _is_leaving(self, uuid: str) -> bool:
        """Return whether an enforced verdict already removes all ranks that are on the GPU now."""
        update = self.gpus[uuid].enforced_update
        if update is None or not update.verdict.removes_gpu or update.of_host:
            return False
        return self._bound_incarnations(uuid) <= update.incarnations

    def _count_action(self, target: Target, assessment: Assessment, now: float, wall_time: float) -> None:
        if isinstance(target, str):
            has_ranks = bool(self.bindings.ranks_on_gpu(target))
            if assessment.signal == DRAIN_P2P_SIGNAL and has_ranks:
                self._peer_drains.append((target, now))
            elif assessment.is_failure and (has_ranks or target in dict(self._peer_drains)):  # or had until drained
                self._exclusions[target] = now
            return
        if not assessment.blocks_peers:
            self._restarts.append(now)
        for binding in self.bindings.ranks:
            if (binding.rank, binding.incarnation) == target and self._has_hung(binding, assessment):
                self._count_hang(binding, wall_time)

    def _has_hung(self, binding: Binding, assessment: Assessment) -> bool:
        """Return whether a restart counts as a hang, which includes a stall after an Xid.

        A crash does not count, because a request can cause one on any GPU.
        """
        progress = self.rank_progress.get(binding.incarnation)
        is_stalled = progress is not None and progress.silent_s is not None
        return assessment.blocks_peers or (is_stalled and (assessment.signal or "").startswith("xid:"))

    def count_fence_timeout(self, binding: Binding, wall_time: float) -> None:
        """Count a missed fence as a hang, unless a verdict on the rank has already counted it."""
        if all(gpu.hung_incarnation != binding.incarnation for gpu in self.gpus.values()):
            self._count_hang(binding, wall_time)

    def _count_hang(self, binding: Binding, wall_time: float) -> None:
        if len(binding.gpu_slots) == 1:  # with several GPUs, the cause is unknown
            (uuid,) = binding.gpu_slots
            self.state.add_restart(uuid, wall_time)
            if uuid in self.gpus:
                self.gpus[uuid].hung_incarnation = binding.incarnation
