"""Operations: an operator's requests to scale, drain, exclude or release.

Exclude and release take effect immediately. Scale and drain run one at a time: they change the wanted ranks, wait for
ranks to join or leave, and roll back if that fails. The autoscaler's scale operations give way to an operator's.
"""

from collections.abc import Iterable, Set
from dataclasses import dataclass, field

from elastic_daemon.controller import protocol as p
from elastic_daemon.controller.capacity.rank_starts import CapacityManager
from elastic_daemon.controller.deadlines import Deadline
from elastic_daemon.controller.experts.holdings import ExpertTracker
from elastic_daemon.controller.membership import ALIVE_STATES, MEMBER_STATES, SERVING_STATES, RankRecord, RankState
from elastic_daemon.controller.protocol import OperationKind, OperationReport, OperationState
from elastic_daemon.controller.recovery.sequence import RecoveryCoordinator
from elastic_daemon.controller.scaling.planned_changes import PlannedChanges
from elastic_daemon.controller.shutdown import Shutdown
from elastic_daemon.controller.state import SETTLED_PHASES, ControllerState, Phase

RETIRE_LAST = (RankState.ACTIVE, RankState.SUSPECT, RankState.DRAINING, RankState.JOINING, RankState.STANDBY)
"""Rank states, from the most useful to the least. Ranks in other states are retired before all of these."""


@dataclass
class Operation:
    """An operation's request and progress, and the state that a rollback restores."""

    id: str
    kind: OperationKind
    target: int
    previous: int
    started: float
    timeout_s: float
    extend_on_progress: bool = False
    retire: tuple[int, ...] | None = None
    wanted_before: frozenset[int] = frozenset()
    present_before: frozenset[int] = frozenset()  # those of `wanted_before` that were alive, or requested to start
    excluded_since: frozenset[int] = frozenset()  # by later commands, which this one must not overrule
    released: dict[int, str] = field(default_factory=dict)  # the `left_out` entries that a rollback must restore
    has_begun: bool = False
    ranks: tuple[int, ...] = ()  # that join or leave
    phase: str = "waiting for the recovery under way"
    reported_phase: str = ""
    rollback: tuple[OperationState, str] | None = None  # during a rollback: the final state and message
    automatic: bool = False  # started by the autoscaler
    canceled: bool = False  # an automatic operation had to give way, and has not failed
    result: OperationState | None = None

    def report(
        self, state: OperationState, message: str = "", ended: float | None = None, busy_with: str | None = None
    ) -> p.OperationChanged:
        details = self.target, self.previous, self.ranks, self.started, ended, busy_with
        return p.OperationChanged(OperationReport(self.id, self.kind, state, self.phase, message, *details))


def pick_ranks_to_retire(records: Iterable[RankRecord], wanted: Set[int], count: int) -> tuple[int, ...]:
    """Return `count` of the wanted ranks: the least useful first, then the highest ids."""
    order = {record.rank: RETIRE_LAST.index(record.state) for record in records if record.state in RETIRE_LAST}
    candidates = sorted(wanted, key=lambda rank: (order.get(rank, len(RETIRE_LAST)), rank), reverse=True)
    return tuple(sorted(candidates[: max(count, 0)]))


def lowest_free_ids(taken: Set[int], count: int) -> tuple[int, ...]:
    return tuple(rank for rank in range(len(taken) + count) if rank not in taken)[:count]


