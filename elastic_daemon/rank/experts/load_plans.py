"""Load plans: shortcuts from an expert's checkpoint bytes to its slot, learned at startup without knowing formats.

The model's `load_weights` walks the whole model to load one expert, reads in one thread, and spends more time in Python
than on the bytes. A plan is learned once per kind of layer, and must reproduce a loaded expert in each layer.

A `PermutationLoadPlan` replaces vLLM's loaders where the kernel takes the published bytes, at most reordered. It is
learned by loading random bits and finding where each block ends up, and must also hold for zeros. Real weights would
prove less: a kernel that clamps tiny scales, for example, changes few experts.

A `ReplayLoadPlan` serves kernels that transform their weights. It repeats the loader calls that the model's code made,
which usually only pass a tensor or a slice of it. It is recorded with another expert than it is verified with.
"""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Any

import structlog
import torch
from vllm.model_executor.layers.fused_moe.routed_experts import RoutedExperts

from elastic_daemon.checkpoint.checksums import WORD_BYTES
from elastic_daemon.node.expert_copies.files import Weights, as_bytes
from elastic_daemon.rank.experts.checkpoint import RawExpert, TensorRole
from elastic_daemon.rank.experts.loader_hooks import observe_loader, redirect_expert_loads
from elastic_daemon.rank.experts.slots import ExpertSlots, SlotAssignment

log = structlog.get_logger(__name__)

BLOCK_BYTES = 128  # the unit of a permutation; smaller tensors get no plan, as a few random bits prove nothing
LOADER_ARG_NAMES = ("weight_name", "shard_id", "expert_id", "return_success")  # after the parameter and the tensor


@dataclass(frozen=True)
class PermutationLoadPlan:
    """Fills each parameter of a slot with the given `blocks` of the concatenated tensors of `roles`."""

    roles: tuple[TensorRole, ...]
    blocks: Mapping[str, torch.Tensor]

    def fill(self, slots: ExpertSlots, experts: Mapping[SlotAssignment, RawExpert]) -> None:
        for target, raw in experts.items():
            weights = slots.get_slot_weights(target.layer, target.slot)
            if slots.checker is None:
                self._write(weights, raw)
            else:  # the reference must not be taken from the slot
                self._write(staged := {name: torch.empty_like(part) for name, part in weights.items()}, raw)
                slots.fill(target, staged)

    def _write(self, slot: Weights, raw: RawExpert) -> None:
        source = _concat_blocks(raw[role] for role in self.roles)
        for name, blocks in self.blocks.items():
            torch.index_select(source, 0, blocks, out=_as_blocks(slot[name]))

    def reproduces(self, slot: Weights, raw: RawExpert) -> bool:
        result = {name: torch.empty_like(as_bytes(weights)) for name, weights in slot.items()}
        self._write(result, raw)
        return all(torch.equal(result[name], as_bytes(weights)) for name, weights in slot.items())


