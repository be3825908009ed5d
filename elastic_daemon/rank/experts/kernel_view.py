"""An expert kernel never learns that its group has changed.

Many kernels note which physical experts are theirs when they are made, and pass over vLLM's map: FlashInfer's all do.
Others size their scratch memory by the group, or are compiled and tuned for it. After a loss a rank has another place
in a smaller group, and such a kernel would compute the tokens of a neighbour's experts with its own weights.

So a kernel stays in the group that it was made for, and the ids of experts are translated for it. Where a group
has more slots than kernels can tell apart, they are made for a part of it.
"""

from __future__ import annotations

import copy
from collections.abc import Callable, Iterable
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
from elastic_daemon.placement import minimum_ranks
from elastic_daemon.rank.distributed.epoch_groups import NO_EXPERT
from elastic_daemon.vllm_compat.overrides import override_attrs

MAX_KERNEL_EXPERT_IDS = 992
"""That vLLM's `moe_align_block_size` takes on a GPU. With more, its kernels of Marlin and Humming fail, and it passes
over those of Triton: a rank that joins a larger group would get another kernel than its peers."""

TRTLLM_FP8_MULTIPLE = 4
"""FlashInfer's TRTLLM kernel for FP8 in blocks takes no number of ids that this does not divide."""


def get_kernel_group_size(group_size: int, num_slots: int, num_experts: int) -> int:
    """Of the group that a rank has its kernels made for. vLLM wants a slot for each of the `experts` there."""
    return min(group_size, max(MAX_KERNEL_EXPERT_IDS // num_slots, minimum_ranks(num_experts, num_slots)))


@dataclass(frozen=True)
class ExpertIdRange:
    """The `slots` of a process have the ids from `first` on, among the `physical` experts of its group."""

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
        """The next place. A group of one gets a second member for it."""
        physical = max(self.num_physical, 2 * self.num_slots)
        return replace(self, first=self.local_ids.stop % physical, num_physical=physical)

    @property
    def num_kernel_ids(self) -> int:
        """How many a kernel that was made for this place is told of elsewhere: one at least is not its own."""
        return max(self.num_physical, self.num_slots + 1, min(2 * self.num_slots, MAX_KERNEL_EXPERT_IDS))


@dataclass(frozen=True)
class _IdTranslation:
    """`ids`: what a kernel is told for each id of the group; the last is for NO_EXPERT. `slots`: of each of these."""

    ids: torch.Tensor
    slots: torch.Tensor


@lru_cache(maxsize=4)  # all layers ask for the same, while clients wait
def _build_translation(initial: ExpertIdRange, current: ExpertIdRange, device: torch.device) -> _IdTranslation:
    # Experts of others are not NO_EXPERT, for which some kernels leave their output undefined.
    ids = torch.full((current.num_physical + 1,), initial.next_range.first, dtype=torch.int32)
    ids[current.local_ids] = torch.arange(initial.local_ids.start, initial.local_ids.stop)
    ids[NO_EXPERT] = NO_EXPERT
    slots = torch.full((initial.num_kernel_ids,), NO_EXPERT, dtype=torch.int32)
    slots[initial.local_ids] = torch.arange(initial.num_slots)
    return _IdTranslation(ids.to(device), slots.to(device))


def _find_permute_kernels(experts: Any) -> list[Any]:
    """Those of a layer's kernels that sort tokens in memory which is made for one number of ids: CUTLASS's, and
    Humming's grouped one."""
    if isinstance(experts, FallbackExperts):
        return _find_permute_kernels(experts.experts) + _find_permute_kernels(experts.fallback_experts)
    # Humming's indexed kernel has the method, and never calls it.
    indexed = hasattr(experts, "prepare_humming_moe_kwargs")
    return [experts] if hasattr(experts, "_get_permute_scratch") and not indexed else []


def _needs_id_padding(layer: RoutedExperts) -> bool:
    return isinstance(layer.quant_method.moe_kernel.fused_experts, TrtLlmFp8ExpertsModular)


def _may_grow() -> bool:
    return bool(get_current_vllm_config().parallel_config.elastic_ep_max_dp_size > 1)


def _assumes_single_rank(layer: RoutedExperts) -> bool:
    """FlashInfer's CUTLASS kernel, made for one rank that may get peers. It would count on each id being its own: with
    FP8 in blocks it could not take a step in which none is."""
    experts = layer.quant_method.moe_kernel.fused_experts
    return isinstance(experts, FlashInferExperts) and experts.ep_size == 1 and _may_grow()


def wrap_kernels_early(layers: Iterable[RoutedExperts]) -> None:
    """Before the first step, for the kernels that may refuse even the group that they were made for, and those that
    would be tuned for another one than they are told of."""
    for layer in layers:
        if _needs_id_padding(layer) or _assumes_single_rank(layer):
            KernelIdMapper.for_layer(layer)


class KernelIdMapper:
    """Stands between the dispatch of a layer and its kernel."""

    def __init__(self, layer: RoutedExperts) -> None:
        self._compute = layer.quant_method.moe_kernel.impl._fused_experts
        self._initial_range = ExpertIdRange.from_layer(layer)
        self._device = next(layer.parameters()).device
        self._translation: _IdTranslation | None = None
        self._pads_ids = _needs_id_padding(layer)
        if _assumes_single_rank(layer):
            layer.quant_method.moe_kernel.fused_experts.ep_size = 2  # the other member is at `Place.neighbour`
        self._always_translate = self._widen_id_space(layer.quant_method.moe_kernel.fused_experts)
        self.set_range(self._initial_range)

    def _widen_id_space(self, experts: Any) -> bool:
        """A kernel that was made for one rank is told of more ids in a group. Where that number must not change, it
        gets it from the start, so that the warm-up sizes the memory that it will use. Says whether that is so."""
        kernels = (
            _find_permute_kernels(experts)
            if self._initial_range.num_kernel_ids != self._initial_range.num_physical
            else []
        )
        if not kernels or not _may_grow():
            return False
        for kernel in kernels:
            kernel.moe_config = copy.copy(kernel.moe_config)  # the layer has the same one
            kernel.moe_config.num_experts = self._initial_range.num_kernel_ids
        return True

    @classmethod
    def for_layer(cls, layer: RoutedExperts) -> KernelIdMapper:
        """The first call has to find the layer in the group that it was made for, under vLLM's configuration."""
        kernel = layer.quant_method.moe_kernel.impl
        if not isinstance(kernel._fused_experts, cls):
            patches.apply("moe.kernel_view", kernel, _fused_experts=cls(layer))
        return kernel._fused_experts

    def set_range(self, id_range: ExpertIdRange) -> None:
        """Tokens come with the ids of a group in which this process has `place`."""
        as_made = id_range == self._initial_range and not self._always_translate
        self._translation = None if as_made else _build_translation(self._initial_range, id_range, self._device)

    @property
    def num_kernel_ids(self) -> int:
        """How many the kernel may meet now."""
        return self._initial_range.num_physical if self._translation is None else self._initial_range.num_kernel_ids

    def observe_calls(self, on_call: Callable[[], None]) -> AbstractContextManager[None]:
        """`note` is called whenever the kernel computes meanwhile."""
        compute = self._compute

        def noted(**given: Any) -> Any:
            on_call()
            return compute(**given)

        return override_attrs(self, _compute=noted)

    def __call__(self, *, topk_ids: torch.Tensor, **given: Any) -> Any:
        if (translation := self._translation) is not None:
            topk_ids = translation.ids[topk_ids].to(topk_ids.dtype)
            given.update(global_num_experts=len(translation.slots), expert_map=translation.slots)
        if self._pads_ids:  # no token has the added ids, and this kernel reads no map
            given["global_num_experts"] += -given["global_num_experts"] % TRTLLM_FP8_MULTIPLE
        return self._compute(topk_ids=topk_ids, **given)
