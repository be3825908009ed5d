"""Experts move while the group serves: all ranks agree on a plan, then move some after each step, in lockstep.

A plan reaches the ranks at different moments, and a layer moves in a collective: all have to begin at the same step. So
each says in the sync of vLLM's data-parallel engines which plan it holds, and learns in the same collective whether
all hold the same. From then on each step of the group, also one without requests, is followed by a layer and those that
can go beside it. Weights and table of a layer change together: a fence may come after any step, and what ranks say they
hold is true.

How long work between two steps holds up the next one.

With asynchronous scheduling a GPU is still busy with a step when its host goes on. The host's clock would count the
rest of that step, which may last longer than the work.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import NamedTuple, Protocol

import structlog
import torch
from torch.distributed import ProcessGroup, ReduceOp

from elastic_daemon.controller import protocol as p
from elastic_daemon.placement import IntArray
from elastic_daemon.wire.rank_messages import FromRank, to_expert_map

Stopwatch = Callable[[], float]
"""Waits for what the device has been given since it was started, and returns the seconds."""


def start_stopwatch(device: torch.device) -> Stopwatch:
    """It runs from when `device` is through with what it has been given so far."""
    if device.type != "cuda":
        started = time.monotonic()
        return lambda: time.monotonic() - started
    stream = torch.cuda.current_stream(device)
    start = stream.record_event(torch.cuda.Event(enable_timing=True))

    def stop() -> float:
        end = stream.record_event(torch.cuda.Event(enable_timing=True))
        end.synchronize()
        return float(start.elapsed_time(end)) / 1000

    return stop


log = structlog.get_logger(__name__)

NO_PLAN = 0
"""Serials of plans start at 1."""


@dataclass(frozen=True)
class DPSyncResult:
    """What the ranks of a group have told each other after a step.

    `running`: some rank has reason to go on. `paused`: all want to pause. `agreed`: the plan that all hold, or NO_PLAN.
    `quiet`: all were told to quiesce, and know it of each other: this step was the last one.
    """

    running: bool
    paused: bool
    agreed_serial: int
    quiesced: bool = False


def sync_dp_state(
    group: ProcessGroup, unfinished: bool, pausing: bool, serial: int, quiescing: bool = False
) -> DPSyncResult:
    """vLLM's `ParallelConfig.sync_dp_state` with two questions more, in as many collectives: one.

    `serial`: of the plan that this rank holds and has not begun, or NO_PLAN. Who holds one that others have not read
    yet keeps all running: they read it between two steps. So does who was told to quiesce.
    """
    said = (int(unfinished), int(pausing), serial, int(quiescing))
    extremes = [*said, *(-value for value in said)]
    if group.size() > 1:
        torch.distributed.all_reduce(of_all := torch.tensor(extremes, dtype=torch.int64), op=ReduceOp.MAX, group=group)
        extremes = of_all.tolist()
    any_unfinished, any_pausing, highest, any_quiescing, _, least_pausing, lowest, least_quiescing = extremes
    paused = least_pausing == -1
    undecided = any_pausing == 1 and not paused
    agreed = highest if highest == -lowest else NO_PLAN
    running = any_unfinished == 1 or undecided or highest > NO_PLAN or any_quiescing == 1
    return DPSyncResult(running, paused, agreed, least_quiescing == -1)


class MoveResult(NamedTuple):
    """So many layers, of which this rank has received so many bytes."""

    num_layers: int
    num_bytes: int


class ExpertMover(Protocol):
    """What is asked of `ElasticEplbState`."""

    rebalance_paused: bool

    def find_changed_layers(self, table: IntArray) -> tuple[int, ...]: ...
    def set_target_map(self, table: IntArray) -> None: ...
    def move_layers(self, layers: tuple[int, ...]) -> MoveResult: ...
    def reset_load_stats(self) -> None: ...


@dataclass(frozen=True)
class RespreadPlan:
    """`balancing`: it is for the load alone."""

    epoch: int
    serial: int
    table: IntArray
    """[layers, N * S]"""
    balancing: bool = False


@dataclass
class _RespreadProgress:
    plan: RespreadPlan
    remaining_layers: tuple[int, ...]
    num_moved: int = 0
    bytes: int = 0
    seconds: float = 0.0
    longest_s: float = 0.0


class Respreader:
    """One rank's part. `send`: to the supervisor; `column`: what this rank holds, [layers, S]."""

    def __init__(
        self,
        identity: p.Identity,
        mover: ExpertMover,
        send: Callable[[FromRank], None],
        get_expert_map: Callable[[], IntArray],
        start_stopwatch: Callable[[], Stopwatch],
    ) -> None:
        self._identity = identity
        self._mover = mover
        self._send = send
        self._get_expert_map = get_expert_map
        self._start_stopwatch = start_stopwatch
        self._pending_plan: RespreadPlan | None = None
        self._progress: _RespreadProgress | None = None

    @property
    def pending_serial(self) -> int:
        """Of the plan that waits for the others to hold it."""
        return self._pending_plan.serial if self._pending_plan is not None else NO_PLAN

    @property
    def is_moving(self) -> bool:
        """The same on all ranks between two steps."""
        return self._progress is not None

    def submit(self, plan: RespreadPlan) -> None:
        """Begin `plan` as soon as all ranks hold it. It replaces one that has not begun, and follows one that has.

        Raises ValueError when its table is not one of this group.
        """
        self._mover.find_changed_layers(plan.table)
        self._pending_plan = plan

    def cancel(self) -> None:
        """The group has ended. What has been moved stays where it is."""
        if self._pending_plan is not None or self._progress is not None:
            moving = self._progress
            begun, left = (moving.plan.serial, len(moving.remaining_layers)) if moving is not None else (NO_PLAN, 0)
            log.info("respread_void", begun=begun, layers_left=left, waiting=self.pending_serial)
        self._pending_plan = self._progress = None
        self._mover.rebalance_paused = False

    def begin(self, serial: int) -> None:
        """All ranks hold plan `serial`. Nothing yet while they are on another, nor for NO_PLAN."""
        if serial == NO_PLAN or self.is_moving:
            return
        plan, self._pending_plan = self._pending_plan, None
        assert plan is not None and plan.serial == serial
        self._progress = _RespreadProgress(plan, self._mover.find_changed_layers(plan.table))
        self._mover.rebalance_paused = True

    def advance(self) -> None:
        """Called on all ranks after each step: moves the next layers, or does nothing. Raises PeerLost."""
        progress = self._progress
        if progress is None:
            return
        if progress.remaining_layers:
            self._move(progress)
        if not progress.remaining_layers:
            self._progress = None
            self._mover.rebalance_paused = False
            if progress.num_moved:
                self._mover.reset_load_stats()
            self._report(progress)

    def _move(self, progress: _RespreadProgress) -> None:
        stop = self._start_stopwatch()
        if not progress.num_moved:
            self._mover.set_target_map(progress.plan.table)
        moved = self._mover.move_layers(progress.remaining_layers)
        taken = stop()
        progress.remaining_layers = progress.remaining_layers[moved.num_layers :]
        progress.num_moved += moved.num_layers
        progress.bytes += moved.num_bytes
        progress.seconds += taken
        progress.longest_s = max(progress.longest_s, taken)

    def _report(self, progress: _RespreadProgress) -> None:
        plan, seconds = progress.plan, progress.seconds
        log.info(
            "experts_rearranged" if plan.balancing else "experts_respread",
            serial=plan.serial,
            layers=progress.num_moved,
            bytes=progress.bytes,
            seconds=round(seconds, 4),
            longest_s=round(progress.longest_s, 4),
            gb_per_s=gb_per_s(progress.bytes, seconds),
        )
        column = to_expert_map(self._get_expert_map())
        self._send(p.RankRespread(*self._identity, plan.epoch, plan.serial, column, seconds, progress.bytes))


def gb_per_s(size: int, seconds: float) -> float:
    """For the log."""
    return round(size / seconds / 1e9, 3) if seconds > 0 else 0.0
