"""Expert moves while the group serves: respreads, evacuations, load balancing, and copies to host memory.

At most one move runs at a time. A new epoch cancels it, and the fence responses then show where the experts are.
"""

from collections import Counter, defaultdict
from dataclasses import dataclass
from enum import StrEnum

from elastic_daemon.controller import protocol as p
from elastic_daemon.controller.capacity.gpu_pool import GpuPool
from elastic_daemon.controller.deadlines import Deadline
from elastic_daemon.controller.experts.holdings import ExpertTracker
from elastic_daemon.controller.membership import RankRecord, RankState
from elastic_daemon.controller.placement import Placement, evacuate, initial, respread, single_copies
from elastic_daemon.controller.state import STEPPING_PHASES, ControllerState

COPY_REPORT_INTERVAL_S = 10.0
"""The interval between a rank's `experts_stored` events. Ranks report thousands of copies, a few at a time."""


def plan_respread(action: p.PlanSpread) -> p.SpreadPlanned:
    """Compute the response to `PlanSpread`. The supervisor calls this outside the control loop."""
    placement = action.placement
    plan = respread(placement, placement.ranks, action.host_copies, action.tokens, action.hosts, action.excesses)
    return p.SpreadPlanned(action.number, plan.placement, len(plan.loads))


def predict_joining_experts(placement: Placement, joining: set[int]) -> set[tuple[int, int]]:
    """Return the (layer, expert) pairs that these ranks load in a full start."""
    if not joining:
        return set()
    ranks = sorted({*placement.ranks, *joining})
    maps = initial(placement.experts, placement.layers, ranks, placement.slots_per_rank).expert_maps
    return {(layer, expert) for rank in joining for layer, row in enumerate(maps[rank].tolist()) for expert in row}


class MovePurpose(StrEnum):
    SAFETY = "safety"  # create as many replicas as the slots allow
    EVACUATION = "evacuation"  # give the remaining ranks every expert before a departure
    BALANCE = "balance"  # even out the load; this happens about once a minute, and records no event


@dataclass
class _Move:
    serial: int
    purpose: MovePurpose
    waiting: set[p.Identity]  # members that have not finished
    started_at: float
    bytes: int = 0


@dataclass
class _CopyProgress:
    """The host copies that a rank has made since its last `experts_stored` event."""

    remaining: int
    since: float
    experts: int = 0
    bytes: int = 0
    seconds: float = 0.0


