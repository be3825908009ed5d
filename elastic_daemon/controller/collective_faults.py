"""Faults without a death: a collective failed or does not end, or a regroup failed, and no process has ended. Pure."""

from __future__ import annotations

from elastic_daemon.controller import protocol as p
from elastic_daemon.controller.capacity import CapacityManager
from elastic_daemon.controller.deadlines import Deadline
from elastic_daemon.controller.membership import RankRecord, RankState
from elastic_daemon.controller.recovery import RecoveryCoordinator
from elastic_daemon.controller.recovery_record import Fault, FaultResponse, Recovery
from elastic_daemon.controller.state import COMPUTING_PHASES, ControllerState, Phase
from elastic_daemon.controller.verdicts import SuspectTracker


class CollectiveFaultHandler:
    def __init__(
        self,
        core: ControllerState,
        suspects: SuspectTracker,
        capacity: CapacityManager,
        coordinator: RecoveryCoordinator,
    ) -> None:
        self._core = core
        self._suspects = suspects
        self._capacity = capacity
        self._coordinator = coordinator

    def on_fault(self, event: p.RankFault, row: RankRecord) -> None:
        core, fault = self._core, Fault(self._core.now, row.rank, event.error)
        match core.phase:
            case Phase.REGROUPING:
                self.on_regroup_failed((row.rank,), event.error)
            case phase if phase in COMPUTING_PHASES:
                if row.state is RankState.ACTIVE:
                    core.ranks.transition(row.rank, RankState.SUSPECT, core.now, event.error)
                    core.record_event("rank_fault", rank=row.rank, incarnation=row.incarnation, error=event.error)
                if self._suspects.fault is None:  # a death may follow that explains it
                    self._suspects.fault = fault
                    core.deadlines.arm(Deadline.FAULT_GRACE, core.now + core.policy.fault_grace_s)

    def on_standstill(self, event: p.Standstill) -> None:
        """A fence frees all that only wait, and tells what heartbeats could not: a rank that hangs does not answer."""
        core = self._core
        if event.epoch == core.epoch and core.phase in COMPUTING_PHASES and self._suspects.fault is None:
            core.record_event("standstill", epoch=event.epoch, reason=event.reason)
            self.fence_now(Fault(core.now, None, event.reason))
            self._coordinator.extend_timeouts(event.patience_s)

    def fence_now(self, fault: Fault) -> None:
        """At once: no death is to be expected. It counts as any other, or it could repeat for ever."""
        self._suspects.fault = fault
        self.resolve_pending()

    def resolve_pending(self) -> None:
        """No death explains the fault, if there is one. The same members regroup, unless that has cured nothing for too
        long."""
        core, group, fault = self._core, self._coordinator, self._suspects.fault
        if fault is None:
            return
        members = core.ranks.members
        remedy = group.fault_streak.record_fault(fault.rank, may_exclude=core.can_hold_experts(len(members) - 1))
        why = f"{core.policy.max_fault_streak} faults in a row before any request got a token, the last: {fault.reason}"
        if remedy is FaultResponse.EXCLUDE:
            return group.exclude_ranks({group.fault_streak.most_blamed(row.rank for row in members): why}, kill=True)
        hopeless = remedy is FaultResponse.FAIL_REQUESTS
        cause = why if hopeless else fault.reason
        group.begin_recovery(cause).add_cause(cause)
        if hopeless:
            core.record_event("requests_given_up", epoch=core.epoch, reason=why)
        group.fence_new_epoch(hold=not hopeless)

    def on_regroup_failed(self, ranks: tuple[int, ...], error: str) -> None:
        core, group = self._core, self._coordinator
        recovery = group.begin_recovery(error)
        recovery.record_regroup_failure(ranks)
        core.record_event("regroup_failed", epoch=core.epoch, ranks=ranks, error=error)
        joining = core.ranks.in_states(RankState.JOINING)
        if recovery.failed_regroups > 1 and 0 < len(joining) < len(core.ranks.members):
            # The others have worked together before: to grow is not worth a longer pause.
            reasons = dict.fromkeys((row.rank for row in joining), f"could not join: {error}")
            recovery.failed_joins += 1
            needed = not core.can_hold_experts(len(core.ranks.members) - len(joining))
            if needed and recovery.failed_joins > core.policy.max_start_attempts and self._claim_full_restart(recovery):
                # Nothing is served without newcomers, and none gets in: the cause may be in those that stay.
                reasons |= {
                    row.rank: f"no rank could join it: {error}" for row in core.ranks.members if row not in joining
                }
            return group.exclude_ranks(reasons, kill=True, in_regroup=True)
        most = core.policy.max_regroup_failures
        if recovery.failed_regroups < most or core.now < recovery.grace_until:
            group.fence_new_epoch()
            if recovery.failed_regroups > 1:
                # What keeps all ranks apart for a moment, as a link that is down, would cost one after the other.
                pause_s = core.policy.backoff(min(recovery.failed_regroups, most - 1) - 1)
                core.deadlines.arm(Deadline.REGROUP_RETRY, core.now + pause_s)
            return None
        why = f"{recovery.failed_regroups} regroups failed, the last: {error}"
        group.exclude_ranks(dict.fromkeys(self._pick_ranks_to_exclude(recovery), why), kill=True, in_regroup=True)

    def _pick_ranks_to_exclude(self, recovery: Recovery) -> list[int]:
        """The member blamed most. If it is the second one of its host, the cause is likely there, as a driver or a
        network card: then all of that host, unless they are needed. One after the other they would take minutes.

        If one hangs as it connects, all are late alike. Then one that the watchdog doubts goes first. And where too few
        would be left anyway, all go: they start side by side, and whoever it is does not stay.
        """
        core, members = self._core, self._core.ranks.members
        hosts = {row.rank: self._capacity.gpus.rank_node(row.rank) for row in members}
        blamed = recovery.most_blamed(hosts)
        doubted = [
            row.rank for row in members if row.rank in blamed and self._suspects.open_verdicts.reason_for(row.identity)
        ]
        culprit = max(doubted or blamed)
        there = [rank for rank, host in hosts.items() if host == hosts[culprit]]
        again = hosts[culprit] in recovery.blamed_nodes
        recovery.blamed_nodes.add(hosts[culprit])
        culprits = there if again else [culprit]
        if core.can_hold_experts(len(hosts) - len(culprits)):
            return culprits
        hopeless = len(blamed) == len(hosts) and not doubted and not core.can_hold_experts(len(hosts) - 1)
        return list(hosts) if hopeless and self._claim_full_restart(recovery) else [culprit]

    def _claim_full_restart(self, recovery: Recovery) -> bool:
        """Whether all members may go. Once: if that cures nothing, the cause is in no process."""
        may = self._capacity.may_restore and not recovery.has_restarted_all
        recovery.has_restarted_all |= may
        return may
