"""Handling of faults that no process exit explains: failed or stalled collectives, and failed regroups.

A rank that reports an error is usually healthy, so blame comes from evidence. Nodes probe their links. If that finds
nothing, ranks connect in pairs, since RDMA or NVLink can fail while TCP works (as in DLRover's node check). Without
any evidence, a rank is only parked on trial.
"""

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Final

from elastic_daemon.controller import protocol as p
from elastic_daemon.controller.capacity.rank_starts import CapacityManager
from elastic_daemon.controller.capacity.verdicts import SuspectTracker
from elastic_daemon.controller.deadlines import Deadline
from elastic_daemon.controller.membership import MEMBER_STATES, RankRecord, RankState
from elastic_daemon.controller.recovery.link_graph import choose_removal, pair_up
from elastic_daemon.controller.recovery.parking import Parking
from elastic_daemon.controller.recovery.record import Fault, Recovery
from elastic_daemon.controller.recovery.sequence import RecoveryCoordinator
from elastic_daemon.controller.state import COMPUTING_PHASES, ControllerState, Phase

PAIR_ROUNDS: Final = 3
"""After the second failed regroup or fault in a row. A faulty rank then fails with two healthy partners."""


@dataclass
class _PairTests:
    """The rounds before the regroup of `epoch`."""

    epoch: int
    rounds_left: int = PAIR_ROUNDS
    pending: dict[int, tuple[int, int]] = field(default_factory=dict)  # the pair of each rank that has yet to answer
    failed: dict[tuple[int, int], str] = field(default_factory=dict)

    def next_round(self, members: Sequence[int], number: int) -> list[tuple[int, int]]:
        """Return no pair at the end. Two ranks that fail only together try again, since the fault may have ended."""
        self.rounds_left -= 1
        if self.rounds_left >= 0:
            return pair_up(members, number)
        failures = Counter(rank for pair in self.failed for rank in pair)
        repeated = [
            pair for pair in self.failed if self.rounds_left == -1 and failures[pair[0]] == failures[pair[1]] == 1
        ]
        self.failed = {pair: error for pair, error in self.failed.items() if pair not in repeated}
        return repeated


