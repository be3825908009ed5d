"""Growth of the MoE kernels' workspace when a group becomes larger than the one that a rank warmed up for.

A kernel gets the tokens of all ranks, up to a limit that a few ranks with small steps do not reach. vLLM sizes the
workspace by the largest warm-up step and locks it after capturing CUDA graphs, so the first larger call would crash all
existing ranks.

Other memory is allocated in each step: for the gathered tokens, and everything that FlashInfer's TRTLLM kernels use.
That cannot be reserved, so a group is refused if it would not fit.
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
from elastic_daemon.checkpoint.size.moe_workspace import count_kernel_rows
from elastic_daemon.errors import PeerLost
from elastic_daemon.rank.errors import is_device_fault, summarize_error

log = structlog.get_logger(__name__)

ROUNDING_BYTES = 1 << 20  # for kernels that round their row count up


@dataclass
class StepMemoryPeak:
    """The transient memory of a step."""

    device: torch.device
    moe_bytes: int = 0  # from dispatch to combine; grows with the group
    non_moe_bytes: int = 0  # for the rank's own tokens; does not grow

    @classmethod
    def measure(
        cls, step: Callable[[], object], layers: Iterable[RoutedExperts], device: torch.device
    ) -> StepMemoryPeak:
        """Measure an eager step that has run before. This resets torch's peak, so the KV cache must be sized first."""
        peak, baseline = cls(device), torch.cuda.memory_allocated(device)

        def measured(forward: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
            before = torch.cuda.memory_allocated(device)
            torch.cuda.reset_peak_memory_stats(device)
            output = forward(*args, **kwargs)
            peak.moe_bytes = max(peak.moe_bytes, torch.cuda.max_memory_allocated(device) - before)
            peak.non_moe_bytes = max(peak.non_moe_bytes, before - baseline)
            return output

        with contextlib.ExitStack() as stack:
            for layer in layers:
                forward = partial(measured, layer.forward_modular)
                stack.enter_context(patches.applied("cuda.measure_moe_memory", layer, forward_modular=forward))
            step()
        return peak

    def estimate_free_bytes(self, factor: float) -> float:
        """Return the memory that would stay free in a group `factor` times as large."""
        free, _ = torch.cuda.mem_get_info(self.device)
        return free + _cached_bytes(self.device) - self.non_moe_bytes - self.moe_bytes * factor


def _cached_bytes(device: torch.device) -> int:
    """Return the free memory in torch's cache, except in CUDA graph pools, which eager steps cannot use."""
    if torch.cuda.get_allocator_backend() == "cudaMallocAsync":  # has no snapshots, and does not count graph memory
        return torch.cuda.memory_reserved(device) - torch.cuda.memory_allocated(device)
    segments = (segment for segment in torch.cuda.memory_snapshot() if not any(segment["segment_pool_id"]))
    return sum(segment["total_size"] - segment["allocated_size"] for segment in segments)


def _out_of_memory_error(group_size: int) -> PeerLost:
    return PeerLost(
        f"this GPU lacks the memory for the tokens of {group_size} ranks. Start the daemon with that many ranks, or "
        "with a lower --gpu-memory-utilization or --max-num-batched-tokens"
    )


class ElasticWorkspace:
    """The workspace of a process that has warmed up for `group_size` ranks. `peak` is from its largest step."""

    def __init__(
        self, manager: WorkspaceManager, group_size: int, batched_tokens: int, peak: StepMemoryPeak | None = None
    ) -> None:
        self._manager = manager
        self._batched_tokens = batched_tokens
        self._peak = peak
        self._initial_bytes = sum(len(buffer) for buffer in manager._current_workspaces if buffer is not None)
        self._initial_group_size = self._reserved_group_size = group_size
        # Graphs that outlive their group may still use these. An unlocked workspace grows by itself.
        self._initial_buffers = list(manager._current_workspaces) if manager.is_locked() else []
        # The same applies to the index buffers of kernels that sort tokens by expert.
        self._initial_scratch = [
            (resources, key, scratch)
            for resources in manager._persistent_resources
            for key, scratch in resources.items()
            if isinstance(scratch, MoEPermuteScratch)
        ]

    def reserve(self, group_size: int) -> None:
        """Grow the workspace between epochs. Raise PeerLost if memory is short, so that the previous group resumes."""
        if group_size <= self._reserved_group_size:
            return
        factor = self._get_growth_factor(group_size)
        grows = factor > self._get_growth_factor(self._reserved_group_size)
        if self._lacks_memory(group_size, self._estimate_growth_bytes(factor) if grows else 0):
            raise _out_of_memory_error(group_size)
        if grows and self._initial_buffers:
            self._grow(group_size, factor)
        self._reserved_group_size = group_size

    def _get_growth_factor(self, group_size: int) -> float:
        tokens = self._batched_tokens
        return count_kernel_rows(group_size, tokens) / count_kernel_rows(self._initial_group_size, tokens)

    def _lacks_memory(self, group_size: int, growth_bytes: float) -> bool:
        """Estimate whether memory is short. All ranks do this at once, so a failed estimate must not be fatal."""
        if self._peak is None:
            return False
        try:
            return self._peak.estimate_free_bytes(group_size / self._initial_group_size) < growth_bytes
        except Exception as error:
            if is_device_fault(error):
                raise
            log.warning("memory_not_estimated", error=summarize_error(error))
            return False

    def _estimate_growth_bytes(self, factor: float) -> float:
        buffers = [buffer for buffer in self._manager._current_workspaces if buffer is not None]
        replaceable = [buffer for buffer in buffers if all(buffer is not initial for initial in self._initial_buffers)]
        return self._initial_bytes * factor - sum(map(len, replaceable))

    def _grow(self, group_size: int, factor: float) -> None:
        try:
            buffers = [
                None if initial is None else initial.new_empty(math.ceil(len(initial) * factor) + ROUNDING_BYTES)
                for initial in self._initial_buffers
            ]
            scratches = [(owner, key, self._grow_scratch(old, factor)) for owner, key, old in self._initial_scratch]
        except torch.OutOfMemoryError as error:
            raise _out_of_memory_error(group_size) from error
        self._manager._current_workspaces[:] = buffers
        for owner, key, scratch in scratches:
            owner[key] = scratch
        log.info("workspace_grown", members=group_size, mib=sum(len(b) for b in buffers if b is not None) >> 20)

    def _grow_scratch(self, scratch: MoEPermuteScratch, factor: float) -> MoEPermuteScratch:
        larger = replace(scratch)  # same configuration, no buffers yet
        self._manager.unlock()
        try:
            larger.reserve(math.ceil(scratch.max_expanded_rows * factor))
        finally:
            self._manager.lock()
        return larger
