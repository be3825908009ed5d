"""Recovery from proven corruption: changed weights, or arithmetic that the other ranks contradict.

Damaged expert slots are loaded again in place, and anything else restarts the rank. A repeat excludes the GPU. The
rank is never drained, because its experts and KV blocks would spread. Unlike a watchdog verdict, this is not telemetry
that could be wrong, so it also applies to ranks that the group needs, and with automation off.
"""

import math
from collections.abc import Iterable
from dataclasses import dataclass, replace
from enum import StrEnum
from typing import Final

from elastic_daemon.controller import protocol as p
from elastic_daemon.controller.capacity.gpu_pool import REASON_CORRUPT_DATA, REASON_WRONG_ARITHMETIC
from elastic_daemon.controller.capacity.rank_starts import CapacityManager
from elastic_daemon.controller.capacity.verdicts import SuspectTracker
from elastic_daemon.controller.deadlines import Deadline
from elastic_daemon.controller.experts.holdings import ExpertTracker
from elastic_daemon.controller.integrity.rank_clocks import RankClocks
from elastic_daemon.controller.membership import ALIVE_STATES, MEMBER_STATES, RankRecord, RankState
from elastic_daemon.controller.recovery.sequence import RecoveryCoordinator
from elastic_daemon.controller.scaling.planned_changes import PlannedChanges
from elastic_daemon.controller.shutdown import Shutdown
from elastic_daemon.controller.state import COMPUTING_PHASES, ControllerState, Phase

BEFORE_ALL_TOKENS: Final = -1e9
"""Zero would not do: it is when this node booted, and a gateway can have tokens from an earlier head."""


class Repair(StrEnum):
    RELOAD = "reload"
    RESTART = "restart"
    EXCLUDE = "exclude"


@dataclass(frozen=True)
class Finding:
    """Proof that a rank's shard is corrupted. `last_good_at` is None if it never passed a check."""

    record: RankRecord
    shard: int
    cause: p.CorruptionCause
    last_good_at: float | None
    tensors: tuple[str, ...] = ()
    can_reload: bool = False

    @property
    def reason(self) -> str:
        if self.cause is p.CorruptionCause.AUDIT:
            return "its arithmetic differs from that of the other ranks"
        return f"its weights have changed: {', '.join(self.tensors[:1])}"


