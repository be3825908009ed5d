"""Which layers of a model LoRA adapters may change here. Pure.

What an adapter adds to an expert would have to move with that expert: to another slot, to another rank, into a copy in
host memory. vLLM keeps it elsewhere, in the order of the experts of a fixed group. So expert layers stay as they are.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass

MAX_NAMES_IN_MESSAGE = 2
"""Layers that a message names."""


@dataclass(frozen=True)
class LayerShape:
    """How many numbers a layer takes and gives for each token."""

    in_features: int
    out_features: int

    def __str__(self) -> str:
        return f"{self.in_features} inputs and {self.out_features} outputs"


@dataclass(frozen=True)
class LoRATargets:
    """Layers of a model by name. `dense`: those that an adapter may change, None for a size that is not known.
    `experts`: those with experts. `split`: those that the processes of a rank share in a way of their own, which vLLM
    does not follow with adapters. `encoders`: how the names begin of those that read pictures or sounds, which vLLM
    leaves without adapters."""

    dense: Mapping[str, LayerShape | None]
    experts: Collection[str]
    custom_sharded: Collection[str] = ()
    encoder_prefixes: tuple[str, ...] = ()


def find_incompatibility(
    adapter_layers: Mapping[str, LayerShape], layers: LoRATargets, *, text_only: bool = False
) -> str | None:
    """Why an adapter that changes these layers cannot be served; None: it can. `text_only`: no request reaches the
    encoders."""
    encoders = sorted(name for name in adapter_layers if name.startswith(layers.encoder_prefixes))
    if encoders and not text_only:
        return (
            f"it changes layers that read pictures or sounds ({format_layer_names(encoders)}), and these would "
            "stay as they are; "
            "merge that part into the model, or serve text alone with --language-model-only"
        )
    adapter_layers = {name: size for name, size in adapter_layers.items() if name not in encoders}
    unknown = sorted(adapter_layers.keys() - layers.dense.keys())
    experts = [name for name in unknown if any(name == one or name.startswith(f"{one}.") for one in layers.experts)]
    if experts:
        return (
            f"it changes experts ({format_layer_names(experts)}), which move between ranks, and what it adds to "
            "them would not; "
            "only adapters of attention and other dense layers are served"
        )
    if split := [name for name in unknown if name in layers.custom_sharded]:
        return (
            f"it changes layers ({format_layer_names(split)}) that processes of a rank share in a way of their "
            "own, and vLLM would "
            "share out the adapter otherwise; it can be served with --tensor-parallel-size 1"
        )
    if unknown:
        return f"it changes what this model does not have, or vLLM cannot adapt: {format_layer_names(unknown)}"
    for name, size in adapter_layers.items():
        if (own := layers.dense[name]) is not None and own != size:
            return f"it was made for another model: its {name} has {size}, and here it has {own}"
    return None if adapter_layers else "it changes no layer"


def format_layer_names(names: Sequence[str]) -> str:
    more = len(names) - MAX_NAMES_IN_MESSAGE
    return ", ".join(names[:MAX_NAMES_IN_MESSAGE]) + (f" and {more} more" if more > 0 else "")
