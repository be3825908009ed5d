"""Translates expert ids so that an MoE kernel never sees its group change.

Many kernels, including all of FlashInfer's, fix their range of physical experts at construction and ignore vLLM's
expert map. Others size their scratch memory, or are compiled and tuned, for the group. After a loss a rank has another
position in a smaller group, and such a kernel would apply its own weights to the tokens of a neighbor's experts.

So a kernel keeps the group that it was built for. If a group has more slots than kernels support, they are built for a
smaller one.
"""

from __future__ import annotations

import copy
from collections.abc import Callable
from contextlib import AbstractContextManager
from dataclasses import dataclass, replace
from functools import lru_cache
from typing import Any

import torch
from vllm.config import get_current_vllm_config
from vllm.model_executor.layers.fused_moe.experts.fallback import FallbackExperts
from vllm.model_executor.layers.fused_moe.experts.flashinfer_cutlass_moe import FlashInferExperts
from vllm.model_executor.layers.fused_moe.experts.trtllm_fp8_moe import TrtLlmFp8ExpertsModular
from vllm.model_executor.layers.fused_moe.routed_experts import RoutedExperts

from elastic_daemon import patches
from elastic_daemon.checkpoint.size.moe_workspace import get_max_kernel_rows
from elastic_daemon.controller.placement import minimum_ranks
from elastic_daemon.patches.overrides import override_attrs
from elastic_daemon.rank.distributed.epoch_groups import NO_EXPERT
from elastic_daemon.rank.experts.kernel_chunks import ChunkedKernel

# The limit of vLLM's `moe_align_block_size` on GPUs. Above it, the Marlin and Humming kernels fail and vLLM does not
# select Triton's, so a rank that joins a larger group would get another kernel than its peers.
MAX_KERNEL_EXPERT_IDS = 992
TRTLLM_FP8_MULTIPLE = 4  # FlashInfer's TRTLLM kernel for block FP8 requires a multiple of this many ids


