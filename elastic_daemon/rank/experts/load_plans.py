"""Experts that a kernel computes with before it keeps them: a repair needs vLLM's loaders, but not the model's code.

That code walks the whole model and lists the names of all experts to load a single one, and reads in one thread. Yet
mostly it does no more than hand each tensor, or a part of it, to the loader of a parameter. A rank notes these calls
while it starts, once for each kind of layer, and makes them by itself in a repair. In each layer they have to give an
expert that the rank has loaded, which is another one than that they were noted with.

Experts whose slots have the bytes of the checkpoint, at most in another order: a repair needs no loader for them.

vLLM's loaders read in one thread, and their Python alone takes longer than the bytes would. But many kernels take
weights as they are published, or with their rows shuffled. A rank finds that out while it starts, and knows no names
of formats. For each kind of layer it gives the loaders random bits in place of an expert, and looks where each block of
them ends up. Real weights would prove less: a kernel that raises tiny scales, say, changes few experts. The recipe has
to hold for zeros, too, and in each layer for an expert that the rank has loaded.
"""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from typing import Any

import structlog
import torch
from vllm.model_executor.layers.fused_moe.routed_experts import RoutedExperts

from elastic_daemon import patches
from elastic_daemon.checkpoint.expert_copies import WORD_BYTES, Weights, as_bytes
from elastic_daemon.rank.experts.checkpoint import RawExpert, TensorRole
from elastic_daemon.rank.experts.slots import ExpertSlots, SlotAssignment, redirect_expert_loads

log = structlog.get_logger(__name__)

BLOCK_BYTES = 128
"""What stays together. No tensor may have less: a few random numbers prove nothing."""


@dataclass(frozen=True)
class PermutationLoadPlan:
    """`blocks`: for each parameter of a slot, which of the tensors of `roles` it has, counted through all of these."""

    roles: tuple[TensorRole, ...]
    blocks: Mapping[str, torch.Tensor]

    def fill(self, slots: ExpertSlots, stored: Mapping[SlotAssignment, RawExpert]) -> None:
        for content, own in stored.items():
            self._write(slots.get_slot_weights(content.layer, content.slot), own)

    def _write(self, slot: Weights, stored: RawExpert) -> None:
        source = _concat_blocks(stored[role] for role in self.roles)
        for name, blocks in self.blocks.items():
            torch.index_select(source, 0, blocks, out=_as_blocks(slot[name]))

    def reproduces(self, slot: Weights, stored: RawExpert) -> bool:
        made = {name: torch.empty_like(as_bytes(weights)) for name, weights in slot.items()}
        self._write(made, stored)
        return all(torch.equal(made[name], as_bytes(weights)) for name, weights in slot.items())


