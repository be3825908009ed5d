"""Operators' orders are carried out. Pure.

An *operation* is an order that takes time: it changes which ranks are wanted, waits for ranks to come or depart, and is
undone where that fails.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from elastic_daemon.controller import protocol as p
from elastic_daemon.controller.capacity import Capacity
from elastic_daemon.controller.core import Core
from elastic_daemon.controller.deadlines import Wait
from elastic_daemon.controller.experts import Experts
from elastic_daemon.controller.group import Group
from elastic_daemon.controller.membership import ALIVE, IN_GROUP, Rank, RankState
from elastic_daemon.controller.operation import Operation, lowest_free, victims
from elastic_daemon.controller.phases import Phase
from elastic_daemon.controller.planned import Departure, PlannedChanges
from elastic_daemon.controller.protocol import OperationKind, OperationState
from elastic_daemon.controller.stopping import Stopping

QUIET = (Phase.SERVING, Phase.UNAVAILABLE)
"""Phases in which it can be said how far an operation is."""


class Orders:
    def __init__(
        self,
        core: Core,
        stopping: Stopping,
        experts: Experts,
        capacity: Capacity,
        group: Group,
        planned: PlannedChanges,
    ) -> None:
        self._core = core
        self._stopping = stopping
        self._experts = experts
        self._capacity = capacity
        self._group = group
        self._planned = planned
        self._operation: Operation | None = None  # the one under way

    # Orders come.

    def on_scale_order(self, order: p.ScaleOrder) -> None:
        operation = self._operation_of(order.operation, OperationKind.SCALE, order.timeout_s)
        operation.target, operation.retire, operation.patient = order.target, order.retire, order.patient
        if not self._refuse_at_end(operation):
            self._take(operation)

    def on_rank_order(self, order: p.RankOrder) -> None:
        operation = self._operation_of(order.operation, OperationKind(order.deed.value), order.timeout_s)
        operation.ranks = (order.rank,)
        if self._refuse_at_end(operation):
            return
        match order.deed:
            case p.RankDeed.DRAIN:
                self._take(operation)
            case p.RankDeed.EXCLUDE:
                self._exclude(operation, order.rank)
            case p.RankDeed.RELEASE:
                self._release(operation, order.rank)

    def _refuse_at_end(self, operation: Operation) -> bool:
        if self._stopping.asked:
            self._answer(operation, OperationState.INVALID, "the daemon is stopping")
        return self._stopping.asked

    def _refuse_for(self, operation: Operation, other: Operation) -> None:
        busy = f"operation {other.id} is running: {other.phase}"
        self._core.emit(p.OperationChanged(operation.report(OperationState.BUSY, busy, self._core.now, other.id)))

    def _operation_of(self, id_: str, kind: OperationKind, timeout_s: float) -> Operation:
        target = len(self._capacity.wanted)
        return Operation(id_, kind, target, target, self._core.now, timeout_s)

    def _answer(self, operation: Operation, state: OperationState, message: str) -> None:
        core = self._core
        core.record("operation_ended", operation=operation.id, kind=operation.kind, state=state, message=message)
        core.emit(p.OperationChanged(operation.report(state, message, core.now)))

    def _exclude(self, operation: Operation, rank: int) -> None:
        core, capacity = self._core, self._capacity
        alive = capacity.is_alive(rank)
        # One that keeps failing is not there between its attempts, each of which may stop the group.
        spared = core.holds_all(sum(map(capacity.is_alive, capacity.wanted)))
        returns = rank in capacity.wanted and rank not in capacity.left_out and spared
        if not alive and not returns:
            return self._answer(operation, OperationState.INVALID, f"rank {rank} is not there")
        if core.ranks.state_of(rank) in IN_GROUP and not core.holds_all(len(core.ranks.members) - 1):
            return self._answer(operation, OperationState.INVALID, core.too_few(1))
        capacity.left_out[rank] = "excluded by an operator"
        if self._operation is not None:
            self._operation.excluded_since |= {rank}
        self._answer(operation, OperationState.DONE, f"rank {rank} is excluded until it is released")
        if alive:
            self._group.lose({rank: "excluded by an operator"}, kill=True)
        else:
            capacity.call_off(rank)

    def _release(self, operation: Operation, rank: int) -> None:
        capacity, other = self._capacity, self._operation
        if other is not None and other.kind is OperationKind.DRAIN and rank in other.ranks:
            return self._refuse_for(operation, other)  # it would leave all the same
        if rank not in capacity.wanted:
            why = f"rank {rank} is not one of the {len(capacity.wanted)} to serve: scale up to have it back"
            return self._answer(operation, OperationState.INVALID, why)
        if other is not None:
            other.released.pop(rank, None)  # whatever comes of that one
        if capacity.is_alive(rank):
            if capacity.gpus.missing(rank) and capacity.gpus.has_all_for(rank, self._core.now):
                self._answer(operation, OperationState.DONE, f"rank {rank} is started again, on all its GPUs")
                return self._group.lose({rank: "there are GPUs again for all its processes"}, kill=True)
            return self._answer(operation, OperationState.DONE, f"rank {rank} was not left out")
        capacity.invite(rank)
        capacity.fill()
        waits = rank in capacity.no_gpu
        told = f"rank {rank} waits for a usable GPU" if waits else f"rank {rank} is started again"
        self._answer(operation, OperationState.DONE, told)

    # Operations begin, go on and end.

    def _take(self, operation: Operation) -> None:
        """Begin it, now or when the recovery under way is over."""
        core = self._core
        if self._operation is not None:
            return self._refuse_for(operation, self._operation)
        self._operation = operation
        core.deadlines.arm(Wait.OPERATION, core.now + operation.timeout_s)
        core.record("operation_started", operation=operation.id, kind=operation.kind, target=operation.target)
        self.advance()

    def advance(self) -> None:
        operation, phase = self._operation, self._core.phase
        if operation is None:
            return
        if not operation.begun:
            quiet = phase is Phase.SERVING and self._planned.departure is None
            if quiet or (phase is Phase.UNAVAILABLE and operation.kind is OperationKind.SCALE):
                self._begin(operation)
        elif phase in QUIET:
            self._review(operation)
        if self._operation is operation:
            self._show(operation)

    def _begin(self, operation: Operation) -> None:
        operation.begun, operation.wanted_before = True, frozenset(self._capacity.wanted)
        there = {row.rank for row in self._core.ranks.where(*ALIVE)}
        operation.there_before = operation.wanted_before & (there | self._capacity.ordered)
        operation.previous = len(self._capacity.wanted)
        if operation.kind is OperationKind.DRAIN:
            error = self._begin_drain(operation)
        elif (error := self._scale_error(operation)) is None and (taken := self._begin_scale(operation)):
            return self._end(OperationState.BUSY, taken)
        if error:
            self._end(OperationState.INVALID, error)
        else:
            self._review(operation)

    @property
    def wanted_without(self) -> frozenset[int]:
        """Who is to serve if nothing more comes of the operation under way."""
        operation = self._operation
        if operation is None or not operation.begun or operation.undoing is not None:
            return frozenset(self._capacity.wanted)
        return operation.wanted_before

    @property
    def ordered_without(self) -> frozenset[int]:
        """Who of them is to be started in any case: what an order has sent away comes back."""
        ordered, operation = frozenset(self._capacity.ordered), self._operation
        if operation is not None:
            ordered |= {row.rank for row in self._core.ranks.where(RankState.RETIRED)} & operation.there_before
        return ordered & self.wanted_without if ordered else ordered

    def trim(self, wanted: Iterable[int]) -> None:
        """As many as `wanted` are to serve: whoever is there goes before those that were meant to, and the rest goes.

        For a takeover, while nobody is in the group.
        """
        ranks, self._capacity.wanted = self._core.ranks, set(wanted)
        self._want_no_more_than(len(self._capacity.wanted), ranks.where(RankState.STANDBY))
        self._send_away({row.rank for row in ranks} - self._capacity.wanted)

    def _end(self, state: OperationState, message: str) -> None:
        assert self._operation is not None
        operation, self._operation = self._operation, None
        self._core.deadlines.disarm(Wait.OPERATION)
        if state is OperationState.DONE and operation.kind is OperationKind.SCALE:
            self._send_away(self._capacity.left_out.keys() - self._capacity.wanted)
            self._core.emit(p.StoreTarget(operation.target))
        self._answer(operation, state, message)

    def stop(self, why: str) -> None:
        if self._operation is not None:
            if self._operation.begun:
                self._capacity.wanted = set(self._operation.wanted_before)
            self._end(OperationState.ROLLED_BACK, why)
        if self._planned.waits_for_room:  # their answers end sooner where they are
            for row in self._core.ranks.where(RankState.DRAINING):
                self._capacity.left_out.pop(row.rank, None)
            self._planned.stay()

    def on_overdue(self) -> None:
        core, operation = self._core, self._operation
        assert operation is not None
        if operation.begun and core.phase not in QUIET:
            # The group is changing, in bounded time: first see what comes of it.
            return core.deadlines.arm(Wait.OPERATION, core.now + core.policy.join_delay_s)
        if operation.patient and operation.begun and operation.undoing is None:
            self._capacity.fill()  # a rank whose pause has ended in this very tick comes too
            if any(map(self._comes, operation.ranks)):
                operation.timeout_s *= 2
                return core.deadlines.arm(Wait.OPERATION, operation.started + operation.timeout_s)
        why = f"not done within {operation.timeout_s:g} s, while {operation.phase}"
        if not operation.begun:
            return self._end(OperationState.TIMED_OUT, f"{why}; nothing was changed")
        if operation.undoing is None:
            self._undo(OperationState.TIMED_OUT, why)

    def _comes(self, rank: int) -> bool:
        """A large model takes minutes. A start that does not get on has a deadline of its own."""
        core, capacity = self._core, self._capacity
        if core.ranks.state_of(rank) is not RankState.STANDBY:
            return capacity.is_awaited(rank)
        # Where too few are left, it joins only together with enough others.
        others_come = Wait.JOIN in core.deadlines or any(map(capacity.is_awaited, capacity.wanted))
        return core.phase is not Phase.UNAVAILABLE or others_come

    def _show(self, operation: Operation) -> None:
        core, departure = self._core, self._planned.departure
        if operation.undoing is None and operation.begun:
            if departure is not None:
                operation.phase = departure.step_in(core.epoch).value
            elif core.phase is not Phase.SERVING:
                operation.phase = core.phase.value
            else:
                operation.phase = "starting ranks"
        if operation.phase != operation.reported:
            operation.reported = operation.phase
            core.record("operation_phase", operation=operation.id, phase=operation.phase)
            core.emit(p.OperationChanged(operation.report()))

    # What each kind of operation does.

    def _begin_drain(self, operation: Operation) -> str | None:
        core = self._core
        rows = [row for row in core.group if row.rank in operation.ranks]
        if not rows:
            return f"rank {operation.ranks[0]} does not serve"
        if not core.holds_all(len(core.ranks.members) - 1):
            return core.too_few(1)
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
        leaving |= set(victims(self._core.ranks, frozenset(capacity.wanted - leaving), -change - len(leaving)))
        wanted = (capacity.wanted - leaving) | set(lowest_free(frozenset(capacity.wanted), max(change, 0)))
        absent = {rank for rank in wanted if not capacity.is_alive(rank)}
        if excluded := absent & operation.excluded_since & capacity.left_out.keys():
            return f"it counts on rank {min(excluded)}, which was excluded while it waited"
        if gpus.is_known and (why := gpus.too_few_for(absent)) is not None:
            return why
        operation.ranks = tuple(sorted(absent | leaving))
        operation.released = {rank: why for rank, why in capacity.left_out.items() if rank in absent}
        capacity.wanted = wanted
        for rank in absent:
            capacity.invite(rank)
        capacity.fill()
        # Who is left out goes when it is done. If it is undone, they are still left out, and keep their GPUs.
        self._send_away(leaving - capacity.left_out.keys())
        return None

    def _scale_error(self, operation: Operation) -> str | None:
        policy, target = self._core.policy, operation.target
        if target > policy.max_ranks:
            return f"at most {policy.max_ranks} ranks can serve (--max-ranks), not {target}"
        if not self._core.holds_all(target):
            return f"{target} ranks cannot hold {policy.experts} experts: the minimum is {policy.min_ranks}"
        return None if operation.retire is None else self._retire_error(operation.retire, target)

    def _retire_error(self, retire: tuple[int, ...], target: int) -> str | None:
        active = {row.rank for row in self._core.group}
        if unknown := sorted(set(retire) - active):
            return f"retire_ranks: {unknown} do not serve; {sorted(active)} do"
        if len(set(retire)) != len(retire):
            return "retire_ranks: a rank is named twice"
        if target > len(active):
            return f"retire_ranks: {len(active)} ranks serve, so none is to leave for {target}"
        if len(retire) != len(active) - target:
            return f"retire_ranks: {len(active)} ranks serve, so {len(active) - target} must leave for {target}"
        return None

    def _send_away(self, ranks: Iterable[int]) -> None:
        """These are not wanted any more: members depart in order, all others go at once."""
        core, leaving = self._core, set(ranks)
        for row in core.ranks:
            if row.rank not in leaving:
                continue
            self._capacity.disinvite(row.rank)
            if row.state not in IN_GROUP and row.state is not RankState.RETIRED:
                self._capacity.retire(row)
                self._experts.columns.pop(row.rank, None)
        if members := [row for row in core.group if row.rank in leaving]:
            self._start_departure(members, "scaled down by an operator", RankState.RETIRED)

    def _start_departure(self, rows: list[Rank], cause: str, after: RankState) -> None:
        assert self._operation is not None
        forced = self._operation.undoing is not None
        deadline = self._core.now + self._core.policy.drain_timeout_s if forced else None
        departure = Departure(frozenset(row.identity for row in rows), cause, after, forced)
        self._planned.depart(rows, departure, deadline)

    def _review(self, operation: Operation) -> None:
        """How far is it?"""
        core, capacity = self._core, self._capacity
        serving = {row.rank for row in core.group}
        extra = serving - capacity.wanted
        if operation.undoing is not None:
            if not extra and self._planned.departure is None:
                self._end(*operation.undoing)
            elif self._planned.departure is None:  # a loss meanwhile: they cannot be spared, somebody else can
                self._want_no_more_than(operation.previous, self._core.group)
            return
        if self._planned.departure is not None:
            return
        if operation.kind is OperationKind.DRAIN:
            if not serving & set(operation.ranks):
                return self._end(OperationState.DONE, f"rank {operation.ranks[0]} has left until it is released")
            return self._undo(OperationState.ROLLED_BACK, core.too_few(1))
        if extra:
            return self._undo(OperationState.ROLLED_BACK, core.too_few(len(extra)))
        if serving >= capacity.wanted:
            return self._end(OperationState.DONE, f"serving with {len(serving)} ranks")
        for rank in sorted(capacity.wanted.intersection(operation.ranks)):
            waits_in_vain = rank in capacity.no_gpu and not capacity.gpus.room_for({rank})
            if rank in capacity.left_out or waits_in_vain or capacity.comebacks.keeps_failing(rank):
                return self._undo(OperationState.ROLLED_BACK, f"rank {rank} {capacity.trouble(rank)}")

    def _undo(self, state: OperationState, why: str) -> None:
        """Back to what was wanted before. Ranks that have joined meanwhile depart again."""
        operation, capacity = self._operation, self._capacity
        assert operation is not None
        operation.undoing = (state, f"{why}; {operation.previous} ranks are wanted as before")
        operation.phase = "rolling back"
        if self._planned.departure is not None:
            self._planned.stay()
        stayed = {rank for rank in operation.ranks if capacity.is_alive(rank)}
        capacity.left_out = {rank: why for rank, why in capacity.left_out.items() if rank not in stayed}
        capacity.wanted |= operation.wanted_before
        self._want_no_more_than(operation.previous, self._core.group)
        if self._core.phase is Phase.SERVING:  # else any rank is better than none
            self._leave_out_again(operation.released)
        self._review(operation)  # perhaps none has to leave

    def _leave_out_again(self, released: Mapping[int, str]) -> None:
        """Unless they have joined: their GPUs may be under repair."""
        capacity = self._capacity
        for rank, why in released.items():
            if rank in capacity.wanted and self._core.ranks.state_of(rank) not in IN_GROUP:
                capacity.disinvite(rank)
                capacity.left_out[rank] = why
                if capacity.is_alive(rank):
                    self._group.lose({rank: why}, kill=True, doubtful=False)

    def _want_no_more_than(self, count: int, there: Iterable[Rank]) -> None:
        """A rank that is there is worth more than one that was meant to be."""
        capacity = self._capacity
        capacity.wanted |= {row.rank for row in there}
        leaving = victims(self._core.ranks, frozenset(capacity.wanted), len(capacity.wanted) - count)
        capacity.wanted -= set(leaving)
        self._send_away(leaving)