class RespreadManager:
    def __init__(self, core: ControllerState, experts: ExpertTracker, gpus: GpuPool) -> None:
        self._core = core
        self._experts = experts
        self._gpus = gpus
        self._move: _Move | None = None
        self._serial = 0
        self._plan_number = 0
        self._pending_purpose: MovePurpose | None = None  # set while a plan is being computed
        self._needs_respread = False
        self._copy_progress: dict[int, _CopyProgress] = {}
        self._missing_copies: set[tuple[int, int]] = set()  # (layer, expert) pairs that are not stored yet
        self._copy_retry_s = core.policy.host_copy_retry_s

    @property
    def is_moving(self) -> bool:
        return self._move is not None

    @property
    def is_busy(self) -> bool:
        """True while a move is requested, being planned or running."""
        return self._move is not None or self._pending_purpose is not None or self._needs_respread

    def cancel_move(self) -> None:
        """Forget the running move. Late responses are recognized by their serial."""
        self._move = None

    def request_respread(self) -> None:
        """Request a respread, because the group has changed or host copies were lost."""
        for rank in self._copy_progress:
            self._report_copy_progress(rank)
        self._copy_progress.clear()  # the remaining copies will be requested again
        self._copy_retry_s = self._core.policy.host_copy_retry_s
        self._needs_respread = self._core.policy.respread or self._core.policy.host_copies
        self._pending_purpose = None

    def on_respread(self, event: p.RankRespread, record: RankRecord) -> None:
        self._experts.update_expert_map(record, event.expert_map)  # a late response is still accurate
        core, move = self._core, self._move
        if move is None:
            return self.schedule_host_copies()  # the move may have left single replicas
        if event.serial != move.serial:
            return
        move.waiting.discard(record.identity)
        move.bytes += event.bytes
        if not move.waiting:
            self._move = None
            core.deadlines.disarm(Deadline.RESPREAD)
            if move.purpose is MovePurpose.BALANCE:
                return self.schedule_host_copies()
            seconds = round(core.now - move.started_at, 4)
            core.record_event(
                "experts_spread", epoch=core.epoch, purpose=move.purpose, bytes=move.bytes, seconds=seconds
            )
            if move.purpose is MovePurpose.SAFETY:
                self.store_single_copies()

    def on_expert_map_changed(self, event: p.ExpertMapChanged, record: RankRecord) -> None:
        self._experts.update_expert_map(record, event.expert_map)
        self.schedule_host_copies()

    def on_load_counted(self, event: p.LoadCounted, *, is_stable: bool) -> None:
        """Plan a rebalance, unless anything else is running. It can wait for the next measurement."""
        self._experts.expert_load = event.tokens
        if is_stable and not self.is_busy and event.excesses is not None:
            self._request_plan(MovePurpose.BALANCE, event.excesses)

    def on_stored(self, event: p.RankStored) -> None:
        node = self._gpus.rank_node(event.rank)
        self._experts.set_copies(node, self._experts.copies_on(node).union(event.experts))
        self._missing_copies.difference_update(event.experts)
        if Deadline.HOST_COPY_RETRY in self._core.deadlines:
            self._schedule_copy_retry()  # postpone the retry while ranks make progress
        progress = self._copy_progress.setdefault(event.rank, _CopyProgress(0, self._core.now))
        progress.remaining -= len(event.experts)
        progress.experts += len(event.experts)
        progress.bytes += event.bytes
        progress.seconds += event.seconds
        if progress.remaining <= 0 or self._core.now >= progress.since + COPY_REPORT_INTERVAL_S:
            self._report_copy_progress(event.rank)

    def on_copies_dropped(self, event: p.CopiesDropped) -> None:
        self._experts.forget_copies(event.node, event.experts)
        if not event.low_memory:
            return self._replace_lost_copies()
        core = self._core
        core.record_event(
            "host_copies_dropped", experts=len(event.experts), bytes=event.bytes, host=event.node or "localhost"
        )
        self._missing_copies.update(event.experts)
        if core.phase in STEPPING_PHASES and Deadline.HOST_COPY_RETRY not in core.deadlines:
            self._schedule_copy_retry()  # in other phases, the next group's respread requests them

    def on_copies_listed(self, event: p.CopiesListed) -> None:
        previous = self._experts.copies_on(event.node)
        self._experts.set_copies(event.node, event.experts)
        if not previous.issubset(event.experts):
            self._replace_lost_copies()

    def _replace_lost_copies(self) -> None:
        if self._core.phase in STEPPING_PHASES:  # in other phases, the next group's respread requests them
            self.schedule_host_copies()

    def _schedule_copy_retry(self) -> None:
        if self._missing_copies:
            self._core.arm(Deadline.HOST_COPY_RETRY, self._copy_retry_s)
        else:
            self._core.deadlines.disarm(Deadline.HOST_COPY_RETRY)

    def retry_host_copies(self) -> None:
        """Request the missing copies again, since only a rank can determine whether memory is available.

        The delay grows even on success, or fluctuating memory would have the same copies rewritten constantly.
        """
        self._copy_retry_s = min(2 * self._copy_retry_s, self._core.policy.max_host_copy_retry_s)
        self.store_single_copies()

    def _report_copy_progress(self, rank: int) -> None:
        progress = self._copy_progress[rank]
        if progress.experts:
            totals = {"experts": progress.experts, "bytes": progress.bytes, "seconds": round(progress.seconds, 4)}
            self._core.record_event("experts_stored", rank=rank, **totals)
        self._copy_progress[rank] = _CopyProgress(progress.remaining, self._core.now)

    def on_move_timeout(self) -> None:
        """Stop waiting for the move. No rank is blamed, because its expert map stays consistent."""
        move, self._move = self._move, None
        if move is not None and move.purpose is not MovePurpose.BALANCE:
            ranks = sorted(rank for rank, _ in move.waiting)
            self._core.record_event("spread_late", epoch=self._core.epoch, purpose=move.purpose, ranks=ranks)
            self.schedule_host_copies()

    def schedule_respread(self) -> None:
        core = self._core
        if self._needs_respread and Deadline.RESPREAD_START not in core.deadlines:
            core.arm(Deadline.RESPREAD_START, core.policy.spread_delay_s)

    def restore_redundancy(self) -> None:
        """Start the requested respread. The group must be stable."""
        if self._move is not None:
            return  # `schedule_respread` arms the deadline again
        self._needs_respread = False
        if not self._core.policy.respread:
            return self.store_single_copies()
        self._request_plan(MovePurpose.SAFETY)

    def _request_plan(self, purpose: MovePurpose, excesses: tuple[float, ...] | None = None) -> None:
        core, placement = self._core, self._experts.placement
        assert placement is not None
        members = [record.rank for record in core.ranks.members]
        self._plan_number += 1
        self._pending_purpose = purpose
        placement, nodes = placement.restricted(members), self._gpus.nodes_by_rank(members)
        # A serving group holds every expert, so the plan needs no host copies.
        core.emit(p.PlanSpread(self._plan_number, placement, frozenset(), nodes, self._experts.expert_load, excesses))

    def on_planned(self, plan: p.SpreadPlanned, *, is_stable: bool) -> None:
        if self._pending_purpose is None or plan.number != self._plan_number:
            return  # the group has changed since the plan was requested
        purpose, self._pending_purpose = self._pending_purpose, None
        if not is_stable or self._move is not None:
            self._needs_respread |= purpose is MovePurpose.SAFETY
        elif plan.loads:
            self._start_move(plan.placement, purpose, plan.loads)
        elif purpose is MovePurpose.SAFETY:
            self.store_single_copies()

    def evacuate(self, ranks: list[int]) -> None:
        """Move the experts that only these ranks hold to the others. This replaces any running move."""
        assert self._experts.placement is not None
        self._move = None
        plan = evacuate(self._experts.placement, ranks)
        if plan.loads:
            self._start_move(plan.placement, MovePurpose.EVACUATION, len(plan.loads))

    def _start_move(self, placement: Placement, purpose: MovePurpose, loads: int) -> None:
        core, members = self._core, self._core.ranks.members
        self._serial += 1
        self._move = _Move(self._serial, purpose, {record.identity for record in members}, core.now)
        core.arm(Deadline.RESPREAD, core.policy.spread_timeout_s)
        if not (balancing := purpose is MovePurpose.BALANCE):
            core.record_event("spreading_experts", epoch=core.epoch, purpose=purpose, loads=loads)
        for record in members:
            core.emit(p.Respread(record.rank, core.epoch, self._serial, placement, balancing))

    def schedule_host_copies(self) -> None:
        """Request host copies after a delay, because ranks report their moves one layer at a time."""
        core = self._core
        if core.policy.host_copies and Deadline.HOST_COPY not in core.deadlines:
            core.arm(Deadline.HOST_COPY, core.policy.spread_delay_s)

    def store_single_copies(self) -> None:
        """Request a host copy of each expert that only one rank holds, unless that rank's node already has one.

        A rank with peers, but none on its node, copies nothing, because they could not read it. Experts that a
        starting rank will bring go last, since full redundancy does not wait for their copies.
        """
        placement, nodes = self._experts.placement, self._experts.nodes
        if not self._core.policy.host_copies or placement is None:
            return
        wanted, ranks_per_node = defaultdict(list), Counter(nodes.values())
        for rank, layer, slot, expert in single_copies(placement):
            is_useful = ranks_per_node[nodes[rank]] > 1 or len(nodes) == 1
            if is_useful and (layer, expert) not in self._experts.copies_on(nodes[rank]):
                wanted[rank].append((layer, slot, expert))
        self._missing_copies = {(layer, expert) for experts in wanted.values() for layer, _, expert in experts}
        self._schedule_copy_retry()
        joining = self._core.ranks.ids_in(RankState.STARTING, RankState.STANDBY) if wanted else set()
        arriving = predict_joining_experts(placement, joining)
        for rank, experts in wanted.items():
            experts.sort(key=lambda copy: (copy[0], copy[2]) in arriving)
            if rank in self._copy_progress:
                self._report_copy_progress(rank)
            self._copy_progress[rank] = _CopyProgress(len(experts), self._core.now)
            self._core.emit(p.StoreExperts(rank, self._core.epoch, tuple(experts)))
