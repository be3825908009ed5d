"""Hooks into vLLM's weight loaders that place experts in arbitrary slots and share activation scales."""

import contextlib
import functools
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any

import torch
from vllm.lora.layers import BaseLayerWithLoRA
from vllm.model_executor.layers.fused_moe.routed_experts import RoutedExperts

from elastic_daemon import patches
from elastic_daemon.patches.overrides import override_attrs

ActivationScales = Mapping[str, float]  # shared by all experts of a layer, by parameter name

SCALE_REDUCERS: Mapping[str, Callable[[Iterable[float]], float]] = {
    "w13_input_scale": max,
    "w2_input_scale": max,
    "w13_input_global_scale": min,  # global scales are divisors
    "w2_input_global_scale": min,
}


def observe_loader(parameter: Any, on_call: Callable[..., None]) -> contextlib.AbstractContextManager[None]:
    """Call `on_call(loaded_weight, *args, **kwargs)` before each call of the parameter's weight loader."""
    loader = parameter.weight_loader

    @functools.wraps(loader)  # some models inspect a loader's attributes
    def load(param: torch.nn.Parameter, loaded_weight: torch.Tensor, *args: Any, **kwargs: Any) -> Any:
        on_call(loaded_weight, *args, **kwargs)
        return loader(param, loaded_weight, *args, **kwargs)

    return patches.applied("loading.observe_experts", parameter, weight_loader=load)


@contextlib.contextmanager
def record_activation_scales(layers: Sequence[RoutedExperts]) -> Iterator[list[ActivationScales]]:
    """Wrap a load of the whole checkpoint. On exit, the yielded list has the scales of each layer.

    A kernel quantizes tokens once for all experts, so a layer uses the largest of its experts' scales. vLLM finds it
    with a collective while loading. Here ranks load at different times, but each sees the whole checkpoint once.
    """
    seen: list[dict[str, list[float]]] = [defaultdict(list) for _ in layers]
    scales: list[ActivationScales] = []

    def record(values: dict[str, list[float]], name: str, loaded_weight: torch.Tensor, /, *_: Any, **__: Any) -> None:
        values[name] += map(float, loaded_weight.flatten())

    with contextlib.ExitStack() as stack:
        for layer, values in zip(layers, seen, strict=True):
            for name, parameter in layer.named_parameters():
                if name in SCALE_REDUCERS:
                    stack.enter_context(observe_loader(parameter, functools.partial(record, values, name)))
        yield scales
    scales += [{name: SCALE_REDUCERS[name](values[name]) for name in values} for values in seen]


def apply_activation_scales(layer: RoutedExperts, scales: ActivationScales) -> contextlib.AbstractContextManager[None]:
    """Give all experts `scales`. While the returned context is active, vLLM's post-processing skips its collective."""
    for name, value in scales.items():
        layer.get_parameter(name).data.fill_(value)
    if not scales:
        return contextlib.nullcontext()
    return override_attrs(layer.moe_config.moe_parallel_config, enable_eplb=False)


@contextlib.contextmanager
def hide_lora_layers(model: torch.nn.Module) -> Iterator[None]:
    """Unwrap the adapted layers. If there are any, some models look for their experts in a LoRA wrapper too."""
    with contextlib.ExitStack() as stack:
        for parent in list(model.modules()):
            children = parent._modules.items()
            adapted = {name: layer.base_layer for name, layer in children if isinstance(layer, BaseLayerWithLoRA)}
            if adapted:
                stack.enter_context(override_attrs(parent, **adapted))
        yield


@contextlib.contextmanager
def redirect_expert_loads(
    layer: RoutedExperts, slots: Mapping[int, int], on_expert: Callable[[int], None] = lambda _: None
) -> Iterator[None]:
    """Make vLLM's loaders put logical expert e into slot `slots[e]`, and skip the experts that `slots` lacks.

    The loaders ask their layer for the slot of each physical expert, and the first physical ids are the logical ones.
    Answering from `slots` allows any placement with any checkpoint layout. Each lookup calls `on_expert(e)`.
    """
    num_experts = layer.moe_config.num_logical_experts

    def get_slot(expert: int) -> int:
        if expert >= num_experts:
            return -1
        on_expert(expert)
        return slots.get(expert, -1)

    # Hide vLLM's own map, or some models would use it to select experts from a fused tensor.
    vllm_map, layer._buffers["_expert_map"] = layer._buffers["_expert_map"], None
    with contextlib.ExitStack() as stack:
        stack.callback(layer._buffers.__setitem__, "_expert_map", vllm_map)
        stack.enter_context(
            patches.applied("loading.expert_slots", layer, _map_global_expert_id_to_local_expert_id=get_slot)
        )
        for parameter in (p for p in layer.parameters() if "weight_loader" in vars(p)):
            loader = parameter.weight_loader
            load = functools.update_wrapper(functools.partial(_load_per_expert, loader, num_experts), loader)
            stack.enter_context(patches.applied("loading.expert_slots", parameter, weight_loader=load))
        yield


def _load_per_expert(
    loader: Callable[..., Any],
    num_experts: int,
    param: torch.nn.Parameter,
    loaded_weight: torch.Tensor,
    *args: Any,
    expert_id: int | None = None,
    **kwargs: Any,
) -> Any:
    """Split a fused tensor of all experts, which the loader would copy into consecutive slots from slot 0."""
    if expert_id is None:
        return loader(param, loaded_weight, *args, **kwargs)
    if loaded_weight.dim() == param.dim() == 3 and len(loaded_weight) == num_experts:
        return [loader(param, row, *args, expert_id=expert, **kwargs) for expert, row in enumerate(loaded_weight)][-1]
    return loader(param, loaded_weight, *args, expert_id=expert_id, **kwargs)