@dataclass
class CollectiveFaultHandler:
    """Retries with the same members, and picks ranks to exclude when that does not help."""

    _core: ControllerState
    _suspects: SuspectTracker
    _capacity: CapacityManager
    _coordinator: RecoveryCoordinator
    _parking: Parking
    _pairs: _PairTests | None = None
    _round: int = 0

    def __post_init__(self) -> None:
        self._coordinator.may_regroup = self._gather_evidence

    def on_fault(self, event: p.RankFault, record: RankRecord) -> None:
        core = self._core
        if core.phase is Phase.REGROUPING:
            self.on_regroup_failed((record.rank,), event.error)
        elif core.phase in COMPUTING_PHASES:
            if record.state is RankState.ACTIVE:
                core.ranks.transition(record.rank, RankState.SUSPECT, core.now, event.error)
                core.record_event("rank_fault", rank=record.rank, incarnation=record.incarnation, error=event.error)
            if self._suspects.fault is None:  # wait briefly, because a process exit may explain it
                culprit = record.rank if event.culprit is None else event.culprit
                self._suspects.fault = Fault(core.now, culprit, event.error, event.culprit is not None)
                core.arm(Deadline.FAULT_GRACE, core.policy.fault_grace_s)
                self._parking.probe_links()

    def on_standstill(self, event: p.Standstill) -> None:
        """Fence the group. Ranks that are only waiting respond, which exposes a hung rank."""
        core = self._core
        is_stalled = event.epoch == core.epoch and core.phase in COMPUTING_PHASES
        if is_stalled and self._capacity.automation_enabled and self._suspects.fault is None:
            core.record_event("standstill", epoch=event.epoch, reason=event.reason)
            self.fence_now(Fault(core.now, None, event.reason))
            self._coordinator.extend_timeouts(event.patience_s)

    def on_network_changed(self, event: p.NetworkChanged) -> None:
        """Reconnect the group, and blame no rank. A quiesce would hang if the old address is gone.

        Outdated ranks still work, so they restart only if the group can spare them.
        """
        core, coordinator, epoch = self._core, self._coordinator, self._core.epoch
        cause = f"the network of {f'node {event.node}' if event.node else 'the head node'} changed"
        self._parking.restart_probe()
        outdated = [record for identity in event.outdated if (record := core.ranks.current(*identity))]
        num_members = sum(record.state in MEMBER_STATES for record in outdated)
        if self._capacity.may_restore and (not num_members or core.can_spare(num_members)):
            coordinator.exclude_ranks({record.rank: cause for record in outdated}, kill=True, dump_stacks=False)
        is_connected = core.epoch == epoch and core.phase in (*COMPUTING_PHASES, Phase.REGROUPING)
        if is_connected and self._capacity.ranks_on(event.node, *MEMBER_STATES):
            coordinator.begin_recovery(cause).add_fault(cause)
            coordinator.fence_new_epoch()
        elif core.epoch == epoch:
            coordinator.regroup_if_ready()  # it may have waited for the probe

    def fence_now(self, fault: Fault) -> None:
        """Fence without waiting for a process exit. This counts toward the fault streak, or it could repeat forever."""
        self._suspects.fault = fault
        self.resolve_pending()

    def resolve_pending(self) -> None:
        """Regroup after an unexplained fault, without a rank that has cost too much."""
        core, coordinator, fault = self._core, self._coordinator, self._suspects.fault
        if fault is None:
            return
        fail_requests = coordinator.fault_streak.record_fault()
        is_stuck = coordinator.fault_streak.length > 1
        may_be_a_link = Deadline.PROBE in core.deadlines or self._parking.broken_since is not None
        if fault.is_proven or not may_be_a_link:
            last = coordinator.last_report
            regroup_s = last.seconds["total"] - last.seconds["detect"] if last and last.has_fault else 0.0
            rank = self._parking.charge_fault(fault, core.policy.fault_grace_s + min(regroup_s, 1.0), is_stuck)
            if rank is not None and not fail_requests and self._parking.remove_for_fault(rank, fault):
                return
        reason = f"{core.policy.max_fault_streak} consecutive faults without a delivered token, last: {fault.reason}"
        cause = reason if fail_requests else fault.reason
        coordinator.begin_recovery(cause).add_fault(cause)
        if fail_requests:
            core.record_event("requests_given_up", epoch=core.epoch, reason=reason)
        coordinator.fence_new_epoch(hold=not fail_requests)
        if coordinator.fault_streak.length == 2 and not fault.is_proven:
            self._pairs = _PairTests(core.epoch)

    def on_regroup_failed(self, ranks: tuple[int, ...], error: str) -> None:
        """Retry a failed regroup, or exclude ranks if it keeps failing. `ranks` reported the error, or timed out."""
        core, coordinator = self._core, self._coordinator
        if core.phase is not Phase.REGROUPING:
            return
        recovery = coordinator.begin_recovery(error)
        recovery.record_regroup_failure(ranks)
        core.record_event("regroup_failed", epoch=core.epoch, ranks=ranks, error=error)
        joining = core.ranks.in_states(RankState.JOINING)
        self._parking.probe_links()
        if self._parking.broken_since is not None:  # no rank is at fault, and the links may return
            return coordinator.fence_new_epoch()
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
            self._pairs = _PairTests(core.epoch)

    # Evidence

    def _gather_evidence(self) -> bool:
        """Return whether the members, which have all parked, may regroup now. Otherwise a result leads here again."""
        core, tests, recovery = self._core, self._pairs, self._coordinator.recovery
        has_failed = recovery is not None and recovery.failed_regroups > 0
        if Deadline.PAIRS in core.deadlines or (has_failed and Deadline.PROBE in core.deadlines):
            return False
        members = [record.rank for record in core.ranks.members]
        if tests is None or tests.epoch != core.epoch or len(members) < 3 or not core.can_spare(1):
            return True
        if pairs := tests.next_round(members, self._round + 1):
            self._round += 1
            tests.pending = {rank: pair for pair in pairs for rank in pair}
            core.arm(Deadline.PAIRS, 2 * core.policy.regroup_timeout_s)
            for rank, pair in tests.pending.items():
                core.emit(p.ConnectPair(rank, core.epoch, self._round, pair, core.policy.regroup_timeout_s))
            return False
        self._pairs = None
        culprits = choose_removal(tests.failed, {rank: core.costs.worth(rank) for rank in members})
        has_passed = len(tests.failed) < PAIR_ROUNDS * (len(members) // 2)  # or the cause is one that all share
        if not (culprits and has_passed and core.can_spare(len(culprits))):
            return True
        reasons = {
            rank: f"it cannot connect to rank {sum(pair) - rank}: {error}"
            for pair, error in tests.failed.items()
            for rank in culprits.intersection(pair)
        }
        for rank, reason in reasons.items():
            core.charge_absent(rank, PAIR_ROUNDS * core.policy.regroup_timeout_s, reason)
        self._coordinator.exclude_ranks(reasons, kill=True, in_regroup=True)  # NCCL chooses its paths once per process
        return False

    def on_pair_tested(self, event: p.PairTested) -> None:
        tests = self._pairs
        if tests is not None and event.serial == self._round and (pair := tests.pending.pop(event.rank, None)):
            if event.error is not None:
                tests.failed[pair] = event.error
            if not tests.pending:
                self._core.deadlines.disarm(Deadline.PAIRS)
                self._coordinator.regroup_if_ready()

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