def _as_blocks(tensor: torch.Tensor) -> torch.Tensor:
    return as_bytes(tensor).view(torch.int64).view(-1, BLOCK_BYTES // WORD_BYTES)


def _concat_blocks(tensors: Iterable[torch.Tensor]) -> torch.Tensor:
    return torch.cat([_as_blocks(tensor) for tensor in tensors])


def build_permutation_plans(
    slots: ExpertSlots, samples: Iterable[tuple[SlotAssignment, RawExpert]]
) -> dict[int, PermutationLoadPlan]:
    """Return the verified plans by layer, given a loaded slot of each. Requires the current vLLM config to be set."""
    by_kind: dict[object, PermutationLoadPlan | None] = {}
    plans = {}
    for sample, raw in samples:
        slot = slots.get_slot_weights(sample.layer, sample.slot)
        if _may_be_permutation(slot, raw):
            if (kind := (slots.get_layer_kind(sample.layer), *raw)) not in by_kind:
                by_kind[kind] = _infer_permutation(slots, sample, raw)
            if (plan := by_kind[kind]) is not None and plan.reproduces(slot, raw):
                plans[sample.layer] = plan
    return plans


def _may_be_permutation(slot: Weights, raw: RawExpert) -> bool:
    """Compare block sums first. Loaders that transform weights must not get random bits, which may be indices."""
    tensors = [*slot.values(), *raw.values()]
    if not raw or not all(t.is_contiguous() and t.nbytes and t.nbytes % BLOCK_BYTES == 0 for t in tensors):
        return False
    loaded, source = _concat_blocks(slot.values()), _concat_blocks(raw.values())
    return len(loaded) == len(source) and torch.equal(loaded.sum(0), source.sum(0))


def _infer_permutation(slots: ExpertSlots, sample: SlotAssignment, template: RawExpert) -> PermutationLoadPlan | None:
    def build(raw: RawExpert) -> Weights | None:
        try:
            return slots.build_from_bytes(sample, raw)
        except (AssertionError, ValueError, RuntimeError) as error:  # the loaders validate the values
            log.debug("load_plan_rejected", layer=sample.layer, error=str(error))
            return None

    generator = torch.Generator(slots.device).manual_seed(0)  # leaves the global generator's state alone
    random = {role: torch.empty_like(tensor).random_(generator=generator) for role, tensor in template.items()}
    if (loaded := build(random)) is None:
        return None
    first_words, order = _concat_blocks(random.values())[:, 0].contiguous().sort()
    blocks = {
        name: order[torch.searchsorted(first_words[:-1], _as_blocks(weights)[:, 0].contiguous())]
        for name, weights in loaded.items()
    }
    if not (plan := PermutationLoadPlan(tuple(template), blocks)).reproduces(loaded, random):
        return None
    del loaded, random  # free both experts before the next two are allocated
    zeros = {role: torch.zeros_like(tensor) for role, tensor in template.items()}
    return plan if (loaded := build(zeros)) is not None and plan.reproduces(loaded, zeros) else None


@dataclass(frozen=True)
class _TensorView:
    """A strided view of the bytes `first` to `end` of an expert's tensor `role`."""

    role: TensorRole
    first: int
    end: int
    dtype: torch.dtype
    shape: tuple[int, ...]
    strides: tuple[int, ...]

    @classmethod
    def find(cls, tensor: torch.Tensor, raw: RawExpert) -> _TensorView | None:
        """Describe `tensor` as a view of `raw`. Return None if it was computed, or extends beyond the expert."""
        shape, strides = tuple(tensor.shape), tensor.stride()
        span = 1 + sum((length - 1) * stride for length, stride in zip(shape, strides, strict=True))
        for role, base in raw.items():
            first = tensor.data_ptr() - base.data_ptr()
            end = first + span * tensor.element_size()
            if tensor.device == base.device and 0 <= first < end <= base.nbytes:
                return cls(role, first, end, tensor.dtype, shape, strides)
        return None

    def apply(self, raw: RawExpert) -> torch.Tensor:
        return raw[self.role][self.first : self.end].view(self.dtype).as_strided(self.shape, self.strides)


@dataclass(frozen=True)
class _LoaderCall:
    parameter: str
    view: _TensorView
    kwargs: Mapping[str, object]  # all other arguments except `expert_id`


@dataclass(frozen=True)
class ReplayLoadPlan:
    """Repeats recorded loader calls on a scratch layer, and lets vLLM convert the result to kernel layout."""

    roles: tuple[TensorRole, ...]
    calls: tuple[_LoaderCall, ...]

    def fill(self, slots: ExpertSlots, experts: Mapping[SlotAssignment, RawExpert]) -> None:
        """Fill slots, which must all be in one layer."""
        for target, weights in self._replay(slots, experts).items():
            slots.fill(target, weights)

    def reproduces(self, slots: ExpertSlots, sample: SlotAssignment, raw: RawExpert) -> bool:
        try:
            weights = self._replay(slots, {sample: raw})[sample]
        except (AssertionError, TypeError, ValueError, RuntimeError) as error:  # for example, they need CPU tensors
            log.debug("load_replay_rejected", layer=sample.layer, error=str(error))
            return False
        return slots.slot_equals(sample, weights)

    def _replay(
        self, slots: ExpertSlots, experts: Mapping[SlotAssignment, RawExpert]
    ) -> dict[SlotAssignment, dict[str, torch.Tensor]]:
        by_expert = {target.expert: raw for target, raw in experts.items()}

        def load(scratch: RoutedExperts, rows: Mapping[int, int]) -> None:
            with redirect_expert_loads(scratch, rows):
                for expert, raw in by_expert.items():
                    for call in self.calls:
                        parameter: Any = scratch.get_parameter(call.parameter)
                        parameter.weight_loader(parameter, call.view.apply(raw), expert_id=expert, **call.kwargs)

        return slots.build_with_loader(load, [*experts])


def build_replay_plans(
    slots: ExpertSlots, samples: Iterable[tuple[SlotAssignment, RawExpert]]
) -> dict[int, ReplayLoadPlan]:
    """Return the verified plans by layer, given a loaded slot of each. Requires the current vLLM config to be set."""
    by_kind: dict[object, ReplayLoadPlan | None] = {}
    plans = {}
    for sample, raw in samples:
        if (kind := (slots.get_layer_kind(sample.layer), *raw)) not in by_kind:
            other_expert = int(sample.expert == 0)
            by_kind[kind] = _record_loader_calls(slots, SlotAssignment(sample.layer, sample.slot, other_expert))
        if (plan := by_kind[kind]) is not None and plan.roles == tuple(raw) and plan.reproduces(slots, sample, raw):
            plans[sample.layer] = plan
    return plans


def _record_loader_calls(slots: ExpertSlots, sample: SlotAssignment) -> ReplayLoadPlan | None:
    """Return None if the model's code does more than pass the expert's bytes to loaders. Writes no slot."""
    tensors, raw = slots.map_expert(sample)
    versions = [tensor._version for tensor in tensors.values()]
    recorded: list[tuple[str, _TensorView | None, Mapping[str, object]]] = []

    def record(name: str, loaded_weight: torch.Tensor, /, *args: Any, **kwargs: Any) -> None:
        kwargs = dict(zip(LOADER_ARG_NAMES, args, strict=False), **kwargs)
        if (expert := kwargs.pop("expert_id", None)) is None:
            recorded.append((name, None, kwargs))
        elif expert == sample.expert:  # a fused tensor also loads the other experts
            recorded.append((name, _TensorView.find(loaded_weight, raw), kwargs))

    def load(scratch: RoutedExperts, rows: Mapping[int, int]) -> None:
        with contextlib.ExitStack() as stack:
            for name, parameter in scratch.named_parameters():
                if getattr(parameter, "weight_loader", None) is not None:
                    stack.enter_context(observe_loader(parameter, functools.partial(record, name)))
            slots.load_by_model(sample.layer, tensors.items(), scratch, rows)

    slots.build_with_loader(load, [sample])
    calls = tuple(_LoaderCall(name, view, kwargs) for name, view, kwargs in recorded if view is not None)
    complete = len(calls) == len(recorded) and {call.view.role for call in calls} == set(raw)
    unmodified = versions == [tensor._version for tensor in tensors.values()]
    return ReplayLoadPlan(tuple(raw), calls) if complete and unmodified else None
