"""Handling of faults that no process exit explains: failed or stalled collectives, and failed regroups."""

from dataclasses import dataclass

from elastic_daemon.controller import protocol as p
from elastic_daemon.controller.capacity.rank_starts import CapacityManager
from elastic_daemon.controller.capacity.verdicts import SuspectTracker
from elastic_daemon.controller.deadlines import Deadline
from elastic_daemon.controller.membership import MEMBER_STATES, RankRecord, RankState
from elastic_daemon.controller.recovery.record import Fault, FaultResponse, Recovery
from elastic_daemon.controller.recovery.sequence import RecoveryCoordinator
from elastic_daemon.controller.state import COMPUTING_PHASES, ControllerState, Phase


@dataclass
class CollectiveFaultHandler:
    """Retries with the same members, and picks ranks to exclude when that does not help."""

    _core: ControllerState
    _suspects: SuspectTracker
    _capacity: CapacityManager
    _coordinator: RecoveryCoordinator

    def on_fault(self, event: p.RankFault, record: RankRecord) -> None:
        core = self._core
        if core.phase is Phase.REGROUPING:
            self.on_regroup_failed((record.rank,), event.error)
        elif core.phase in COMPUTING_PHASES:
            if record.state is RankState.ACTIVE:
                core.ranks.transition(record.rank, RankState.SUSPECT, core.now, event.error)
                core.record_event("rank_fault", rank=record.rank, incarnation=record.incarnation, error=event.error)
            if self._suspects.fault is None:  # wait briefly, because a process exit may explain it
                self._suspects.fault = Fault(core.now, record.rank, event.error)
                core.arm(Deadline.FAULT_GRACE, core.policy.fault_grace_s)

    def on_standstill(self, event: p.Standstill) -> None:
        """Fence the group. Ranks that are only waiting respond, which exposes a hung rank."""
        core = self._core
        is_stalled = event.epoch == core.epoch and core.phase in COMPUTING_PHASES
        if is_stalled and self._capacity.automation_enabled and self._suspects.fault is None:
            core.record_event("standstill", epoch=event.epoch, reason=event.reason)
            self.fence_now(Fault(core.now, None, event.reason))
            self._coordinator.extend_timeouts(event.patience_s)

    def fence_now(self, fault: Fault) -> None:
        """Fence without waiting for a process exit. This counts toward the fault streak, or it could repeat forever."""
        self._suspects.fault = fault
        self.resolve_pending()

    def resolve_pending(self) -> None:
        """Regroup the same members after an unexplained fault, or escalate if the fault streak is too long."""
        core, coordinator, fault = self._core, self._coordinator, self._suspects.fault
        if fault is None:
            return
        response = coordinator.fault_streak.record_fault(fault.rank, may_exclude=core.can_spare(1))
        reason = f"{core.policy.max_fault_streak} consecutive faults without a delivered token, last: {fault.reason}"
        if response is FaultResponse.EXCLUDE:
            culprit = coordinator.fault_streak.most_blamed(core.ranks.ids_in(*MEMBER_STATES))
            return coordinator.exclude_ranks({culprit: reason}, kill=True)
        fail_requests = response is FaultResponse.FAIL_REQUESTS
        cause = reason if fail_requests else fault.reason
        coordinator.begin_recovery(cause).add_fault(cause)
        if fail_requests:
            core.record_event("requests_given_up", epoch=core.epoch, reason=reason)
        coordinator.fence_new_epoch(hold=not fail_requests)

    def on_regroup_failed(self, ranks: tuple[int, ...], error: str) -> None:
        """Retry a failed regroup, or exclude ranks if it keeps failing. `ranks` reported the error, or timed out."""
        core, coordinator = self._core, self._coordinator
        if core.phase is not Phase.REGROUPING:
            return
        recovery = coordinator.begin_recovery(error)
        recovery.record_regroup_failure(ranks)
        core.record_event("regroup_failed", epoch=core.epoch, ranks=ranks, error=error)
        joining = core.ranks.in_states(RankState.JOINING)
        if recovery.failed_regroups > 1 and 0 < len(joining) < len(core.ranks.members):
            # The other members have worked together before, and growing is not worth a longer pause.
            reasons = {record.rank: f"could not join: {error}" for record in joining}
            recovery.failed_joins += 1
            is_stuck = not core.can_spare(len(joining)) and recovery.failed_joins > core.policy.max_start_attempts
            if is_stuck and self._claim_full_restart(recovery):
                # The group needs new ranks, and none can join it, so the cause may be in the old members.
                reasons |= {record.rank: f"no rank could join it: {error}" for record in core.serving_ranks}
            return coordinator.exclude_ranks(reasons, kill=True, in_regroup=True)
        limit = core.policy.max_regroup_failures
        if recovery.failed_regroups >= limit and core.now >= recovery.grace_until:
            reason = f"{recovery.failed_regroups} regroups failed, last error: {error}"
            reasons = dict.fromkeys(self._pick_ranks_to_exclude(recovery), reason)
            return coordinator.exclude_ranks(reasons, kill=True, in_regroup=True)
        coordinator.fence_new_epoch()
        if recovery.failed_regroups > 1:  # without a backoff, a brief network outage would cost one rank after another
            core.arm(Deadline.REGROUP_RETRY, core.policy.backoff(min(recovery.failed_regroups, limit - 1) - 1))

    def _pick_ranks_to_exclude(self, recovery: Recovery) -> list[int]:
        """Return the most often blamed member, or more ranks if removing them one by one would take minutes.

        A second culprit on one node suggests a driver or NIC problem, so the whole node goes if it can be spared.
        A rank that hangs while connecting makes all ranks equally late. A suspect then goes first. If there is none,
        and too few ranks would remain anyway, all ranks restart in parallel.
        """
        core, members = self._core, self._core.ranks.members
        nodes = {record.rank: self._capacity.gpus.rank_node(record.rank) for record in members}
        blamed = recovery.most_blamed(nodes)
        suspects = [rank for rank in blamed if self._suspects.reason_for(core.ranks[rank].identity)]
        culprit = max(suspects or blamed)
        node = nodes[culprit]
        culprits = [rank for rank in nodes if nodes[rank] == node] if node in recovery.blamed_nodes else [culprit]
        recovery.blamed_nodes.add(node)
        if core.can_spare(len(culprits)):
            return culprits
        restart_all = len(blamed) == len(members) and not suspects and not core.can_spare(1)
        return list(nodes) if restart_all and self._claim_full_restart(recovery) else [culprit]

    def _claim_full_restart(self, recovery: Recovery) -> bool:
        """Return True if all members may restart. That happens once per recovery, since a repeat would fix nothing."""
        is_allowed = self._capacity.may_restore and not recovery.has_restarted_all
        recovery.has_restarted_all |= is_allowed
        return is_allowed
