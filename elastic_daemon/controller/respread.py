"""Experts move while the group serves: spread anew after each change of it, balanced by their load, and copied to
host memory where copies are few.

Pure. At most one move is under way. A new epoch voids it: what ranks then say they hold is what counts.
"""

from __future__ import annotations

from collections import defaultdict
from dataclasses import dataclass
from enum import StrEnum

from elastic_daemon.controller import protocol as p
from elastic_daemon.controller.deadlines import Deadline
from elastic_daemon.controller.experts import ExpertTracker
from elastic_daemon.controller.gpu_pool import GpuPool
from elastic_daemon.controller.membership import RankRecord
from elastic_daemon.controller.state import STEPPING_PHASES, ControllerState
from elastic_daemon.placement import Placement, evacuate, respread, single_copies


def plan_respread(action: p.PlanSpread) -> p.SpreadPlanned:
    plan = respread(
        action.placement, action.placement.ranks, action.host_copies, action.tokens, action.hosts, action.excesses
    )
    return p.SpreadPlanned(action.number, plan.placement, len(plan.loads))


class MovePurpose(StrEnum):
    SAFETY = "safety"  # as many copies as slots allow
    EVACUATION = "evacuation"  # the ranks that stay come to hold every expert
    BALANCE = "balance"  # ranks come to have as much to do; every minute or so, and no event tells of it


@dataclass
class _Move:
    """`waiting`: members that have not reported yet."""

    serial: int
    purpose: MovePurpose
    waiting: set[p.Identity]
    started_at: float
    bytes: int = 0


COPY_REPORT_INTERVAL_S = 10.0
"""How often a rank's progress with copies is told of. It sends word of a few experts at a time, of thousands."""