def _as_blocks(tensor: torch.Tensor) -> torch.Tensor:
    return as_bytes(tensor).view(torch.int64).view(-1, BLOCK_BYTES // WORD_BYTES)


def _concat_blocks(tensors: Iterable[torch.Tensor]) -> torch.Tensor:
    return torch.cat([_as_blocks(tensor) for tensor in tensors])


def build_permutation_plans(
    slots: ExpertSlots, samples: Iterable[tuple[SlotAssignment, RawExpert]]
) -> dict[int, PermutationLoadPlan]:
    """Of the layers that have one. `samples`: what a slot of each has. Needs the current vLLM config to be set."""
    learnt: dict[object, PermutationLoadPlan | None] = {}
    recipes = {}
    for content, stored in samples:
        slot = slots.get_slot_weights(content.layer, content.slot)
        if _may_be_permutation(slot, stored):
            if (kind := (slots.get_layer_kind(content.layer), *stored)) not in learnt:
                learnt[kind] = _infer_permutation(slots, content, stored)
            if (recipe := learnt[kind]) is not None and recipe.reproduces(slot, stored):
                recipes[content.layer] = recipe
    return recipes


def _may_be_permutation(slot: Weights, stored: RawExpert) -> bool:
    """Loaders that compute with weights get no random bits, which may be indices to them."""
    tensors = [*slot.values(), *stored.values()]
    if not stored or not all(it.is_contiguous() and it.nbytes and it.nbytes % BLOCK_BYTES == 0 for it in tensors):
        return False
    held, source = _concat_blocks(slot.values()), _concat_blocks(stored.values())
    return len(held) == len(source) and torch.equal(held.sum(0), source.sum(0))


def _infer_permutation(slots: ExpertSlots, content: SlotAssignment, template: RawExpert) -> PermutationLoadPlan | None:
    generator = torch.Generator(slots.device).manual_seed(0)  # of its own: others may rely on the common one
    random = {role: torch.empty_like(stored).random_(generator=generator) for role, stored in template.items()}
    zeros = {role: torch.zeros_like(stored) for role, stored in template.items()}
    try:
        from_random, from_zeros = (slots.build_from_bytes(content, stored) for stored in (random, zeros))
    except (AssertionError, ValueError, RuntimeError) as error:  # so they do look at the numbers
        log.debug("loaders_judge_weights", layer=content.layer, error=str(error))
        return None
    first_words, order = _concat_blocks(random.values())[:, 0].contiguous().sort()
    blocks = {
        name: order[torch.searchsorted(first_words[:-1], _as_blocks(weights)[:, 0].contiguous())]
        for name, weights in from_random.items()
    }
    recipe = PermutationLoadPlan(tuple(template), blocks)
    return recipe if recipe.reproduces(from_random, random) and recipe.reproduces(from_zeros, zeros) else None


LOADER_ARG_NAMES = ("weight_name", "shard_id", "expert_id", "return_success")
"""Of a loader, behind parameter and tensor."""


@dataclass(frozen=True)
class _TensorView:
    """Of the bytes that an expert has in the checkpoint as `role`, those from `first` to `end`."""

    role: TensorRole
    first: int
    end: int
    dtype: torch.dtype
    shape: tuple[int, ...]
    strides: tuple[int, ...]

    @classmethod
    def find(cls, tensor: torch.Tensor, stored: RawExpert) -> _TensorView | None:
        """None for a tensor that was computed, or that reaches beyond the expert."""
        shape, strides = tuple(tensor.shape), tensor.stride()
        reach = 1 + sum((length - 1) * stride for length, stride in zip(shape, strides, strict=True))
        for role, whole in stored.items():
            first = tensor.data_ptr() - whole.data_ptr()
            end = first + reach * tensor.element_size()
            if tensor.device == whole.device and 0 <= first < end <= whole.nbytes:
                return cls(role, first, end, tensor.dtype, shape, strides)
        return None

    def apply(self, stored: RawExpert) -> torch.Tensor:
        return stored[self.role][self.first : self.end].view(self.dtype).as_strided(self.shape, self.strides)


@dataclass(frozen=True)
class _LoaderCall:
    """Of the loader of a parameter. `options`: what it gets beside parameter, tensor and the number of the expert."""

    parameter: str
    view: _TensorView
    kwargs: Mapping[str, object]


@dataclass(frozen=True)
class ReplayLoadPlan:
    roles: tuple[TensorRole, ...]
    calls: tuple[_LoaderCall, ...]

    def fill(self, slots: ExpertSlots, stored: Mapping[SlotAssignment, RawExpert]) -> None:
        """Slots of one layer."""
        for content, weights in self._replay(slots, stored).items():
            slots.fill(content, weights)

    def reproduces(self, slots: ExpertSlots, held: SlotAssignment, stored: RawExpert) -> bool:
        try:
            made = self._replay(slots, {held: stored})[held]
        except (AssertionError, TypeError, ValueError, RuntimeError) as error:  # they want tensors on the host, say
            log.debug("loaders_refuse_calls", layer=held.layer, error=str(error))
            return False
        return slots.slot_equals(held, made)

    def _replay(
        self, slots: ExpertSlots, stored: Mapping[SlotAssignment, RawExpert]
    ) -> dict[SlotAssignment, dict[str, torch.Tensor]]:
        experts = {content.expert: own for content, own in stored.items()}

        def load(scratch: RoutedExperts, rows: Mapping[int, int]) -> None:
            with redirect_expert_loads([scratch], [rows]):
                for expert, own in experts.items():
                    for call in self.calls:
                        parameter: Any = scratch.get_parameter(call.parameter)
                        parameter.weight_loader(parameter, call.view.apply(own), expert_id=expert, **call.kwargs)

        return slots.build_with_loader(load, [*stored])


def build_replay_plans(
    slots: ExpertSlots, samples: Iterable[tuple[SlotAssignment, RawExpert]]
) -> dict[int, ReplayLoadPlan]:
    """By the layers for which they hold. `samples`: what a slot of each has. Needs the current vLLM config."""
    noted: dict[object, ReplayLoadPlan | None] = {}
    proven = {}
    for held, stored in samples:
        if (kind := (slots.get_layer_kind(held.layer), *stored)) not in noted:
            noted[kind] = _record_loader_calls(slots, SlotAssignment(held.layer, held.slot, int(held.expert == 0)))
        if (
            (calls := noted[kind]) is not None
            and calls.roles == tuple(stored)
            and calls.reproduces(slots, held, stored)
        ):
            proven[held.layer] = calls
    return proven


def _record_loader_calls(slots: ExpertSlots, content: SlotAssignment) -> ReplayLoadPlan | None:
    """None if the model's code does more to the expert than to call loaders with its bytes. No slot is written."""
    tensors, stored = slots.map_expert(content)
    versions = [tensor._version for tensor in tensors.values()]
    noted: list[tuple[str, _TensorView | None, Mapping[str, object]]] = []

    def noting(name: str, loader: Callable[..., Any]) -> Callable[..., Any]:
        @functools.wraps(loader)  # some code asks a loader what it can do, by its attributes
        def load(param: torch.nn.Parameter, loaded_weight: torch.Tensor, *names: Any, **rest: Any) -> Any:
            options = dict(zip(LOADER_ARG_NAMES, names, strict=False), **rest)
            match options.pop("expert_id", None):
                case None:
                    noted.append((name, None, options))
                case content.expert:  # a tensor with all experts brings the others too
                    noted.append((name, _TensorView.find(loaded_weight, stored), options))
            return loader(param, loaded_weight, *names, **rest)

        return load

    def load(scratch: RoutedExperts, rows: Mapping[int, int]) -> None:
        with contextlib.ExitStack() as stack:
            for name, parameter in scratch.named_parameters():
                if (loader := getattr(parameter, "weight_loader", None)) is not None:
                    stack.enter_context(
                        patches.applied("loading.observe_experts", parameter, weight_loader=noting(name, loader))
                    )
            slots.load_by_model(content.layer, tensors.items(), scratch, rows)

    slots.build_with_loader(load, [content])
    calls = tuple(_LoaderCall(name, view, options) for name, view, options in noted if view is not None)
    whole = len(calls) == len(noted) and {call.view.role for call in calls} == set(stored)
    untouched = versions == [tensor._version for tensor in tensors.values()]
    return ReplayLoadPlan(tuple(stored), calls) if whole and untouched else None
