"""Where the parts of a LoRA adapter belong in vLLM's model.

An adapter is made for the weights of a checkpoint. As vLLM loads these, it puts the rows of some in another order and
others into two places, and it has several names for some layers. It does not do the same for adapters.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

import torch
from vllm.lora.lora_weights import LoRALayerWeights

SHARDS = {"q": 0, "k": 1, "v": 2}
"""Places of the parts of attention's layer. Those of other layers go by their number."""


def repeat_parts(model: torch.nn.Module, packed: Mapping[str, list[str]]) -> None:
    """Name a weight in each place of a layer that it is loaded into, as where the keys of attention are its values.

    `packed`: for layers that vLLM makes of several, the names of these.
    """
    for prefix, mapper in _with("hf_to_vllm_mapper", model):
        for source, (target, shards) in mapper.orig_to_new_stacked.items():
            if not isinstance(shards, list):
                continue
            for name, parts in packed.items():
                if name.startswith(prefix) and target in f"{name}.":
                    for shard in shards:
                        place = shard if isinstance(shard, int) else SHARDS[shard]
                        parts[place] = f"{name}.".replace(target, source, 1).removesuffix(".")


def known_names(
    model: torch.nn.Module, adapted: Mapping[str, torch.nn.Module], packed: Mapping[str, list[str]]
) -> dict[str, str]:
    """For each name of a layer that is `adapted`, or of a part of it, the one that vLLM looks for in an adapter.

    That is the first one that it met. In models that run by the code of transformers, the router and the shared experts
    come first as members of the expert layer, where no checkpoint has them.
    """
    first = {id(layer): name for name, layer in adapted.items()}
    known: dict[str, str] = {}
    for other, layer in model.named_modules(remove_duplicate=False):
        if (name := first.get(id(layer))) is not None:
            known[other] = name
            parent, others_parent = name.rpartition(".")[0], other.rpartition(".")[0]
            known |= {others_parent + part.removeprefix(parent): part for part in packed.get(name, ())}
    return known | {name: name for name in adapted}  # vLLM adapts the head in another module than that of its name


def reorder_rows(model: torch.nn.Module, changes: Mapping[str, LoRALayerWeights]) -> None:
    """As the model does with queries and keys, where its kernel turns other pairs by position than the checkpoint."""
    for prefix, reordered in _with("permute_qk_weight_for_rotary", model):
        for name, change in changes.items():
            if name.startswith(prefix):
                _, change.lora_b = reordered(f"{name}.weight", change.lora_b)


def _with(attribute: str, model: torch.nn.Module) -> Iterator[tuple[str, Any]]:
    """Of each part of the model that has it: how the names of its layers begin, and the attribute."""
    for name, module in model.named_modules():
        if (found := getattr(module, attribute, None)) is not None:
            yield name and f"{name}.", found
