"""Experts that a kernel computes with before it keeps them: a repair needs vLLM's loaders, but not the model's code.

That code walks the whole model and lists the names of all experts to load a single one, and reads in one thread. Yet
mostly it does no more than hand each tensor, or a part of it, to the loader of a parameter. A rank notes these calls
while it starts, once for each kind of layer, and makes them by itself in a repair. In each layer they have to give an
expert that the rank has loaded, which is another one than that they were noted with.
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
from elastic_daemon.rank.experts.checkpoint import Role, Stored
from elastic_daemon.rank.experts.expert_slots import ExpertSlots, SlotContent, loading_into

log = structlog.get_logger(__name__)

ARGUMENTS = ("weight_name", "shard_id", "expert_id", "return_success")
"""Of a loader, behind parameter and tensor."""


@dataclass(frozen=True)
class _View:
    """Of the bytes that an expert has in the checkpoint as `role`, those from `first` to `end`."""

    role: Role
    first: int
    end: int
    dtype: torch.dtype
    shape: tuple[int, ...]
    strides: tuple[int, ...]

    @classmethod
    def find(cls, tensor: torch.Tensor, stored: Stored) -> _View | None:
        """None for a tensor that was computed, or that reaches beyond the expert."""
        shape, strides = tuple(tensor.shape), tensor.stride()
        reach = 1 + sum((length - 1) * stride for length, stride in zip(shape, strides, strict=True))
        for role, whole in stored.items():
            first = tensor.data_ptr() - whole.data_ptr()
            end = first + reach * tensor.element_size()
            if tensor.device == whole.device and 0 <= first < end <= whole.nbytes:
                return cls(role, first, end, tensor.dtype, shape, strides)
        return None

    def of(self, stored: Stored) -> torch.Tensor:
        return stored[self.role][self.first : self.end].view(self.dtype).as_strided(self.shape, self.strides)


@dataclass(frozen=True)
class _Call:
    """Of the loader of a parameter. `options`: what it gets beside parameter, tensor and the number of the expert."""

    parameter: str
    view: _View
    options: Mapping[str, object]


@dataclass(frozen=True)
class LoaderCalls:
    roles: tuple[Role, ...]
    calls: tuple[_Call, ...]

    def fill(self, slots: ExpertSlots, stored: Mapping[SlotContent, Stored]) -> None:
        """Slots of one layer."""
        for content, weights in self._made(slots, stored).items():
            slots.fill(content, weights)

    def gives(self, slots: ExpertSlots, held: SlotContent, stored: Stored) -> bool:
        try:
            made = self._made(slots, {held: stored})[held]
        except (AssertionError, TypeError, ValueError, RuntimeError) as error:  # they want tensors on the host, say
            log.debug("loaders_refuse_calls", layer=held.layer, error=str(error))
            return False
        return slots.holds(held, made)

    def _made(
        self, slots: ExpertSlots, stored: Mapping[SlotContent, Stored]
    ) -> dict[SlotContent, dict[str, torch.Tensor]]:
        experts = {content.expert: own for content, own in stored.items()}

        def load(scratch: RoutedExperts, rows: Mapping[int, int]) -> None:
            with loading_into([scratch], [rows]):
                for expert, own in experts.items():
                    for call in self.calls:
                        parameter: Any = scratch.get_parameter(call.parameter)
                        parameter.weight_loader(parameter, call.view.of(own), expert_id=expert, **call.options)

        return slots.loaded_by(load, [*stored])


def proven_calls(slots: ExpertSlots, samples: Iterable[tuple[SlotContent, Stored]]) -> dict[int, LoaderCalls]:
    """By the layers for which they hold. `samples`: what a slot of each has. Needs the current vLLM config."""
    noted: dict[object, LoaderCalls | None] = {}
    proven = {}
    for held, stored in samples:
        if (kind := (slots.kind(held.layer), *stored)) not in noted:
            noted[kind] = _note(slots, SlotContent(held.layer, held.slot, int(held.expert == 0)))
        if (calls := noted[kind]) is not None and calls.roles == tuple(stored) and calls.gives(slots, held, stored):
            proven[held.layer] = calls
    return proven


def _note(slots: ExpertSlots, content: SlotContent) -> LoaderCalls | None:
    """None if the model's code does more to the expert than to call loaders with its bytes. No slot is written."""
    tensors, stored = slots.mapped(content)
    versions = [tensor._version for tensor in tensors.values()]
    noted: list[tuple[str, _View | None, Mapping[str, object]]] = []

    def noting(name: str, loader: Callable[..., Any]) -> Callable[..., Any]:
        @functools.wraps(loader)  # some code asks a loader what it can do, by its attributes
        def load(param: torch.nn.Parameter, loaded_weight: torch.Tensor, *names: Any, **rest: Any) -> Any:
            options = dict(zip(ARGUMENTS, names, strict=False), **rest)
            match options.pop("expert_id", None):
                case None:
                    noted.append((name, None, options))
                case content.expert:  # a tensor with all experts brings the others too
                    noted.append((name, _View.find(loaded_weight, stored), options))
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

    slots.loaded_by(load, [content])
    calls = tuple(_Call(name, view, options) for name, view, options in noted if view is not None)
    whole = len(calls) == len(noted) and {call.view.role for call in calls} == set(stored)
    untouched = versions == [tensor._version for tensor in tensors.values()]
    return LoaderCalls(tuple(stored), calls) if whole and untouched else None
