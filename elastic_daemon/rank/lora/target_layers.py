"""Decides whether a LoRA adapter targets only layers that can be adapted. Imports neither vLLM nor torch.

An expert's LoRA weights would have to move with it between slots, ranks and host copies, but vLLM stores them
separately, in the expert order of a fixed group. So MoE layers are never adapted.
"""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field

MAX_NAMES_IN_MESSAGE = 2


@dataclass(frozen=True)
class LayerShape:
    in_features: int
    out_features: int

    def __str__(self) -> str:
        return f"{self.in_features} inputs and {self.out_features} outputs"


@dataclass(frozen=True)
class LoRATargets:
    """A model's layers by name, classified by whether an adapter may target them."""

    dense: Mapping[str, LayerShape | None]  # adaptable layers; None if the shape is unknown
    experts: Collection[str]
    custom_sharded: Collection[str] = ()  # with a tensor-parallel sharding that vLLM does not apply to adapters
    encoder_prefixes: tuple[str, ...] = ()  # of multimodal encoders, which vLLM does not adapt
    refused: dict[str, str] = field(default_factory=dict)  # with the reasons, as loading and the warm-up find them


def find_incompatibility(
    adapter_layers: Mapping[str, LayerShape], layers: LoRATargets, *, text_only: bool = False
) -> str | None:
    """Return why the adapter cannot be served, or None. `text_only` means that no request reaches the encoders."""
    encoders = sorted(name for name in adapter_layers if name.startswith(layers.encoder_prefixes))
    if encoders and not text_only:
        return (
            f"the adapter targets multimodal encoder layers ({format_layer_names(encoders)}), which vLLM does not "
            "adapt; merge that part into the model, or serve text only with --language-model-only"
        )
    adapter_layers = {name: shape for name, shape in adapter_layers.items() if name not in encoders}
    unknown = sorted(adapter_layers.keys() - layers.dense.keys())
    if experts := [name for name in unknown if any(f"{name}.".startswith(f"{moe}.") for moe in layers.experts)]:
        return (
            f"the adapter targets experts ({format_layer_names(experts)}), which move between ranks without their "
            "LoRA weights; only attention and other dense layers are supported"
        )
    if sharded := [name for name in unknown if name in layers.custom_sharded]:
        return (
            f"the adapter targets layers with custom sharding ({format_layer_names(sharded)}), which vLLM does not "
            "apply to adapters; serve it with --tensor-parallel-size 1"
        )
    if unknown:
        return f"the adapter targets layers that the model lacks or vLLM cannot adapt: {format_layer_names(unknown)}"
    for name, shape in adapter_layers.items():
        if name in layers.refused:
            return layers.refused[name]
        if (expected := layers.dense[name]) is not None and expected != shape:
            return f"the adapter is for another model: {name} has {shape} in the adapter, but {expected} in the model"
    return None if adapter_layers else "the adapter targets no layer"


def format_layer_names(names: Sequence[str]) -> str:
    more = len(names) - MAX_NAMES_IN_MESSAGE
    return ", ".join(names[:MAX_NAMES_IN_MESSAGE]) + (f" and {more} more" if more > 0 else "")