@dataclass
class _CopyProgress:
    """Copies that a rank has made since the last event. `left`: of those that it was asked for."""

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
        self._pending_purpose: MovePurpose | None = None  # of the last plan, while it is being made
        self._needs_respread = False  # the group has changed since experts were spread
        self._copy_progress: dict[int, _CopyProgress] = {}
        self._missing_copies: set[tuple[int, int]] = set()  # (layer, expert): of the copies that were last asked for
        self._copy_retry_s = core.policy.host_copy_retry_s

    @property
    def is_moving(self) -> bool:
        return self._move is not None

    def cancel_move(self) -> None:
        """Whatever still works on the move finds out by its serial."""
        self._move = None

    def request_respread(self) -> None:
        """The group has changed, or copies were lost."""
        for rank in self._copy_progress:
            self._report_copy_progress(rank)
        self._copy_progress.clear()  # whatever is left will be asked for again
        self._copy_retry_s = self._core.policy.host_copy_retry_s
        self._needs_respread = self._core.policy.respread or self._core.policy.host_copies
        self._pending_purpose = None

    def on_respread(self, event: p.RankRespread, row: RankRecord) -> None:
        self._experts.update_expert_map(row, event.column)  # also when it is late
        core, move = self._core, self._move
        if move is None:
            return self.schedule_host_copies()  # what it has left single
        if event.serial != move.serial:
            return
        move.waiting.discard(row.identity)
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

    def on_expert_map_changed(self, event: p.ExpertMapChanged, row: RankRecord) -> None:
        """Ranks have balanced experts by themselves."""
        self._experts.update_expert_map(row, event.column)
        self.schedule_host_copies()

    def on_load_counted(self, event: p.LoadCounted, *, is_stable: bool) -> None:
        """Balancing gives way to all else: the load is counted again."""
        self._experts.expert_load = event.tokens
        busy = self._move is not None or self._pending_purpose is not None or self._needs_respread
        if is_stable and not busy and event.excesses is not None:
            self._request_plan(MovePurpose.BALANCE, event.excesses)

    def on_stored(self, event: p.RankStored) -> None:
        self._experts.host_copies.update(event.experts)
        self._missing_copies.difference_update(event.experts)
        if Deadline.HOST_COPY_RETRY in self._core.deadlines:
            self._schedule_copy_retry()  # not asked again while they get on
        stored = self._copy_progress.setdefault(event.rank, _CopyProgress(0, self._core.now))
        stored.remaining -= len(event.experts)
        stored.experts += len(event.experts)
        stored.bytes += event.bytes
        stored.seconds += event.seconds
        if stored.remaining <= 0 or self._core.now >= stored.since + COPY_REPORT_INTERVAL_S:
            self._report_copy_progress(event.rank)

    def on_copies_dropped(self, event: p.CopiesDropped) -> None:
        self._experts.host_copies.difference_update(event.experts)
        core = self._core
        core.record_event("host_copies_dropped", experts=len(event.experts), bytes=event.bytes)
        self._missing_copies.update(event.experts)
        if (
            core.phase in STEPPING_PHASES and Deadline.HOST_COPY_RETRY not in core.deadlines
        ):  # else they fall due with the next group
            self._schedule_copy_retry()

    def _schedule_copy_retry(self) -> None:
        if self._missing_copies:
            self._core.deadlines.arm(Deadline.HOST_COPY_RETRY, self._core.now + self._copy_retry_s)
        else:
            self._core.deadlines.disarm(Deadline.HOST_COPY_RETRY)

    def retry_host_copies(self) -> None:
        """Only a rank can tell whether there is room by now. The pause grows also if there is: memory that comes and
        goes would have the same copies written and deleted all the time."""
        self._copy_retry_s = min(2 * self._copy_retry_s, self._core.policy.max_host_copy_retry_s)
        self.store_single_copies()

    def _report_copy_progress(self, rank: int) -> None:
        stored = self._copy_progress[rank]
        if stored.experts:
            done = {"experts": stored.experts, "bytes": stored.bytes, "seconds": round(stored.seconds, 4)}
            self._core.record_event("experts_stored", rank=rank, **done)
        self._copy_progress[rank] = _CopyProgress(stored.remaining, self._core.now)

    def on_move_timeout(self) -> None:
        """Ranks that are late hold what they hold: nothing is wrong but the time."""
        move, self._move = self._move, None
        if move is not None and move.purpose is not MovePurpose.BALANCE:
            ranks = sorted(rank for rank, _ in move.waiting)
            self._core.record_event("spread_late", epoch=self._core.epoch, purpose=move.purpose, ranks=ranks)
            self.schedule_host_copies()

    def schedule_respread(self) -> None:
        """After a change of the group, once it serves."""
        core = self._core
        if self._needs_respread and Deadline.RESPREAD_START not in core.deadlines:
            core.deadlines.arm(Deadline.RESPREAD_START, core.now + core.policy.spread_delay_s)

    def restore_redundancy(self) -> None:
        """The group serves, and nothing else goes on."""
        if self._move is not None:
            return  # comes again when it is over
        self._needs_respread = False
        if not self._core.policy.respread:
            return self.store_single_copies()
        self._request_plan(MovePurpose.SAFETY)

    def _request_plan(self, purpose: MovePurpose, excesses: tuple[float, ...] | None = None) -> None:
        core, placement = self._core, self._experts.placement
        assert placement is not None
        members = [row.rank for row in core.ranks.members]
        self._plan_number += 1
        self._pending_purpose = purpose
        copied, hosts = frozenset(self._experts.host_copies), self._gpus.nodes_by_rank(members)
        core.emit(
            p.PlanSpread(
                self._plan_number, placement.restricted(members), copied, hosts, self._experts.expert_load, excesses
            )
        )

    def on_planned(self, plan: p.SpreadPlanned, *, is_stable: bool) -> None:
        """`is_stable`: the group serves, and nothing else goes on."""
        if self._pending_purpose is None or plan.number != self._plan_number:
            return  # the group has changed since
        purpose, self._pending_purpose = self._pending_purpose, None
        if not is_stable or self._move is not None:
            self._needs_respread |= purpose is MovePurpose.SAFETY
        elif plan.loads:
            self._start_move(plan.placement, purpose, plan.loads)
        elif purpose is MovePurpose.SAFETY:
            self.store_single_copies()

    def evacuate(self, ranks: list[int]) -> None:
        """Move what only these hold to the others. It goes before any other move."""
        assert self._experts.placement is not None
        self._move = None
        plan = evacuate(self._experts.placement, ranks)
        if plan.loads:
            self._start_move(plan.placement, MovePurpose.EVACUATION, len(plan.loads))

    def _start_move(self, placement: Placement, purpose: MovePurpose, loads: int) -> None:
        core, members = self._core, self._core.ranks.members
        self._serial += 1
        self._move = _Move(self._serial, purpose, {row.identity for row in members}, core.now)
        core.deadlines.arm(Deadline.RESPREAD, core.now + core.policy.spread_timeout_s)
        if not (balancing := purpose is MovePurpose.BALANCE):
            core.record_event("spreading_experts", epoch=core.epoch, purpose=purpose, loads=loads)
        for row in members:
            core.emit(p.Respread(row.rank, core.epoch, self._serial, placement, balancing))

    def schedule_host_copies(self) -> None:
        """More may move at once: each layer is told of by itself."""
        core = self._core
        if core.policy.host_copies and Deadline.HOST_COPY not in core.deadlines:
            core.deadlines.arm(Deadline.HOST_COPY, core.now + core.policy.spread_delay_s)

    def store_single_copies(self) -> None:
        """Experts that one more loss could take from all GPUs get a copy in host memory. Each is stored once."""
        placement = self._experts.placement
        if not self._core.policy.host_copies or placement is None:
            return
        wanted = defaultdict(list)
        for rank, layer, slot, expert in single_copies(placement):
            if (layer, expert) not in self._experts.host_copies:
                wanted[rank].append((layer, slot, expert))
        self._missing_copies = {(layer, expert) for experts in wanted.values() for layer, _, expert in experts}
        self._schedule_copy_retry()
        for rank, experts in wanted.items():
            if rank in self._copy_progress:
                self._report_copy_progress(rank)
            self._copy_progress[rank] = _CopyProgress(len(experts), self._core.now)
            self._core.emit(p.StoreExperts(rank, self._core.epoch, tuple(experts)))
