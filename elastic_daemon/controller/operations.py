"""Operators' orders are carried out. Pure.

An *operation* is an order that takes time: it changes which ranks are wanted, waits for ranks to come or depart, and is
undone where that fails.

An order that takes time, and which ranks it takes or adds. Pure.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field

from elastic_daemon.controller import protocol as p
from elastic_daemon.controller.capacity import CapacityManager
from elastic_daemon.controller.deadlines import Deadline
from elastic_daemon.controller.experts import ExpertTracker
from elastic_daemon.controller.membership import ALIVE_STATES, SERVING_STATES, RankRecord, RankState
from elastic_daemon.controller.planned_changes import Departure, PlannedChanges
from elastic_daemon.controller.protocol import OperationKind, OperationReport, OperationState
from elastic_daemon.controller.recovery import RecoveryCoordinator
from elastic_daemon.controller.shutdown import Shutdown
from elastic_daemon.controller.state import ControllerState, Phase


@dataclass
class Operation:
    """An order under way. `wanted_before`: who was to serve before it, `present_before`: who of them did, or was
    coming; `undoing`: how it will have ended."""

    id: str
    kind: OperationKind
    target: int
    previous: int
    started: float
    timeout_s: float
    extend_on_progress: bool = False
    retire: tuple[int, ...] | None = None
    wanted_before: frozenset[int] = frozenset()
    present_before: frozenset[int] = frozenset()
    excluded_since: frozenset[int] = frozenset()  # by later orders, which it must not overrule
    released: dict[int, str] = field(default_factory=dict)  # by it alone, and why they were left out
    has_begun: bool = False
    ranks: tuple[int, ...] = ()
    phase: str = "waiting for the recovery under way"
    rollback: tuple[OperationState, str] | None = None
    reported_phase: str = field(default="", repr=False)

    def report(
        self,
        state: OperationState = OperationState.RUNNING,
        message: str = "",
        ended: float | None = None,
        busy_with: str | None = None,
    ) -> OperationReport:
        return OperationReport(
            self.id,
            self.kind,
            state,
            self.phase,
            message,
            self.target,
            self.previous,
            self.ranks,
            self.started,
            ended,
            busy_with,
        )


def pick_ranks_to_retire(rows: Iterable[RankRecord], wanted: frozenset[int], count: int) -> tuple[int, ...]:
    """Who is to leave when `count` of the `wanted` ranks must: first who serves least, then the highest ids."""
    order = [RankState.ACTIVE, RankState.SUSPECT, RankState.DRAINING, RankState.JOINING, RankState.STANDBY]
    state = {row.rank: row.state for row in rows}

    def worth(rank: int) -> tuple[int, int]:
        found = state.get(rank)
        return (order.index(found) if found in order else len(order), rank)

    return tuple(sorted(sorted(wanted, key=worth, reverse=True)[: max(count, 0)]))


def lowest_free_ids(taken: frozenset[int], count: int) -> tuple[int, ...]:
    """The `count` lowest ids that are not taken."""
    return tuple(rank for rank in range(len(taken) + count) if rank not in taken)[:count]


SETTLED_PHASES = (Phase.SERVING, Phase.UNAVAILABLE)
"""Phases in which it can be said how far an operation is."""


class OperationManager:
    def __init__(
        self,
        core: ControllerState,
        shutdown: Shutdown,
        experts: ExpertTracker,
        capacity: CapacityManager,
        coordinator: RecoveryCoordinator,
        planned: PlannedChanges,
    ) -> None:
        self._core = core
        self._shutdown = shutdown
        self._experts = experts
        self._capacity = capacity
        self._coordinator = coordinator
        self._planned = planned
        self._operation: Operation | None = None  # the one under way

    # Orders come.

    def on_scale_command(self, command: p.ScaleCommand) -> None:
        operation = self._new_operation(command.operation, OperationKind.SCALE, command.timeout_s)
        operation.target, operation.retire, operation.extend_on_progress = (
            command.target,
            command.retire,
            command.patient,
        )
        if not self._reject_if_stopping(operation):
            self._accept(operation)

    def on_rank_command(self, command: p.RankCommand) -> None:
        operation = self._new_operation(command.operation, OperationKind(command.deed.value), command.timeout_s)
        operation.ranks = (command.rank,)
        if self._reject_if_stopping(operation):
            return
        match command.deed:
            case p.RankAction.DRAIN:
                self._accept(operation)
            case p.RankAction.EXCLUDE:
                self._exclude(operation, command.rank)
            case p.RankAction.RELEASE:
                self._release(operation, command.rank)

    def _reject_if_stopping(self, operation: Operation) -> bool:
        if self._shutdown.is_requested:
            self._report_result(operation, OperationState.INVALID, "the daemon is stopping")
        return self._shutdown.is_requested

    def _reject_busy(self, operation: Operation, other: Operation) -> None:
        busy = f"operation {other.id} is running: {other.phase}"
        self._core.emit(p.OperationChanged(operation.report(OperationState.BUSY, busy, self._core.now, other.id)))

    def _new_operation(self, id_: str, kind: OperationKind, timeout_s: float) -> Operation:
        target = len(self._capacity.wanted)
        return Operation(id_, kind, target, target, self._core.now, timeout_s)

    def _report_result(self, operation: Operation, state: OperationState, message: str) -> None:
        core = self._core
        core.record_event("operation_ended", operation=operation.id, kind=operation.kind, state=state, message=message)
        core.emit(p.OperationChanged(operation.report(state, message, core.now)))

    def _exclude(self, operation: Operation, rank: int) -> None:
        core, capacity = self._core, self._capacity
        alive = capacity.is_alive(rank)
        # One that keeps failing is not there between its attempts, each of which may stop the group.
        spared = core.can_hold_experts(sum(map(capacity.is_alive, capacity.wanted)))
        returns = rank in capacity.wanted and rank not in capacity.left_out and spared
        if not alive and not returns:
            return self._report_result(operation, OperationState.INVALID, f"rank {rank} is not there")
        if core.ranks.get_state(rank) in SERVING_STATES and not core.can_hold_experts(len(core.ranks.members) - 1):
            return self._report_result(operation, OperationState.INVALID, core.too_few_ranks_reason(1))
        capacity.left_out[rank] = "excluded by an operator"
        if self._operation is not None:
            self._operation.excluded_since |= {rank}
        self._report_result(operation, OperationState.DONE, f"rank {rank} is excluded until it is released")
        if alive:
            self._coordinator.exclude_ranks({rank: "excluded by an operator"}, kill=True)
        else:
            capacity.cancel_start(rank)

    def _release(self, operation: Operation, rank: int) -> None:
        capacity, other = self._capacity, self._operation
        if other is not None and other.kind is OperationKind.DRAIN and rank in other.ranks:
            return self._reject_busy(operation, other)  # it would leave all the same
        if rank not in capacity.wanted:
            why = f"rank {rank} is not one of the {len(capacity.wanted)} to serve: scale up to have it back"
            return self._report_result(operation, OperationState.INVALID, why)
        if other is not None:
            other.released.pop(rank, None)  # whatever comes of that one
        if capacity.is_alive(rank):
            if capacity.gpus.num_missing(rank) and capacity.gpus.can_assign_full_tp(rank, self._core.now):
                self._report_result(operation, OperationState.DONE, f"rank {rank} is started again, on all its GPUs")
                return self._coordinator.exclude_ranks({rank: "there are GPUs again for all its processes"}, kill=True)
            return self._report_result(operation, OperationState.DONE, f"rank {rank} was not left out")
        capacity.request_start(rank)
        capacity.start_missing_ranks()
        waits = rank in capacity.waiting_for_gpu
        told = f"rank {rank} waits for a usable GPU" if waits else f"rank {rank} is started again"
        self._report_result(operation, OperationState.DONE, told)

    # Operations begin, go on and end.

    def _accept(self, operation: Operation) -> None:
        """Begin it, now or when the recovery under way is over."""
        core = self._core
        if self._operation is not None:
            return self._reject_busy(operation, self._operation)
        self._operation = operation
        core.deadlines.arm(Deadline.OPERATION, core.now + operation.timeout_s)
        core.record_event("operation_started", operation=operation.id, kind=operation.kind, target=operation.target)
        self.advance()

    def advance(self) -> None:
        operation, phase = self._operation, self._core.phase
        if operation is None:
            return
        if not operation.has_begun:
            quiet = phase is Phase.SERVING and self._planned.departure is None
            if quiet or (phase is Phase.UNAVAILABLE and operation.kind is OperationKind.SCALE):
                self._begin(operation)
        elif phase in SETTLED_PHASES:
            self._check_progress(operation)
        if self._operation is operation:
            self._report_phase(operation)

    def _begin(self, operation: Operation) -> None:
        operation.has_begun, operation.wanted_before = True, frozenset(self._capacity.wanted)
        there = {row.rank for row in self._core.ranks.in_states(*ALIVE_STATES)}
        operation.present_before = operation.wanted_before & (there | self._capacity.start_requested)
        operation.previous = len(self._capacity.wanted)
        if operation.kind is OperationKind.DRAIN:
            error = self._begin_drain(operation)
        elif (error := self._scale_error(operation)) is None and (taken := self._begin_scale(operation)):
            return self._finish(OperationState.BUSY, taken)
        if error:
            self._finish(OperationState.INVALID, error)
        else:
            self._check_progress(operation)

    @property
    def committed_wanted(self) -> frozenset[int]:
        """Who is to serve if nothing more comes of the operation under way."""
        operation = self._operation
        if operation is None or not operation.has_begun or operation.rollback is not None:
            return frozenset(self._capacity.wanted)
        return operation.wanted_before

    @property
    def committed_start_requests(self) -> frozenset[int]:
        """Who of them is to be started in any case: what an order has sent away comes back."""
        ordered, operation = frozenset(self._capacity.start_requested), self._operation
        if operation is not None:
            ordered |= {row.rank for row in self._core.ranks.in_states(RankState.RETIRED)} & operation.present_before
        return ordered & self.committed_wanted if ordered else ordered

    def restore_wanted(self, wanted: Iterable[int]) -> None:
        """As many as `wanted` are to serve: whoever is there goes before those that were meant to, and the rest goes.

        For a takeover, while nobody is in the group.
        """
        ranks, self._capacity.wanted = self._core.ranks, set(wanted)
        self._limit_wanted(len(self._capacity.wanted), ranks.in_states(RankState.STANDBY))
        self._retire_ranks({row.rank for row in ranks} - self._capacity.wanted)

    def _finish(self, state: OperationState, message: str) -> None:
        assert self._operation is not None
        operation, self._operation = self._operation, None
        self._core.deadlines.disarm(Deadline.OPERATION)
        if state is OperationState.DONE and operation.kind is OperationKind.SCALE:
            self._retire_ranks(self._capacity.left_out.keys() - self._capacity.wanted)
            self._core.emit(p.StoreTarget(operation.target))
        self._report_result(operation, state, message)

    def cancel(self, reason: str) -> None:
        if self._operation is not None:
            if self._operation.has_begun:
                self._capacity.wanted = set(self._operation.wanted_before)
            self._finish(OperationState.ROLLED_BACK, reason)
        if self._planned.is_moving_requests:  # their answers end sooner where they are
            for row in self._core.ranks.in_states(RankState.DRAINING):
                self._capacity.left_out.pop(row.rank, None)
            self._planned.cancel_departure()

    def on_timeout(self) -> None:
        core, operation = self._core, self._operation
        assert operation is not None
        if operation.has_begun and core.phase not in SETTLED_PHASES:
            # The group is changing, in bounded time: first see what comes of it.
            return core.deadlines.arm(Deadline.OPERATION, core.now + core.policy.join_delay_s)
        if operation.extend_on_progress and operation.has_begun and operation.rollback is None:
            self._capacity.start_missing_ranks()  # a rank whose pause has ended in this very tick comes too
            if any(map(self._is_progressing, operation.ranks)):
                operation.timeout_s *= 2
                return core.deadlines.arm(Deadline.OPERATION, operation.started + operation.timeout_s)
        why = f"not done within {operation.timeout_s:g} s, while {operation.phase}"
        if not operation.has_begun:
            return self._finish(OperationState.TIMED_OUT, f"{why}; nothing was changed")
        if operation.rollback is None:
            self._roll_back(OperationState.TIMED_OUT, why)

    def _is_progressing(self, rank: int) -> bool:
        """A large model takes minutes. A start that does not get on has a deadline of its own."""
        core, capacity = self._core, self._capacity
        if core.ranks.get_state(rank) is not RankState.STANDBY:
            return capacity.is_pending(rank)
        # Where too few are left, it joins only together with enough others.
        others_come = Deadline.JOIN in core.deadlines or any(map(capacity.is_pending, capacity.wanted))
        return core.phase is not Phase.UNAVAILABLE or others_come

    def _report_phase(self, operation: Operation) -> None:
        core, departure = self._core, self._planned.departure
        if operation.rollback is None and operation.has_begun:
            if departure is not None:
                operation.phase = departure.step_in(core.epoch).value
            elif core.phase is not Phase.SERVING:
                operation.phase = core.phase.value
            else:
                operation.phase = "starting ranks"
        if operation.phase != operation.reported_phase:
            operation.reported_phase = operation.phase
            core.record_event("operation_phase", operation=operation.id, phase=operation.phase)
            core.emit(p.OperationChanged(operation.report()))

    # What each kind of operation does.

    def _begin_drain(self, operation: Operation) -> str | None:
        core = self._core
        rows = [row for row in core.serving_ranks if row.rank in operation.ranks]
        if not rows:
            return f"rank {operation.ranks[0]} does not serve"
        if not core.can_hold_experts(len(core.ranks.members) - 1):
            return core.too_few_ranks_reason(1)
        self._start_departure(rows, "drained by an operator", RankState.EXCLUDED)
        for row in rows:
            self._capacity.left_out[row.rank] = "drained by an operator"
        return None

    def _begin_scale(self, operation: Operation) -> str | None:
        """Returns what stands against it now, if anything does."""
        capacity, gpus = self._capacity, self._capacity.gpus
        change = operation.target - len(capacity.wanted)
        leaving = set(operation.retire or ())
        # Beside those named, ranks that do not serve are the first that are not wanted any more.
        leaving |= set(
            pick_ranks_to_retire(self._core.ranks, frozenset(capacity.wanted - leaving), -change - len(leaving))
        )
        wanted = (capacity.wanted - leaving) | set(lowest_free_ids(frozenset(capacity.wanted), max(change, 0)))
        absent = {rank for rank in wanted if not capacity.is_alive(rank)}
        if excluded := absent & operation.excluded_since & capacity.left_out.keys():
            return f"it counts on rank {min(excluded)}, which was excluded while it waited"
        if gpus.is_known and (why := gpus.check_capacity(absent)) is not None:
            return why
        operation.ranks = tuple(sorted(absent | leaving))
        operation.released = {rank: why for rank, why in capacity.left_out.items() if rank in absent}
        capacity.wanted = wanted
        for rank in absent:
            capacity.request_start(rank)
        capacity.start_missing_ranks()
        # Who is left out goes when it is done. If it is undone, they are still left out, and keep their GPUs.
        self._retire_ranks(leaving - capacity.left_out.keys())
        return None

    def _scale_error(self, operation: Operation) -> str | None:
        policy, target = self._core.policy, operation.target
        if target > policy.max_ranks:
            return f"at most {policy.max_ranks} ranks can serve (--max-ranks), not {target}"
        if not self._core.can_hold_experts(target):
            return f"{target} ranks cannot hold {policy.experts} experts: the minimum is {policy.min_ranks}"
        return None if operation.retire is None else self._retire_error(operation.retire, target)

    def _retire_error(self, retire: tuple[int, ...], target: int) -> str | None:
        active = {row.rank for row in self._core.serving_ranks}
        if unknown := sorted(set(retire) - active):
            return f"retire_ranks: {unknown} do not serve; {sorted(active)} do"
        if len(set(retire)) != len(retire):
            return "retire_ranks: a rank is named twice"
        if target > len(active):
            return f"retire_ranks: {len(active)} ranks serve, so none is to leave for {target}"
        if len(retire) != len(active) - target:
            return f"retire_ranks: {len(active)} ranks serve, so {len(active) - target} must leave for {target}"
        return None

    def _retire_ranks(self, ranks: Iterable[int]) -> None:
        """These are not wanted any more: members depart in order, all others go at once."""
        core, leaving = self._core, set(ranks)
        for row in core.ranks:
            if row.rank not in leaving:
                continue
            self._capacity.clear_start_state(row.rank)
            if row.state not in SERVING_STATES and row.state is not RankState.RETIRED:
                self._capacity.retire(row)
                self._experts.expert_maps.pop(row.rank, None)
        if members := [row for row in core.serving_ranks if row.rank in leaving]:
            self._start_departure(members, "scaled down by an operator", RankState.RETIRED)

    def _start_departure(self, rows: list[RankRecord], cause: str, final_state: RankState) -> None:
        assert self._operation is not None
        forced = self._operation.rollback is not None
        deadline = self._core.now + self._core.policy.drain_timeout_s if forced else None
        departure = Departure(frozenset(row.identity for row in rows), cause, final_state, forced)
        self._planned.start_departure(rows, departure, deadline)

    def _check_progress(self, operation: Operation) -> None:
        """How far is it?"""
        core, capacity = self._core, self._capacity
        serving = {row.rank for row in core.serving_ranks}
        extra = serving - capacity.wanted
        if operation.rollback is not None:
            if not extra and self._planned.departure is None:
                self._finish(*operation.rollback)
            elif self._planned.departure is None:  # a loss meanwhile: they cannot be spared, somebody else can
                self._limit_wanted(operation.previous, self._core.serving_ranks)
            return
        if self._planned.departure is not None:
            return
        if operation.kind is OperationKind.DRAIN:
            if not serving & set(operation.ranks):
                return self._finish(OperationState.DONE, f"rank {operation.ranks[0]} has left until it is released")
            return self._roll_back(OperationState.ROLLED_BACK, core.too_few_ranks_reason(1))
        if extra:
            return self._roll_back(OperationState.ROLLED_BACK, core.too_few_ranks_reason(len(extra)))
        if serving >= capacity.wanted:
            return self._finish(OperationState.DONE, f"serving with {len(serving)} ranks")
        for rank in sorted(capacity.wanted.intersection(operation.ranks)):
            waits_in_vain = rank in capacity.waiting_for_gpu and not capacity.gpus.count_assignable({rank})
            if rank in capacity.left_out or waits_in_vain or capacity.restart_backoff.has_exhausted_attempts(rank):
                return self._roll_back(OperationState.ROLLED_BACK, f"rank {rank} {capacity.start_failure_reason(rank)}")

    def _roll_back(self, state: OperationState, reason: str) -> None:
        """Back to what was wanted before. Ranks that have joined meanwhile depart again."""
        operation, capacity = self._operation, self._capacity
        assert operation is not None
        operation.rollback = (state, f"{reason}; {operation.previous} ranks are wanted as before")
        operation.phase = "rolling back"
        if self._planned.departure is not None:
            self._planned.cancel_departure()
        stayed = {rank for rank in operation.ranks if capacity.is_alive(rank)}
        capacity.left_out = {rank: reason for rank, reason in capacity.left_out.items() if rank not in stayed}
        capacity.wanted |= operation.wanted_before
        self._limit_wanted(operation.previous, self._core.serving_ranks)
        if self._core.phase is Phase.SERVING:  # else any rank is better than none
            self._restore_left_out(operation.released)
        self._check_progress(operation)  # perhaps none has to leave

    def _restore_left_out(self, released: Mapping[int, str]) -> None:
        """Unless they have joined: their GPUs may be under repair."""
        capacity = self._capacity
        for rank, why in released.items():
            if rank in capacity.wanted and self._core.ranks.get_state(rank) not in SERVING_STATES:
                capacity.clear_start_state(rank)
                capacity.left_out[rank] = why
                if capacity.is_alive(rank):
                    self._coordinator.exclude_ranks({rank: why}, kill=True, dump_stacks=False)

    def _limit_wanted(self, count: int, present: Iterable[RankRecord]) -> None:
        """A rank that is there is worth more than one that was meant to be."""
        capacity = self._capacity
        capacity.wanted |= {row.rank for row in present}
        leaving = pick_ranks_to_retire(self._core.ranks, frozenset(capacity.wanted), len(capacity.wanted) - count)
        capacity.wanted -= set(leaving)
        self._retire_ranks(leaving)