def get_kernel_group_size(group_size: int, num_slots: int, num_experts: int) -> int:
    """Return the group size to build kernels for. vLLM requires that group to have a slot for every expert."""
    return min(group_size, max(MAX_KERNEL_EXPERT_IDS // num_slots, minimum_ranks(num_experts, num_slots)))


@dataclass(frozen=True)
class ExpertIdRange:
    """The physical expert ids of one process: `num_slots` ids from `first` on, out of the group's `num_physical`."""

    first: int
    num_slots: int
    num_physical: int

    @classmethod
    def from_layer(cls, layer: RoutedExperts) -> ExpertIdRange:
        config = layer.moe_config
        return cls(config.ep_rank * config.num_local_experts, config.num_local_experts, config.num_experts)

    @property
    def local_ids(self) -> slice:
        return slice(self.first, self.first + self.num_slots)

    @property
    def next_range(self) -> ExpertIdRange:
        """The range of the next rank, wrapping around. A group of one is extended to two."""
        physical = max(self.num_physical, 2 * self.num_slots)
        return replace(self, first=self.local_ids.stop % physical, num_physical=physical)

    @property
    def num_kernel_ids(self) -> int:
        """The number of ids that a kernel built for this range sees in other groups. At least one is foreign."""
        return max(self.num_physical, self.num_slots + 1, min(2 * self.num_slots, MAX_KERNEL_EXPERT_IDS))


@dataclass(frozen=True)
class _IdTranslation:
    ids: torch.Tensor  # group id -> kernel id; the last entry is for NO_EXPERT
    slots: torch.Tensor  # kernel id -> slot


@lru_cache(maxsize=4)  # all layers need the same one, while clients wait
def _build_translation(initial: ExpertIdRange, current: ExpertIdRange, device: torch.device) -> _IdTranslation:
    # Map other ranks' experts to a foreign id, because some kernels leave the output for NO_EXPERT undefined.
    ids = torch.full((current.num_physical + 1,), initial.next_range.first, dtype=torch.int32)
    ids[current.local_ids] = torch.arange(initial.local_ids.start, initial.local_ids.stop)
    ids[NO_EXPERT] = NO_EXPERT
    slots = torch.full((initial.num_kernel_ids,), NO_EXPERT, dtype=torch.int32)
    slots[initial.local_ids] = torch.arange(initial.num_slots)
    return _IdTranslation(ids.to(device), slots.to(device))


def _find_permute_kernels(experts: Any) -> list[Any]:
    """Return the kernels whose scratch memory is sized for a fixed number of ids: CUTLASS and grouped Humming."""
    if isinstance(experts, FallbackExperts):
        return _find_permute_kernels(experts.experts) + _find_permute_kernels(experts.fallback_experts)
    # Humming's indexed kernel has the method but never calls it.
    indexed = hasattr(experts, "prepare_humming_moe_kwargs")
    return [experts] if hasattr(experts, "_get_permute_scratch") and not indexed else []


def _needs_id_padding(layer: RoutedExperts) -> bool:
    return isinstance(layer.quant_method.moe_kernel.fused_experts, TrtLlmFp8ExpertsModular)


def _may_grow() -> bool:
    return bool(get_current_vllm_config().parallel_config.elastic_ep_max_dp_size > 1)


def _assumes_single_rank(layer: RoutedExperts) -> bool:
    """Return True for FlashInfer's CUTLASS kernel if it was built for a single rank that may get peers.

    It would assume that every id is local, and with block FP8 fail on a step in which none is.
    """
    experts = layer.quant_method.moe_kernel.fused_experts
    return isinstance(experts, FlashInferExperts) and experts.ep_size == 1 and _may_grow()


class KernelIdMapper:
    """Replaces a layer's `_fused_experts`, and translates the ids that dispatch passes to the kernel."""

    def __init__(self, layer: RoutedExperts) -> None:
        max_rows = get_max_kernel_rows(get_current_vllm_config().scheduler_config.max_num_batched_tokens)
        self.kernel = ChunkedKernel(layer.quant_method.moe_kernel.impl._fused_experts, max_rows)
        self._initial_range = ExpertIdRange.from_layer(layer)
        self._device = next(layer.parameters()).device
        self._translation: _IdTranslation | None = None
        self._pads_ids = _needs_id_padding(layer)
        experts = layer.quant_method.moe_kernel.fused_experts
        if _assumes_single_rank(layer):
            experts.ep_size = 2  # the other rank is at `next_range`
        self._always_translate = self._widen_id_space(experts)
        self.set_range(self._initial_range)

    def _widen_id_space(self, experts: Any) -> bool:
        """Give kernels with a fixed number of ids their final number now, and return True if there are any.

        A kernel built for one rank sees more ids once it has peers, and the warm-up must size its memory for those.
        """
        initial = self._initial_range
        kernels = _find_permute_kernels(experts) if initial.num_kernel_ids != initial.num_physical else []
        if not kernels or not _may_grow():
            return False
        for kernel in kernels:
            kernel.moe_config = copy.copy(kernel.moe_config)  # shared with the layer
            kernel.moe_config.num_experts = initial.num_kernel_ids
        return True

    @classmethod
    def for_layer(cls, layer: RoutedExperts) -> KernelIdMapper:
        """Return the layer's mapper. The first call installs it, and needs the initial group and the vLLM config."""
        kernel = layer.quant_method.moe_kernel.impl
        if not isinstance(kernel._fused_experts, cls):
            patches.apply("moe.kernel_view", kernel, _fused_experts=cls(layer))
        return kernel._fused_experts

    def set_range(self, id_range: ExpertIdRange) -> None:
        """Set this process's range of ids in the current group."""
        unchanged = id_range == self._initial_range and not self._always_translate
        self._translation = None if unchanged else _build_translation(self._initial_range, id_range, self._device)

    @property
    def num_kernel_ids(self) -> int:
        return self._initial_range.num_physical if self._translation is None else self._initial_range.num_kernel_ids

    def observe_calls(self, on_call: Callable[[], None]) -> AbstractContextManager[None]:
        """Call `on_call` whenever the kernel runs within the returned context."""
        compute = self.kernel.compute

        def observed(**kwargs: Any) -> Any:
            on_call()
            return compute(**kwargs)

        return override_attrs(self.kernel, compute=observed)

    def __call__(self, *, topk_ids: torch.Tensor, **kwargs: Any) -> Any:
        if (translation := self._translation) is not None:
            topk_ids = translation.ids[topk_ids].to(topk_ids.dtype)
            kwargs.update(global_num_experts=len(translation.slots), expert_map=translation.slots)
        if self._pads_ids:  # no token has the added ids, and this kernel reads no expert map
            kwargs["global_num_experts"] += -kwargs["global_num_experts"] % TRTLLM_FP8_MULTIPLE
        return self.kernel(topk_ids=topk_ids, **kwargs)
