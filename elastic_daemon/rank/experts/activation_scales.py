"""Scales of activations that all experts of a layer share, found by each rank alone.

A kernel quantizes tokens once, for whichever experts get them, so that one scale has to do for all. Checkpoints have
one for each expert, and the largest is taken. In vLLM each rank looks at its own experts, and all agree in a collective
while they load. Here ranks load at different times. But each one sees the whole checkpoint once.
"""

from __future__ import annotations

import contextlib
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any

import torch
from vllm.model_executor.layers.fused_moe.routed_experts import RoutedExperts

from elastic_daemon import patches
from elastic_daemon.vllm_compat.changed import changed

Scales = Mapping[str, float]
"""What all experts of a layer share, by the name of the parameter."""

WIDEST: Mapping[str, Callable[[Iterable[float]], float]] = {
    "w13_input_scale": max,
    "w2_input_scale": max,
    "w13_input_global_scale": min,  # one that divides
    "w2_input_global_scale": min,
}


@contextlib.contextmanager
def noting(layers: Sequence[RoutedExperts]) -> Iterator[list[Scales]]:
    """While the whole checkpoint is loaded: yields what the layers have, once they are."""
    seen: list[dict[str, list[torch.Tensor]]] = [defaultdict(list) for _ in layers]
    found: list[Scales] = []
    with contextlib.ExitStack() as stack:
        for layer, values in zip(layers, seen, strict=True):
            for name, parameter in layer.named_parameters():
                if name in WIDEST:
                    stack.enter_context(_noted(parameter, values[name]))
        yield found
    found += [
        {
            name: WIDEST[name](float(one) for value in values for one in value.flatten())
            for name, values in named.items()
            if values
        }
        for named in seen
    ]


def _noted(parameter: Any, values: list[torch.Tensor]) -> contextlib.AbstractContextManager[None]:
    loader = parameter.weight_loader

    def load(param: torch.nn.Parameter, loaded_weight: torch.Tensor, *names: Any, **rest: Any) -> Any:
        values.append(loaded_weight)
        return loader(param, loaded_weight, *names, **rest)

    return patches.applied("loading.observe_experts", parameter, weight_loader=load)


@contextlib.contextmanager
def shared(layer: RoutedExperts, scales: Scales) -> Iterator[None]:
    """While a layer that has just been loaded is brought into the layout of its kernel: all its experts have `scales`,
    and vLLM asks no other rank for them."""
    if not scales:
        yield
        return
    for name, value in scales.items():
        layer.get_parameter(name).data.fill_(value)
    with changed(layer.moe_config.moe_parallel_config, enable_eplb=False):
        yield
