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
from elastic_daemon.rank.errors import is_device_fault, summarize_error

log = structlog.get_logger(__name__)

ROUNDING_BYTES = 1 << 20
"""For kernels that round their rows up."""


@dataclass
class StepMemoryPeak:
    """Bytes that a step holds for a moment. `within` an expert layer, from dispatch to combine: these grow with the
    group. `around` it, for the rank's own tokens: these do not."""

    device: torch.device
    moe_bytes: int = 0
    non_moe_bytes: int = 0

    @classmethod
    def measure(
        cls, step: Callable[[], object], layers: Iterable[RoutedExperts], device: torch.device
    ) -> StepMemoryPeak:
        """Resets torch's peak, so vLLM must have sized its cache by now. `step` has run before, and is no graph."""
        peak, at_rest = cls(device), torch.cuda.memory_allocated(device)

        def measured(forward: Callable[..., Any], *arguments: Any, **options: Any) -> Any:
            before = torch.cuda.memory_allocated(device)
            torch.cuda.reset_peak_memory_stats(device)
            output = forward(*arguments, **options)
            peak.moe_bytes = max(peak.moe_bytes, torch.cuda.max_memory_allocated(device) - before)
            peak.non_moe_bytes = max(peak.non_moe_bytes, before - at_rest)
            return output

        with contextlib.ExitStack() as stack:
            for layer in layers:
                forward = partial(measured, layer.forward_modular)
                stack.enter_context(patches.applied("cuda.measure_moe_memory", layer, forward_modular=forward))
            step()
        return peak

    def estimate_free_bytes(self, factor: float) -> float:
        """Bytes that would be left in a group so many times as large."""
        free, _ = torch.cuda.mem_get_info(self.device)
        return free + _cached_bytes(self.device) - self.non_moe_bytes - self.moe_bytes * factor


def _cached_bytes(device: torch.device) -> int:
    """What torch keeps for later steps. What is free in the pool of CUDA graphs is of no use to these."""
    if torch.cuda.get_allocator_backend() == "cudaMallocAsync":  # it refuses snapshots, and does not count graphs
        return torch.cuda.memory_reserved(device) - torch.cuda.memory_allocated(device)
    own = (part for part in torch.cuda.memory_snapshot() if not any(part["segment_pool_id"]))
    return sum(part["total_size"] - part["allocated_size"] for part in own)


def _out_of_memory_error(group_size: int) -> PeerLost:
    return PeerLost(
        f"this GPU has no memory left for the tokens of {group_size} ranks: start the daemon with as many, or "
        "with a lower --gpu-memory-utilization or --max-num-batched-tokens"
    )


class ElasticWorkspace:
    """Of a process that has warmed up for a group of `members`. `peak`: of its largest step there."""

    def __init__(self, manager: WorkspaceManager, group_size: int, peak: StepMemoryPeak | None = None) -> None:
        self._manager = manager
        self._peak = peak
        self._initial_bytes = sum(len(one) for one in manager._current_workspaces if one is not None)
        self._initial_group_size = self._reserved_group_size = group_size
        # Graphs that outlive their group may use these. Without graphs vLLM replaces them when they are too small.
        self._initial_buffers = list(manager._current_workspaces) if manager.is_locked() else []
        # Kernels that sort tokens by expert keep the indices apart, and the same holds for these.
        self._initial_scratch = [
            (kept, key, one)
            for kept in manager._persistent_resources
            for key, one in kept.items()
            if isinstance(one, MoEPermuteScratch)
        ]

    def reserve(self, group_size: int) -> None:
        """Between two epochs. Raises PeerLost, so that this group is not built, and the one before goes on."""
        if group_size <= self._reserved_group_size:
            return
        factor = group_size / self._initial_group_size
        if self._lacks_memory(factor):
            raise _out_of_memory_error(group_size)
        if self._initial_buffers:
            self._grow(group_size, factor)
        self._reserved_group_size = group_size

    def _lacks_memory(self, factor: float) -> bool:
        """By an estimate, which all ranks make at once: none ends for want of it."""
        try:
            return self._peak is not None and self._peak.estimate_free_bytes(factor) < self._estimate_growth_bytes(
                factor
            )
        except Exception as error:
            if is_device_fault(error):
                raise
            log.warning("memory_not_estimated", error=summarize_error(error))
            return False

    def _estimate_growth_bytes(self, factor: float) -> float:
        """Bytes that the scratch memory will take beyond those that it has now."""
        now = [one for one in self._manager._current_workspaces if one is not None]
        return self._initial_bytes * factor - sum(
            len(one) for one in now if all(one is not kept for kept in self._initial_buffers)
        )

    def _grow(self, group_size: int, factor: float) -> None:
        try:
            grown = [
                None if first is None else first.new_empty(math.ceil(len(first) * factor) + ROUNDING_BYTES)
                for first in self._initial_buffers
            ]
            indices = [(kept, key, self._grow_scratch(first, factor)) for kept, key, first in self._initial_scratch]
        except torch.OutOfMemoryError as error:
            raise _out_of_memory_error(group_size) from error
        self._manager._current_workspaces[:] = grown
        for kept, key, larger in indices:
            kept[key] = larger
        log.info("workspace_grown", members=group_size, mib=sum(len(one) for one in grown if one is not None) >> 20)

    def _grow_scratch(self, scratch: MoEPermuteScratch, factor: float) -> MoEPermuteScratch:
        larger = replace(scratch)  # for the same experts, and without memory so far
        self._manager.unlock()
        try:
            larger.reserve(math.ceil(scratch.max_expanded_rows * factor))
        finally:
            self._manager.lock()
        return larger