@dataclass
class OperationManager:
    """Validates operations, tracks the running one, and reports each result."""

    _core: ControllerState
    _shutdown: Shutdown
    _experts: ExpertTracker
    _capacity: CapacityManager
    _coordinator: RecoveryCoordinator
    _planned: PlannedChanges
    _operation: Operation | None = None  # the running scale or drain

    # Commands

    def on_scale_command(self, command: p.ScaleCommand) -> bool:
        """Return False if the command was rejected."""
        operation = self._new_operation(command.operation, OperationKind.SCALE, command.timeout_s)
        operation.target = command.target
        operation.retire = command.retire
        operation.extend_on_progress = command.patient
        if not self._reject_if_stopping(operation):
            self._accept(operation)
        return operation.result not in (OperationState.INVALID, OperationState.BUSY)

    def on_rank_command(self, command: p.RankCommand) -> None:
        operation = self._new_operation(command.operation, OperationKind(command.kind.value), command.timeout_s)
        operation.ranks = (command.rank,)
        if self._reject_if_stopping(operation):
            return
        match command.kind:
            case p.RankOperation.DRAIN:
                self._accept(operation)
            case p.RankOperation.EXCLUDE:
                self._exclude(operation, command.rank)
            case p.RankOperation.RELEASE:
                self._release(operation, command.rank)

    def _reject_if_stopping(self, operation: Operation) -> bool:
        if self._shutdown.is_requested:
            self._report_result(operation, OperationState.INVALID, "the daemon is stopping")
        return self._shutdown.is_requested

    def _reject_busy(self, operation: Operation, other: Operation) -> None:
        operation.result = OperationState.BUSY
        message = f"operation {other.id} is running: {other.phase}"
        self._core.emit(operation.report(OperationState.BUSY, message, self._core.now, other.id))

    def _new_operation(self, id_: str, kind: OperationKind, timeout_s: float) -> Operation:
        target = len(self._capacity.wanted)
        return Operation(id_, kind, target, target, self._core.now, timeout_s)

    def _report_result(self, operation: Operation, state: OperationState, message: str) -> None:
        core, operation.result = self._core, state
        core.record_event("operation_ended", operation=operation.id, kind=operation.kind, state=state, message=message)
        core.emit(operation.report(state, message, core.now))

    def _exclude(self, operation: Operation, rank: int) -> None:
        core, capacity = self._core, self._capacity
        alive = capacity.is_alive(rank)
        # A rank that keeps failing can also be excluded between attempts, because each one may pause the group.
        can_be_spared = core.policy.can_hold_experts(sum(map(capacity.is_alive, capacity.wanted)))
        will_restart = rank in capacity.wanted and rank not in capacity.left_out
        if not alive and not (will_restart and can_be_spared):
            return self._report_result(operation, OperationState.INVALID, f"rank {rank} is not running")
        if core.ranks.get_state(rank) in SERVING_STATES and not core.can_spare(1):
            return self._report_result(operation, OperationState.INVALID, core.too_few_ranks_reason(1))
        is_retiring = self._operation is not None and self._operation.automatic and rank not in capacity.wanted
        if is_retiring:
            capacity.wanted.add(rank)  # otherwise a later growth would take its id and its GPU
        capacity.left_out[rank] = "excluded by an operator"
        if self._operation is not None:
            self._operation.excluded_since |= {rank}
        self._report_result(operation, OperationState.DONE, f"rank {rank} is excluded until it is released")
        if alive:
            self._coordinator.exclude_ranks({rank: "excluded by an operator"}, kill=True)
        else:
            capacity.cancel_start(rank)
        if is_retiring:
            self.cancel_automatic(f"canceled by operation {operation.id}")

    def _release(self, operation: Operation, rank: int) -> None:
        capacity, other = self._capacity, self._operation
        if other is not None and other.kind is OperationKind.DRAIN and rank in other.ranks:
            return self._reject_busy(operation, other)  # the drain would remove the rank anyway
        if rank not in capacity.wanted:
            message = f"rank {rank} is not one of the {len(capacity.wanted)} target ranks: scale up to add it"
            return self._report_result(operation, OperationState.INVALID, message)
        if other is not None:
            other.released.pop(rank, None)  # the rank stays released even if the other operation is rolled back
        capacity.release_devices(rank)
        if capacity.is_alive(rank):
            if capacity.gpus.num_missing(rank) and capacity.gpus.can_assign_full_tp(rank, self._core.now):
                self._report_result(operation, OperationState.DONE, f"rank {rank} is restarting on all its GPUs")
                return self._coordinator.exclude_ranks({rank: "restarting with the full TP size"}, kill=True)
            is_parked = self._core.ranks.get_state(rank) is RankState.PARKED
            outcome = "returns as soon as its links work" if is_parked else "is already running"
            return self._report_result(operation, OperationState.DONE, f"rank {rank} {outcome}")
        capacity.request_start(rank)
        capacity.start_missing_ranks()
        outcome = "waits for a usable GPU" if rank in capacity.waiting_for_gpu else "is restarting"
        self._report_result(operation, OperationState.DONE, f"rank {rank} {outcome}")

    # The running operation

    def _accept(self, operation: Operation) -> None:
        """Make this the running operation. It begins once no recovery or departure is running."""
        core = self._core
        if self._operation is not None and self._operation.automatic:
            is_drain = operation.kind is OperationKind.DRAIN
            if error := self._drain_error(operation) if is_drain else self._scale_error(operation):
                return self._report_result(operation, OperationState.INVALID, error)
            self.cancel_automatic(f"canceled by operation {operation.id}")
        if (other := self._operation) is not None and self._supersedes(operation, other):
            self._roll_back(OperationState.ROLLED_BACK, f"canceled by operation {operation.id}")
        if self._operation is not None:
            return self._reject_busy(operation, self._operation)
        self._operation = operation
        core.arm(Deadline.OPERATION, operation.timeout_s)
        core.record_event("operation_started", operation=operation.id, kind=operation.kind, target=operation.target)
        self.advance()

    def _supersedes(self, operation: Operation, other: Operation) -> bool:
        """A smaller target ends a wait for nodes, which may never come."""
        is_waiting = other.rollback is None and self._core.phase in SETTLED_PHASES and self._waits_for_nodes(other)
        is_smaller = operation.kind is OperationKind.SCALE and operation.target < other.target
        return is_waiting and is_smaller and self._scale_error(operation) is None

    def _may_wait_for_nodes(self, operation: Operation) -> bool:
        """The autoscaler never does: it grows once the nodes for its recommendation have joined."""
        return self._core.policy.books_nodes and not operation.automatic

    def _waits_for_nodes(self, operation: Operation) -> bool:
        return self._may_wait_for_nodes(operation) and not self._capacity.waiting_for_gpu.isdisjoint(operation.ranks)

    def advance(self) -> None:
        operation, phase = self._operation, self._core.phase
        if operation is None:
            return
        if not operation.has_begun:
            if self._planned.is_stable or (phase is Phase.UNAVAILABLE and operation.kind is OperationKind.SCALE):
                self._begin(operation)
        elif phase in SETTLED_PHASES:
            self._check_progress(operation)
        if self._operation is operation:
            self._report_phase(operation)

    def _begin(self, operation: Operation) -> None:
        operation.has_begun, operation.wanted_before = True, frozenset(self._capacity.wanted)
        present = self._core.ranks.ids_in(*ALIVE_STATES) | self._capacity.start_requested
        operation.present_before = operation.wanted_before & present
        operation.previous = len(self._capacity.wanted)
        if operation.automatic:
            return self._begin_automatic(operation)
        if operation.kind is OperationKind.DRAIN:
            error = self._begin_drain(operation)
        elif (error := self._scale_error(operation)) is None and (conflict := self._begin_scale(operation)):
            return self._finish(OperationState.BUSY, conflict)
        if error:
            self._finish(OperationState.INVALID, error)
        else:
            self._check_progress(operation)

    @property
    def is_running(self) -> bool:
        return self._operation is not None

    @property
    def committed_wanted(self) -> frozenset[int]:
        """The ranks that would be wanted if the running operation were abandoned."""
        operation = self._operation
        if operation is None or not operation.has_begun or operation.rollback is not None:
            return frozenset(self._capacity.wanted)
        return operation.wanted_before

    @property
    def committed_start_requests(self) -> frozenset[int]:
        """The ranks that must then be started, including those that the operation has already retired."""
        requested, operation = frozenset(self._capacity.start_requested), self._operation
        if operation is not None:
            requested |= self._core.ranks.ids_in(RankState.RETIRED) & operation.present_before
        return requested & self.committed_wanted if requested else requested

    def restore_wanted(self, wanted: Iterable[int]) -> None:
        """Restore the target after a supervisor failover. Ready ranks replace absent ones, and the rest are retired."""
        ranks, self._capacity.wanted = self._core.ranks, set(wanted)
        self._limit_wanted(len(self._capacity.wanted), RankState.STANDBY)
        self._retire_ranks({record.rank for record in ranks} - self._capacity.wanted)

    def _finish(self, state: OperationState, message: str) -> None:
        assert self._operation is not None
        operation, self._operation = self._operation, None
        self._core.deadlines.disarm(Deadline.OPERATION)
        if state is OperationState.DONE and operation.kind is OperationKind.SCALE and not operation.automatic:
            self._retire_ranks(self._capacity.left_out.keys() - self._capacity.wanted)
            self._core.emit(p.StoreTarget(operation.target))
        self._report_result(operation, state, message)

    def cancel(self, reason: str) -> None:
        self.cancel_automatic(reason)
        if self._operation is not None:
            if self._operation.has_begun:
                self._capacity.wanted = set(self._operation.wanted_before)
            self._finish(OperationState.ROLLED_BACK, reason)
        if self._planned.is_moving_requests:  # requests finish sooner if they stay where they are
            for record in self._core.ranks.in_states(RankState.DRAINING):
                self._capacity.left_out.pop(record.rank, None)
            self._planned.cancel_departure()

    def on_timeout(self) -> None:
        core, operation = self._core, self._operation
        assert operation is not None
        if operation.has_begun and core.phase not in SETTLED_PHASES:
            # A group change takes bounded time, so wait for its outcome.
            return core.arm(Deadline.OPERATION, core.policy.join_delay_s)
        if operation.extend_on_progress and operation.has_begun and operation.rollback is None:
            self._capacity.start_missing_ranks()  # a backoff may have expired in this same tick
            expects_nodes = self._waits_for_nodes(operation) and operation.timeout_s < core.policy.start_timeout_s
            if expects_nodes or any(map(self._is_progressing, operation.ranks)):
                operation.timeout_s *= 2
                return core.deadlines.arm(Deadline.OPERATION, operation.started + operation.timeout_s)
        reason = f"not finished within {operation.timeout_s:g} s, while {operation.phase}"
        if not operation.has_begun:
            return self._finish(OperationState.TIMED_OUT, f"{reason}; nothing was changed")
        if operation.rollback is None:
            self._roll_back(OperationState.TIMED_OUT, reason)

    def _is_progressing(self, rank: int) -> bool:
        """Return True if a new rank is still on its way into the group. A stalled start has its own timeout."""
        core, capacity = self._core, self._capacity
        if core.ranks.get_state(rank) is not RankState.STANDBY:
            return capacity.is_pending(rank)
        # An unavailable group admits it only together with enough other ranks.
        expects_others = Deadline.JOIN in core.deadlines or any(map(capacity.is_pending, capacity.wanted))
        return core.phase is not Phase.UNAVAILABLE or expects_others

    def _report_phase(self, operation: Operation) -> None:
        core, departure = self._core, self._planned.departure
        if operation.rollback is None and operation.has_begun:
            if departure is not None:
                operation.phase = departure.step_in(core.epoch).value
            elif core.phase is not Phase.SERVING:
                operation.phase = core.phase.value
            else:
                operation.phase = "waiting for GPUs" if self._waits_for_nodes(operation) else "starting ranks"
        if operation.phase != operation.reported_phase:
            operation.reported_phase = operation.phase
            core.record_event("operation_phase", operation=operation.id, phase=operation.phase)
            core.emit(operation.report(OperationState.RUNNING))

    # The autoscaler's operations

    def start_automatic(self, id_: str, ranks: tuple[int, ...]) -> Operation:
        """Add `ranks`, or retire them if they are wanted. The group must be stable, with no operation running.

        Unlike an operator's scale, this leaves all other ranks alone, so it releases none that is left out.
        """
        core, capacity = self._core, self._capacity
        operation = self._new_operation(id_, OperationKind.SCALE, core.policy.start_timeout_s)
        operation.automatic, operation.ranks = True, ranks
        operation.target = len(capacity.wanted.symmetric_difference(ranks))
        operation.extend_on_progress = operation.target > operation.previous
        if not operation.extend_on_progress:
            operation.timeout_s = core.policy.shrink_grace_s + core.policy.spread_timeout_s
        self._accept(operation)
        return operation

    def cancel_automatic(self, reason: str) -> None:
        """End the autoscaler's operation at once, in any phase, if it is running."""
        if self._operation is not None and self._operation.automatic:
            self._operation.canceled = True
            self._abandon(self._operation, OperationState.ROLLED_BACK, reason)

    def _begin_automatic(self, operation: Operation) -> None:
        capacity = self._capacity
        capacity.wanted.symmetric_difference_update(operation.ranks)
        for rank in capacity.wanted.intersection(operation.ranks):
            capacity.request_start(rank)
        capacity.start_missing_ranks()
        self._retire_ranks(set(operation.ranks) - capacity.wanted)

    def _abandon(self, operation: Operation, state: OperationState, reason: str) -> None:
        """End an automatic operation. Any size will do, so ranks that have joined stay, and retired ones stay away."""
        ranks, capacity, changed = self._core.ranks, self._capacity, set(operation.ranks)
        if operation.target < operation.previous:
            capacity.wanted |= changed - ranks.ids_in(RankState.RETIRED)
            self._planned.withdraw(changed)
        else:
            useful = ranks.ids_in(*MEMBER_STATES) if operation.canceled else ranks.ids_in(*RETIRE_LAST)
            unwanted = changed - useful - (operation.excluded_since & capacity.left_out.keys())
            capacity.wanted -= unwanted
            self._retire_ranks(unwanted)
        self._finish(state, f"{reason}; the target is {len(capacity.wanted)} ranks")

    # Drain and scale

    def _drain_error(self, operation: Operation) -> str | None:
        core, (rank,) = self._core, operation.ranks
        if core.ranks.get_state(rank) not in SERVING_STATES:
            return f"rank {rank} is not serving"
        return None if core.can_spare(1) else core.too_few_ranks_reason(1)

    def _begin_drain(self, operation: Operation) -> str | None:
        """Start the departure, or return an error message."""
        core, (rank,) = self._core, operation.ranks
        if error := self._drain_error(operation):
            return error
        self._start_departure([core.ranks[rank]], "drained by an operator", RankState.EXCLUDED)
        self._capacity.left_out[rank] = "drained by an operator"
        return None

    def _begin_scale(self, operation: Operation) -> str | None:
        """Change the wanted ranks, or return the reason why that is currently impossible."""
        capacity, gpus = self._capacity, self._capacity.gpus
        change = operation.target - len(capacity.wanted)
        leaving = set(operation.retire or ())
        leaving |= set(pick_ranks_to_retire(self._core.ranks, capacity.wanted - leaving, -change - len(leaving)))
        wanted = (capacity.wanted - leaving) | set(lowest_free_ids(capacity.wanted, max(change, 0)))
        absent = {rank for rank in wanted if not capacity.is_alive(rank)}
        if excluded := absent & operation.excluded_since & capacity.left_out.keys():
            return f"the operation needs rank {min(excluded)}, which was excluded while the operation was waiting"
        if gpus.is_known and not self._may_wait_for_nodes(operation) and (shortage := gpus.check_capacity(absent)):
            return shortage
        operation.ranks = tuple(sorted(absent | leaving))
        operation.released = {rank: reason for rank, reason in capacity.left_out.items() if rank in absent}
        capacity.wanted = wanted
        for rank in absent:
            capacity.request_start(rank)
        for rank in self._core.ranks.ids_in(RankState.PARKED):
            self._core.costs.forget(rank)
        capacity.start_missing_ranks()
        # Left-out ranks are retired only on success, so that after a rollback they stay out and keep their GPUs.
        self._retire_ranks(leaving - capacity.left_out.keys())
        return None

    def _scale_error(self, operation: Operation) -> str | None:
        policy, target = self._core.policy, operation.target
        if target > policy.max_ranks:
            return f"at most {policy.max_ranks} ranks can serve (--max-ranks), not {target}"
        if not policy.can_hold_experts(target):
            return f"{target} ranks cannot hold {policy.experts} experts: the minimum is {policy.min_ranks}"
        return None if operation.retire is None else self._retire_error(operation.retire, target)

    def _retire_error(self, retire: tuple[int, ...], target: int) -> str | None:
        serving = self._core.ranks.ids_in(*SERVING_STATES)
        if unknown := sorted(set(retire) - serving):
            return f"retire_ranks: {unknown} are not serving; the serving ranks are {sorted(serving)}"
        if len(set(retire)) != len(retire):
            return "retire_ranks: a rank is listed twice"
        if target > len(serving):
            return f"retire_ranks: {len(serving)} ranks are serving, so none can leave for a target of {target}"
        if len(retire) != (excess := len(serving) - target):
            return f"retire_ranks: {len(serving)} ranks are serving, so {excess} must leave for a target of {target}"
        return None

    def _retire_ranks(self, ranks: Iterable[int]) -> None:
        """Remove unwanted ranks: serving ones through a departure, and all others immediately."""
        core, leaving = self._core, set(ranks)
        for record in core.ranks:
            if record.rank not in leaving:
                continue
            self._capacity.clear_start_state(record.rank)
            if record.state not in SERVING_STATES and record.state is not RankState.RETIRED:
                self._capacity.retire(record)
                self._experts.expert_maps.pop(record.rank, None)
        if members := [record for record in core.serving_ranks if record.rank in leaving]:
            who = "the autoscaler" if self._operation is not None and self._operation.automatic else "an operator"
            self._start_departure(members, f"scaled down by {who}", RankState.RETIRED)

    def _start_departure(self, records: list[RankRecord], cause: str, final_state: RankState) -> None:
        assert self._operation is not None
        deadline = None if self._operation.rollback is None else self._core.now + self._core.policy.drain_timeout_s
        self._planned.start_departure(records, cause, final_state, deadline)

    def _check_progress(self, operation: Operation) -> None:
        """Finish the operation or roll it back, if its outcome is clear."""
        core, capacity = self._core, self._capacity
        is_shrinking = operation.automatic and core.ranks.ids_in(RankState.DRAINING) - capacity.wanted
        if is_shrinking and (missing := capacity.wanted - core.ranks.ids_in(RankState.ACTIVE, RankState.SUSPECT)):
            return self.cancel_automatic(f"rank {min(missing)} is lost or leaving")  # or too few might remain
        if self._planned.departure is not None:
            return
        serving = core.ranks.ids_in(*SERVING_STATES)
        extra = serving - capacity.wanted
        if operation.rollback is not None:
            if extra:  # a loss has made them indispensable, so retire other ranks instead
                return self._limit_wanted(operation.previous, *SERVING_STATES)
            return self._finish(*operation.rollback)
        if operation.kind is OperationKind.DRAIN:
            if not serving & set(operation.ranks):
                return self._finish(OperationState.DONE, f"rank {operation.ranks[0]} is drained until it is released")
            return self._roll_back(OperationState.ROLLED_BACK, core.too_few_ranks_reason(1))
        if extra:
            return self._roll_back(OperationState.ROLLED_BACK, core.too_few_ranks_reason(len(extra)))
        if serving >= (capacity.wanted.intersection(operation.ranks) if operation.automatic else capacity.wanted):
            return self._finish(OperationState.DONE, f"serving with {len(serving)} ranks")
        for rank in sorted(capacity.wanted.intersection(operation.ranks)):
            has_no_gpu = rank in capacity.waiting_for_gpu and not capacity.gpus.count_assignable({rank})
            has_no_gpu &= not self._may_wait_for_nodes(operation)
            if rank in capacity.left_out or has_no_gpu or capacity.restart_backoff.has_exhausted_attempts(rank):
                return self._roll_back(OperationState.ROLLED_BACK, f"rank {rank} {capacity.start_failure_reason(rank)}")

    def _roll_back(self, state: OperationState, reason: str) -> None:
        """Return to the previous target. Ranks that have joined in the meantime leave again."""
        operation, capacity = self._operation, self._capacity
        assert operation is not None
        if operation.automatic:
            return self._abandon(operation, state, reason)
        operation.rollback = (state, f"{reason}; the target remains {operation.previous} ranks")
        operation.phase = "rolling back"
        if self._planned.departure is not None:
            self._planned.cancel_departure()
        stayed = {rank for rank in operation.ranks if capacity.is_alive(rank)}
        capacity.left_out = {rank: cause for rank, cause in capacity.left_out.items() if rank not in stayed}
        capacity.wanted |= operation.wanted_before
        self._limit_wanted(operation.previous, *SERVING_STATES)
        if self._core.phase is Phase.SERVING:  # an unavailable group needs every rank that it can get
            self._restore_left_out(operation.released)
        self._check_progress(operation)  # the rollback is already complete if no rank has to leave

    def _restore_left_out(self, released: dict[int, str]) -> None:
        """Take the released ranks out again, unless they have joined. Their GPUs may be under repair."""
        capacity = self._capacity
        for rank, reason in released.items():
            if rank in capacity.wanted and self._core.ranks.get_state(rank) not in SERVING_STATES:
                capacity.clear_start_state(rank)
                capacity.left_out[rank] = reason
                if capacity.is_alive(rank):
                    self._coordinator.exclude_ranks({rank: reason}, kill=True, dump_stacks=False)

    def _limit_wanted(self, count: int, *preferred: RankState) -> None:
        """Reduce the wanted ranks to `count`. Ranks in the `preferred` states can replace absent ones."""
        capacity = self._capacity
        capacity.wanted |= self._core.ranks.ids_in(*preferred)
        leaving = pick_ranks_to_retire(self._core.ranks, capacity.wanted, len(capacity.wanted) - count)
        capacity.wanted -= set(leaving)
        self._retire_ranks(leaving)