@dataclass
class CorruptionHandler:
    """Chooses and starts the repair for each finding, and removes ranks from excluded GPUs."""

    _core: ControllerState
    _shutdown: Shutdown
    _experts: ExpertTracker
    _suspects: SuspectTracker
    _capacity: CapacityManager
    _coordinator: RecoveryCoordinator
    _planned: PlannedChanges

    def __post_init__(self) -> None:
        self.serials: dict[p.Identity, int] = {}  # of the last `RankCorrupted` that was counted
        self.clocks = RankClocks(self._core)

    # Findings

    def on_corrupted(self, event: p.RankCorrupted, record: RankRecord) -> None:
        core = self._core
        is_new = event.serial > self.serials.get(record.identity, -1)
        if not is_new and event.epoch != core.epoch and core.phase is not Phase.FENCING:
            return
        can_reload = self._can_reload(event, record, is_new)
        if can_reload:
            self._experts.mark_damaged(record.rank, event.slots)
        cause = p.CorruptionCause.CHECKSUM
        last_good_at = self.clocks.convert_send_time(record.identity, event.sent_at) - event.unverified_s
        finding = Finding(record, event.shard, cause, last_good_at, event.tensors, can_reload)
        if is_new:
            self.serials = {identity: serial for identity, serial in self.serials.items() if core.is_current(identity)}
            self.serials[record.identity] = event.serial
            self.repair([finding])
        elif not can_reload:
            self._restart({record.rank: finding.reason})

    def _can_reload(self, event: p.RankCorrupted, record: RankRecord, is_new: bool) -> bool:
        core, experts = self._core, self._experts
        has_eplb = core.policy.max_ranks > 1 or experts.layouts.get(record.rank) is not None
        if event.dense or not has_eplb or record.state not in MEMBER_STATES or not experts.are_valid_slots(event.slots):
            return False
        # Outside a fence, a report of damage that is already known means that the reload has not helped.
        return core.phase in (Phase.FENCING, Phase.UNAVAILABLE) or (is_new and record.rank not in experts.damaged)

    def repair(self, findings: Iterable[Finding]) -> None:
        """Invalidate all caches, and repair the ranks in one group change."""
        core, coordinator = self._core, self._coordinator
        restarts: dict[int, str] = {}
        reloads, distrusted_since = [], math.inf
        for finding in findings:
            if finding.record.state in MEMBER_STATES:  # other ranks have not contributed to any step
                core.cache_generation += 1
                since = BEFORE_ALL_TOKENS if finding.last_good_at is None else finding.last_good_at
                core.distrusted_since = distrusted_since = min(distrusted_since, since)
                core.steps.on_caches_dropped(core.epoch)
            action, others = self._record(finding)
            if action is Repair.RELOAD:
                reloads.append(f"rank {finding.record.rank}: {finding.reason}")
            else:
                restarts |= others | {finding.record.rank: finding.reason}
        self._restart(restarts)
        if reloads and core.phase is Phase.UNAVAILABLE:
            core.publish()  # the ranks are parked, and the fence of the next group repairs them
        elif reloads:
            cause = "; ".join(reloads)
            coordinator.begin_recovery(cause).add_fault(cause)
            coordinator.fence_new_epoch()

    def _record(self, finding: Finding) -> tuple[Repair, dict[int, str]]:
        """Count a finding against its GPU. Return the repair, and the ranks that must leave that GPU with reasons."""
        core, capacity, record = self._core, self._capacity, finding.record
        reported = next(iter(capacity.gpus.reported_gpus(record.rank)[finding.shard :]), None)
        gpu = reported if capacity.gpus.is_known else None  # otherwise the rank cannot be moved off it
        incident = p.Incident(*record.identity, reported, finding.cause, core.now, finding.tensors)
        earlier = capacity.incidents.earlier_causes(incident)
        is_software = self._do_all_fail_alike(incident)
        is_excluded = bool(earlier) and not is_software
        # Checksums find every change of a weight, but the audit only samples the arithmetic.
        is_unusable = is_excluded and finding.cause is p.CorruptionCause.AUDIT and finding.cause in earlier
        reason = REASON_WRONG_ARITHMETIC if is_unusable else REASON_CORRUPT_DATA
        capacity.incidents.add(replace(incident, excluded=is_excluded and gpu is None))
        if is_excluded and gpu is not None:
            capacity.bar_corrupt_gpu(gpu, record.rank, reason)
        action, leaving = Repair.RELOAD if finding.can_reload else Repair.RESTART, {}
        if is_excluded or (gpu is not None and capacity.gpus.is_corrupt(gpu)):
            records = self._ranks_on(gpu) if gpu is not None else [record]
            if is_unusable or self._can_remove(records):
                action, leaving = Repair.EXCLUDE, {other.rank: f"its GPU {reason}" for other in records}
                if gpu is None:
                    self._leave_out(record.rank, f"its device {reason}")
        core.record_event(
            "corruption_detected",
            rank=record.rank,
            incarnation=record.incarnation,
            gpu=reported,
            host=capacity.gpus.rank_node(record.rank) or "localhost",
            shard=finding.shard,
            tensors=finding.tensors,
            last_good_at=finding.last_good_at,  # `AffectedResponses` converts it to the time of day
            cause=finding.cause.value,
            action=action.value,
            repeat=bool(earlier),
            software_suspected=is_software,
            cache_generation=core.cache_generation,
        )
        return action, leaving

    def _do_all_fail_alike(self, incident: p.Incident) -> bool:
        alike = self._capacity.incidents.ranks_failing_alike(incident)
        return bool(alike) and all(
            member.rank in alike or member.rank == incident.rank or incident.gpu in self._gpus_of(member)
            for member in self._core.ranks.members
        )

    def _restart(self, reasons: dict[int, str]) -> None:
        for rank in reasons:
            self._capacity.request_restart(rank)
        self._coordinator.exclude_ranks(reasons, kill=True, dump_stacks=False, corrupted=True)

    # Exclusion

    def _gpus_of(self, record: RankRecord) -> tuple[str, ...]:
        return self._capacity.gpus.assigned(record.rank)

    def _ranks_on(self, gpu: str) -> list[RankRecord]:
        return [record for record in self._core.ranks.in_states(*ALIVE_STATES) if gpu in self._gpus_of(record)]

    def _can_remove(self, records: list[RankRecord]) -> bool:
        """Return True if the other ranks can hold every expert, at once or after these have moved to free GPUs."""
        core, gpus = self._core, self._capacity.gpus
        others = core.ranks.ids_in(*MEMBER_STATES, RankState.STANDBY) - {record.rank for record in records}
        if core.policy.can_hold_experts(len(others)):
            return True
        can_move = not self._shutdown.is_requested and gpus.has_alternative(records[0].rank, core.now)
        return can_move and (len(records) == 1 or gpus.count_spare((), core.now) >= len(records))

    def _leave_out(self, rank: int, reason: str) -> None:
        if rank in self._capacity.wanted:
            self._capacity.left_out[rank] = reason
            self._core.record_event("rank_left_out", rank=rank, reason=reason)

    def _pending_exclusions(self) -> list[tuple[list[RankRecord], str]]:
        """Return the ranks on each excluded device, with the reason. They run there because the group needs them."""
        core, capacity = self._core, self._capacity
        pending = [(self._ranks_on(gpu), f"{gpu} {reason}") for gpu, reason in capacity.gpus.corrupt_gpus.items()]
        for rank in sorted(capacity.incidents.excluded_ranks()):
            if capacity.is_alive(rank):
                pending.append(([core.ranks[rank]], f"its device {REASON_CORRUPT_DATA}"))
        return [(records, reason) for records, reason in pending if records]

    def _due_exclusion(self) -> tuple[list[RankRecord], str] | None:
        """Return ranks that can leave now. Their weights are intact, so this waits for other group changes."""
        core, capacity = self._core, self._capacity
        if not self._planned.is_stable or not capacity.automation_enabled or core.ranks.in_states(RankState.STANDBY):
            return None
        return next((pending for pending in self._pending_exclusions() if self._can_remove(pending[0])), None)

    def advance(self) -> None:
        """Keep the ranks on excluded devices suspect, and schedule their removal once it is possible.

        That runs on the next tick, so that each batch of actions concerns a single epoch.
        """
        core = self._core
        if core.phase in COMPUTING_PHASES:
            self._capacity.incidents.mark_repaired()
        if self._capacity.gpus.is_known:  # the pool may have learned the GPUs after a rank was excluded in their place
            for incident in self._capacity.incidents.pop_exclusions():
                if incident.gpu is not None:
                    self._capacity.bar_corrupt_gpu(incident.gpu, incident.rank, REASON_CORRUPT_DATA)
        pending = {
            record.identity: f"{reason}, and will be excluded once the group can serve without it"
            for records, reason in self._pending_exclusions()
            for record in records
        }
        self._suspects.set_doubts(p.CorruptionCause.CHECKSUM, pending)
        if pending and Deadline.EXCLUSION not in core.deadlines and self._due_exclusion() is not None:
            core.arm(Deadline.EXCLUSION, 0.0)

    def exclude_pending(self) -> None:
        if (due := self._due_exclusion()) is None:
            return
        records, reason = due
        if records[0].rank in self._capacity.incidents.excluded_ranks():
            self._leave_out(records[0].rank, reason)
        self._restart({record.rank: reason for record in records})
