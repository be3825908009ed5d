"""The scratch memory of expert kernels, in a group with more ranks than a rank has started with.

A kernel gets the tokens of all ranks. vLLM sizes its memory by the largest step of the warm-up, and forbids it to grow
once there are CUDA graphs: the first larger step would end all ranks that were there before.
"""

from __future__ import annotations

import math
from dataclasses import replace

import structlog
import torch
from vllm.model_executor.layers.fused_moe.moe_permute_unpermute import MoEPermuteScratch
from vllm.v1.worker.workspace import WorkspaceManager

from elastic_daemon.errors import PeerLost

log = structlog.get_logger(__name__)

ROUNDING_BYTES = 1 << 20
"""For kernels that round their rows up."""


class Workspace:
    """Of a process that has warmed up for a group of `members`."""

    def __init__(self, manager: WorkspaceManager, members: int) -> None:
        self._manager = manager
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
        if members <= self._room_for or not self._first:
            return
        factor = members / self._warmed_up_for
        try:
            grown = [
                None if first is None else first.new_empty(math.ceil(len(first) * factor) + ROUNDING_BYTES)
                for first in self._first
            ]
            indices = [(kept, key, self._larger(first, factor)) for kept, key, first in self._first_indices]
        except torch.OutOfMemoryError as error:
            raise PeerLost(
                f"this GPU has no memory left for the tokens of {members} ranks: start the daemon with as many, or "
                "with a lower --gpu-memory-utilization or --max-num-batched-tokens"
            ) from error
        self._manager._current_workspaces[:] = grown
        for kept, key, larger in indices:
            kept[key] = larger
        self._room_for = members
        log.info("workspace_grown", members=members, mib=sum(len(one) for one in grown if one is not None) >> 20)

    def _larger(self, first: MoEPermuteScratch, factor: float) -> MoEPermuteScratch:
        larger = replace(first)  # for the same experts, and without memory so far
        self._manager.unlock()
        try:
            larger.reserve(math.ceil(first.max_expanded_rows * factor))
        finally:
            self._manager.lock()
        return larger
