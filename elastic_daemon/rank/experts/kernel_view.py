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
from elastic_daemon.rank.groups.epoch_groups import NO_EXPERT
from elastic_daemon.vllm_compat.changed import changed

MOST_IDS = 992
"""That vLLM's `moe_align_block_size` takes on a GPU. With more, its kernels of Marlin and Humming fail, and it passes
over those of Triton: a rank that joins a larger group would get another kernel than its peers."""

TRTLLM_FP8_MULTIPLE = 4
"""FlashInfer's TRTLLM kernel for FP8 in blocks takes no number of ids that this does not divide."""


def members_for_kernels(members: int, slots: int, experts: int) -> int:
    """Of the group that a rank has its kernels made for. vLLM wants a slot for each of the `experts` there."""
    return min(members, max(MOST_IDS // slots, minimum_ranks(experts, slots)))


@dataclass(frozen=True)
class Place:
    """The `slots` of a process have the ids from `first` on, among the `physical` experts of its group."""

    first: int
    slots: int
    physical: int

    @classmethod
    def of(cls, layer: RoutedExperts) -> Place:
        config = layer.moe_config
        return cls(config.ep_rank * config.num_local_experts, config.num_local_experts, config.num_experts)

    @property
    def own(self) -> slice:
        return slice(self.first, self.first + self.slots)

    @property
    def neighbour(self) -> Place:
        """The next place. A group of one gets a second member for it."""
        physical = max(self.physical, 2 * self.slots)
        return replace(self, first=self.own.stop % physical, physical=physical)

    @property
    def ids(self) -> int:
        """How many a kernel that was made for this place is told of elsewhere: one at least is not its own."""
        return max(self.physical, self.slots + 1, min(2 * self.slots, MOST_IDS))


@dataclass(frozen=True)
class _Translation:
    """`ids`: what a kernel is told for each id of the group; the last is for NO_EXPERT. `slots`: of each of these."""

    ids: torch.Tensor
    slots: torch.Tensor


@lru_cache(maxsize=4)  # all layers ask for the same, while clients wait
def _translation(made: Place, now: Place, device: torch.device) -> _Translation:
    # Experts of others are not NO_EXPERT, for which some kernels leave their output undefined.
    ids = torch.full((now.physical + 1,), made.neighbour.first, dtype=torch.int32)
    ids[now.own] = torch.arange(made.own.start, made.own.stop)
    ids[NO_EXPERT] = NO_EXPERT
    slots = torch.full((made.ids,), NO_EXPERT, dtype=torch.int32)
    slots[made.own] = torch.arange(made.slots)
    return _Translation(ids.to(device), slots.to(device))


def _sorting(experts: Any) -> list[Any]:
    """Those of a layer's kernels that sort tokens in memory which is made for one number of ids: CUTLASS's, and
    Humming's grouped one."""
    if isinstance(experts, FallbackExperts):
        return _sorting(experts.experts) + _sorting(experts.fallback_experts)
    # Humming's indexed kernel has the method, and never calls it.
    indexed = hasattr(experts, "prepare_humming_moe_kwargs")
    return [experts] if hasattr(experts, "_get_permute_scratch") and not indexed else []


def _rounds(layer: RoutedExperts) -> bool:
    return isinstance(layer.quant_method.moe_kernel.fused_experts, TrtLlmFp8ExpertsModular)


def _may_grow() -> bool:
    return bool(get_current_vllm_config().parallel_config.elastic_ep_max_dp_size > 1)


def _expects_no_others(layer: RoutedExperts) -> bool:
    """FlashInfer's CUTLASS kernel, made for one rank that may get peers. It would count on each id being its own: with
    FP8 in blocks it could not take a step in which none is."""
    experts = layer.quant_method.moe_kernel.fused_experts
    return isinstance(experts, FlashInferExperts) and experts.ep_size == 1 and _may_grow()


def view_early(layers: Iterable[RoutedExperts]) -> None:
    """Before the first step, for the kernels that may refuse even the group that they were made for, and those that
    would be tuned for another one than they are told of."""
    for layer in layers:
        if _rounds(layer) or _expects_no_others(layer):
            KernelView.of(layer)


class KernelView:
    """Stands between the dispatch of a layer and its kernel."""

    def __init__(self, layer: RoutedExperts) -> None:
        self._compute = layer.quant_method.moe_kernel.impl._fused_experts
        self._made = Place.of(layer)
        self._device = next(layer.parameters()).device
        self._translation: _Translation | None = None
        self._rounds = _rounds(layer)
        if _expects_no_others(layer):
            layer.quant_method.moe_kernel.fused_experts.ep_size = 2  # the other member is at `Place.neighbour`
        self._always = self._widen(layer.quant_method.moe_kernel.fused_experts)
        self.follow(self._made)

    def _widen(self, experts: Any) -> bool:
        """A kernel that was made for one rank is told of more ids in a group. Where that number must not change, it
        gets it from the start, so that the warm-up sizes the memory that it will use. Says whether that is so."""
        kernels = _sorting(experts) if self._made.ids != self._made.physical else []
        if not kernels or not _may_grow():
            return False
        for kernel in kernels:
            kernel.moe_config = copy.copy(kernel.moe_config)  # the layer has the same one
            kernel.moe_config.num_experts = self._made.ids
        return True

    @classmethod
    def of(cls, layer: RoutedExperts) -> KernelView:
        """The first call has to find the layer in the group that it was made for, under vLLM's configuration."""
        kernel = layer.quant_method.moe_kernel.impl
        if not isinstance(kernel._fused_experts, cls):
            patches.apply("moe.kernel_view", kernel, _fused_experts=cls(layer))
        return kernel._fused_experts

    def follow(self, place: Place) -> None:
        """Tokens come with the ids of a group in which this process has `place`."""
        as_made = place == self._made and not self._always
        self._translation = None if as_made else _translation(self._made, place, self._device)

    @property
    def ids(self) -> int:
        """How many the kernel may meet now."""
        return self._made.physical if self._translation is None else self._made.ids

    def noting(self, note: Callable[[], None]) -> AbstractContextManager[None]:
        """`note` is called whenever the kernel computes meanwhile."""
        compute = self._compute

        def noted(**given: Any) -> Any:
            note()
            return compute(**given)

        return changed(self, _compute=noted)

    def __call__(self, *, topk_ids: torch.Tensor, **given: Any) -> Any:
        if (translation := self._translation) is not None:
            topk_ids = translation.ids[topk_ids].to(topk_ids.dtype)
            given.update(global_num_experts=len(translation.slots), expert_map=translation.slots)
        if self._rounds:  # no token has the added ids, and this kernel reads no map
            given["global_num_experts"] += -given["global_num_experts"] % TRTLLM_FP8_MULTIPLE
        return self._compute(topk_ids=topk_ids, **given)
