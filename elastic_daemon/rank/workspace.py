"""The scratch memory of expert kernels, in a group with more ranks than a rank has started with.

A kernel gets the tokens of all ranks. vLLM sizes its memory by the largest step of the warm-up, and forbids it to grow
once there are CUDA graphs: the first larger step would end all ranks that were there before.

Other memory is taken in each step and given back: for the gathered tokens, and all that FlashInfer's TRTLLM kernels
need. That cannot be set aside, so a group is refused if it would not be there.
"""

from __future__ import annotations

import contextlib
import math
from collections.abc import Callable, Iterable
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

import structlog
import torch
from vllm.model_executor.layers.fused_moe.moe_permute_unpermute import MoEPermuteScratch
from vllm.model_executor.layers.fused_moe.routed_experts import RoutedExperts
from vllm.v1.worker.workspace import WorkspaceManager

from elastic_daemon import patches
from elastic_daemon.errors import PeerLost
from elastic_daemon.rank.device_errors import one_line, speaks_against_device

log = structlog.get_logger(__name__)

ROUNDING_BYTES = 1 << 20
"""For kernels that round their rows up."""


@dataclass
class StepPeak:
    """Bytes that a step holds for a moment. `within` an expert layer, from dispatch to combine: these grow with the
    group. `around` it, for the rank's own tokens: these do not."""

    device: torch.device
    within: int = 0
    around: int = 0

    @classmethod
    def of(cls, step: Callable[[], object], layers: Iterable[RoutedExperts], device: torch.device) -> StepPeak:
        """Resets torch's peak, so vLLM must have sized its cache by now. `step` has run before, and is no graph."""
        peak, at_rest = cls(device), torch.cuda.memory_allocated(device)

        def measured(forward: Callable[..., Any], *arguments: Any, **options: Any) -> Any:
            before = torch.cuda.memory_allocated(device)
            torch.cuda.reset_peak_memory_stats(device)
            output = forward(*arguments, **options)
            peak.within = max(peak.within, torch.cuda.max_memory_allocated(device) - before)
            peak.around = max(peak.around, before - at_rest)
            return output

        with contextlib.ExitStack() as stack:
            for layer in layers:
                forward = partial(measured, layer.forward_modular)
                stack.enter_context(patches.applied("cuda.measure_moe_memory", layer, forward_modular=forward))
            step()
        return peak

    def left(self, factor: float) -> float:
        """Bytes that would be left in a group so many times as large."""
        free, _ = torch.cuda.mem_get_info(self.device)
        return free + _cached_bytes(self.device) - self.around - self.within * factor


def _cached_bytes(device: torch.device) -> int:
    """What torch keeps for later steps. What is free in the pool of CUDA graphs is of no use to these."""
    if torch.cuda.get_allocator_backend() == "cudaMallocAsync":  # it refuses snapshots, and does not count graphs
        return torch.cuda.memory_reserved(device) - torch.cuda.memory_allocated(device)
    own = (part for part in torch.cuda.memory_snapshot() if not any(part["segment_pool_id"]))
    return sum(part["total_size"] - part["allocated_size"] for part in own)


def _no_memory(members: int) -> PeerLost:
    return PeerLost(
        f"this GPU has no memory left for the tokens of {members} ranks: start the daemon with as many, or "
        "with a lower --gpu-memory-utilization or --max-num-batched-tokens"
    )


class Workspace:
    """Of a process that has warmed up for a group of `members`. `peak`: of its largest step there."""

    def __init__(self, manager: WorkspaceManager, members: int, peak: StepPeak | None = None) -> None:
        self._manager = manager
        self._peak = peak
        self._first_bytes = sum(len(one) for one in manager._current_workspaces if one is not None)
        self._warmed_up_for = self._room_for = members
        # Graphs that outlive their group may use these. Without graphs vLLM replaces them when they are too small.
        self._first = list(manager._current_workspaces) if manager.is_locked() else []
        # Kernels that sort tokens by expert keep the indices apart, and the same holds for these.
        self._first_indices = [
            (kept, key, one)
            for kept in manager._persistent_resources
            for key, one in kept.items()
            if isinstance(one, MoEPermuteScratch)
        ]

    def make_room(self, members: int) -> None:
        """Between two epochs. Raises PeerLost, so that this group is not built, and the one before goes on."""
        if members <= self._room_for:
            return
        factor = members / self._warmed_up_for
        if self._lacks_memory(factor):
            raise _no_memory(members)
        if self._first:
            self._grow(members, factor)
        self._room_for = members

    def _lacks_memory(self, factor: float) -> bool:
        """By an estimate, which all ranks make at once: none ends for want of it."""
        try:
            return self._peak is not None and self._peak.left(factor) < self._growth(factor)
        except Exception as error:
            if speaks_against_device(error):
                raise
            log.warning("memory_not_estimated", error=one_line(error))
            return False

    def _growth(self, factor: float) -> float:
        """Bytes that the scratch memory will take beyond those that it has now."""
        now = [one for one in self._manager._current_workspaces if one is not None]
        return self._first_bytes * factor - sum(len(one) for one in now if all(one is not kept for kept in self._first))

    def _grow(self, members: int, factor: float) -> None:
        try:
            grown = [
                None if first is None else first.new_empty(math.ceil(len(first) * factor) + ROUNDING_BYTES)
                for first in self._first
            ]
            indices = [(kept, key, self._larger(first, factor)) for kept, key, first in self._first_indices]
        except torch.OutOfMemoryError as error:
            raise _no_memory(members) from error
        self._manager._current_workspaces[:] = grown
        for kept, key, larger in indices:
            kept[key] = larger
        log.info("workspace_grown", members=members, mib=sum(len(one) for one in grown if one is not None) >> 20)

    def _larger(self, first: MoEPermuteScratch, factor: float) -> MoEPermuteScratch:
        larger = replace(first)  # for the same experts, and without memory so far
        self._manager.unlock()
        try:
            larger.reserve(math.ceil(first.max_expanded_rows * factor))
        finally:
            self._manager.lock()
        return larger
