"""Moves experts while the group serves: all ranks agree on a plan, then move a few layers after each step.

Layers move in collectives, so all ranks must start at the same step, although they receive the plan at different times.
Each rank reports its pending plan in the DP state sync, and learns there whether all have the same one. From then on,
every step, including a dummy step, is followed by a move. A layer's weights and table change together, so the local
expert maps are correct whenever a fence arrives.
"""

import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import NamedTuple, Protocol

import structlog
import torch
from torch.distributed import ProcessGroup, ReduceOp

from elastic_daemon.controller import protocol as p
from elastic_daemon.controller.placement import IntArray
from elastic_daemon.vllm_compat.devices import is_accelerator
from elastic_daemon.wire.rank_messages import FromRank, to_expert_map

log = structlog.get_logger(__name__)

NO_PLAN = 0  # plan serials start at 1

Stopwatch = Callable[[], float]  # waits for the device, and returns the elapsed seconds


def start_stopwatch(device: torch.device) -> Stopwatch:
    """Time the work enqueued from now on. With async scheduling, the host's clock would include the running step."""
    if not is_accelerator(device):
        started = time.monotonic()
        return lambda: time.monotonic() - started
    stream = torch.cuda.current_stream(device)
    start = stream.record_event(torch.cuda.Event(enable_timing=True))

    def stop() -> float:
        end = stream.record_event(torch.cuda.Event(enable_timing=True))
        end.synchronize()
        return float(start.elapsed_time(end)) / 1000

    return stop


@dataclass(frozen=True)
class DPSyncResult:
    """The state of the whole group after a step."""

    running: bool  # some rank needs another step
    paused: bool  # all ranks want to pause
    agreed_serial: int  # the plan that all ranks have, or NO_PLAN
    quiesced: bool = False  # all ranks are quiescing, so this step was the last
    flags: tuple[bool, ...] = ()  # for each flag, whether some rank has set it


def sync_dp_state(
    group: ProcessGroup,
    unfinished: bool,
    pausing: bool,
    serial: int,
    quiescing: bool = False,
    flags: tuple[bool, ...] = (),
) -> DPSyncResult:
    """Extend vLLM's `ParallelConfig.sync_dp_state` with the pending plan, quiescing and flags, still in one collective.

    A rank that has a pending plan or is quiescing keeps the group running, because peers read messages between steps.
    """
    values = (int(unfinished), int(pausing), serial, int(quiescing))
    extremes = [*values, *(-value for value in values)]  # one MAX reduction gives the maxima and the negated minima
    extremes += map(int, flags)
    if group.size() > 1:
        torch.distributed.all_reduce(tensor := torch.tensor(extremes, dtype=torch.int64), op=ReduceOp.MAX, group=group)
        extremes = tensor.tolist()
    any_unfinished, any_pausing, highest, any_quiescing, _, least_pausing, lowest, least_quiescing, *rest = extremes
    paused = least_pausing == -1
    undecided = any_pausing == 1 and not paused
    agreed = highest if highest == -lowest else NO_PLAN
    running = any_unfinished == 1 or undecided or highest > NO_PLAN or any_quiescing == 1
    return DPSyncResult(running, paused, agreed, least_quiescing == -1, tuple(map(bool, rest)))


class MoveResult(NamedTuple):
    num_layers: int
    num_bytes: int  # received by this rank


class ExpertMover(Protocol):
    """The part of `ElasticEplbState` that a `Respreader` uses."""

    rebalance_paused: bool

    def find_changed_layers(self, table: IntArray) -> tuple[int, ...]: ...
    def set_target_map(self, table: IntArray) -> None: ...
    def move_layers(self, layers: tuple[int, ...]) -> MoveResult: ...
    def reset_load_stats(self) -> None: ...


@dataclass(frozen=True)
class RespreadPlan:
    epoch: int
    serial: int
    table: IntArray  # [layers, ranks * slots]
    balancing: bool = False  # the plan only balances load


@dataclass
class _RespreadProgress:
    plan: RespreadPlan
    remaining_layers: tuple[int, ...]
    num_moved: int = 0
    bytes: int = 0
    seconds: float = 0.0
    longest_s: float = 0.0


class Respreader:
    """Carries out respread plans on one rank, and reports them to the supervisor with `send`."""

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
        return self._pending_plan.serial if self._pending_plan is not None else NO_PLAN

    @property
    def is_moving(self) -> bool:
        """Between two steps, this is the same on all ranks."""
        return self._progress is not None

    def submit(self, plan: RespreadPlan) -> None:
        """Queue `plan`, replacing one that has not started. Raises ValueError if its table does not fit the group."""
        self._mover.find_changed_layers(plan.table)
        self._pending_plan = plan

    def cancel(self) -> None:
        """Drop all plans at the end of an epoch. Layers that have moved stay."""
        if (progress := self._progress) is not None or self._pending_plan is not None:
            begun, remaining = (progress.plan.serial, len(progress.remaining_layers)) if progress else (NO_PLAN, 0)
            log.info("respread_canceled", started=begun, layers_left=remaining, waiting=self.pending_serial)
        self._pending_plan = self._progress = None
        self._mover.rebalance_paused = False

    def begin(self, serial: int) -> None:
        """Start the plan that all ranks have agreed on, unless another is still in progress."""
        if serial == NO_PLAN or self.is_moving:
            return
        plan, self._pending_plan = self._pending_plan, None
        assert plan is not None and plan.serial == serial
        self._progress = _RespreadProgress(plan, self._mover.find_changed_layers(plan.table))
        self._mover.rebalance_paused = True

    def advance(self) -> None:
        """Move the next layers, if any. All ranks call this after each step. Raises PeerLost."""
        if (progress := self._progress) is None:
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
        seconds = stop()
        progress.remaining_layers = progress.remaining_layers[moved.num_layers :]
        progress.num_moved += moved.num_layers
        progress.bytes += moved.num_bytes
        progress.seconds += seconds
        progress.longest_s = max(progress.longest_s, seconds)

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
        expert_map = to_expert_map(self._get_expert_map())
        self._send(p.RankRespread(*self._identity, plan.epoch, plan.serial, expert_map, seconds, progress.bytes))


def gb_per_s(size: int, seconds: float) -> float:
    return round(size / seconds / 1e9, 3) if seconds > 0 else 0.0
