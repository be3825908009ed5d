"""Where the parts of a LoRA adapter belong in vLLM's model.

An adapter is made for the weights of a checkpoint. As vLLM loads these, it puts the rows of some in another order and
others into two places, and it has several names for some layers. It does not do the same for adapters.
"""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any

import torch
from vllm.lora.layers.base_linear import BaseLinearLayerWithLoRA
from vllm.model_executor.layers.linear import LinearBase
from vllm.model_executor.layers.vocab_parallel_embedding import VocabParallelEmbedding

from elastic_daemon import patches
from elastic_daemon.checkpoint.expert_copies import as_bytes
from elastic_daemon.errors import ConfigError

QKV_SHARD_INDEX = {"q": 0, "k": 1, "v": 2}
"""Places of the parts of attention's layer. Those of other layers go by their number."""


def expand_shared_shards(model: torch.nn.Module, packed: Mapping[str, list[str]]) -> None:
    """Name a weight in each place of a layer that it is loaded into, as where the keys of attention are its values.

    `packed`: for layers that vLLM makes of several, the names of these.
    """
    for prefix, mapper in _find_module_attrs("hf_to_vllm_mapper", model):
        for source, (target, shards) in mapper.orig_to_new_stacked.items():
            if not isinstance(shards, list):
                continue
            for name, parts in packed.items():
                if name.startswith(prefix) and target in f"{name}.":
                    for shard in shards:
                        place = shard if isinstance(shard, int) else QKV_SHARD_INDEX[shard]
                        parts[place] = f"{name}.".replace(target, source, 1).removesuffix(".")


def resolve_layer_aliases(
    model: torch.nn.Module, lora_layers: Mapping[str, torch.nn.Module], packed: Mapping[str, list[str]]
) -> dict[str, str]:
    """For each name of a layer that is `adapted`, or of a part of it, the one that vLLM looks for in an adapter.

    That is the first one that it met. In models that run by the code of transformers, the router and the shared experts
    come first as members of the expert layer, where no checkpoint has them.
    """
    first = {id(layer): name for name, layer in lora_layers.items()}
    known: dict[str, str] = {}
    for other, layer in model.named_modules(remove_duplicate=False):
        if (name := first.get(id(layer))) is not None:
            known[other] = name
            parent, others_parent = name.rpartition(".")[0], other.rpartition(".")[0]
            known |= {others_parent + part.removeprefix(parent): part for part in packed.get(name, ())}
    return known | {name: name for name in lora_layers}  # vLLM adapts the head in another module than that of its name


def make_row_permuter(model: torch.nn.Module) -> Callable[[str, torch.Tensor], torch.Tensor]:
    """Reorders the rows of a layer, given with its name, as the model does with queries and keys where its kernel turns
    other pairs by position than the checkpoint."""
    found = list(_find_module_attrs("permute_qk_weight_for_rotary", model))

    def in_order(name: str, rows: torch.Tensor) -> torch.Tensor:
        for prefix, reordered in found:
            if name.startswith(prefix):
                _, rows = reordered(f"{name}.weight", rows)
        return rows

    return in_order


def check_weights_unmodified(
    model: torch.nn.Module,
    layers: Iterable[torch.nn.Module],
    weights: Iterable[tuple[str, torch.Tensor]],
    find_adapter: Callable[[str], tuple[str, str] | None],
) -> Iterator[tuple[str, torch.Tensor]]:
    """`weights`, as they come. Raises ConfigError if one that an adapter changes gets into `layers` with other values.

    `find_adapter`: for the name of a tensor, an adapter that changes it and the model's name of its layer.
    What arrives with another shape or type was cut up or converted, and is not judged.
    """
    in_order = make_row_permuter(model)
    arrived: list[tuple[torch.Tensor, torch.Tensor]] = []  # what a loader has got, and what has become of it

    def noting(loader: Callable[..., Any], shards: int) -> Callable[..., Any]:
        @functools.wraps(loader)  # some code asks a loader what it can do, by its attributes
        def load(param: torch.nn.Parameter, loaded_weight: torch.Tensor, *names: Any, **rest: Any) -> Any:
            result = loader(param, loaded_weight, *names, **rest)
            # A loader may alter it too, which shows where the parameter is all of it and nothing else.
            whole = shards == 1 and param.shape == loaded_weight.shape and param.is_floating_point()
            arrived.append((loaded_weight, param.data if whole else loaded_weight))
            return result

        return load

    with contextlib.ExitStack() as stack:
        for layer in layers:
            weight: Any = getattr(layer, "weight", None)
            if isinstance(layer, LinearBase | VocabParallelEmbedding) and hasattr(weight, "weight_loader"):
                loader = noting(weight.weight_loader, layer.tp_size)
                stack.enter_context(patches.applied("lora.observe_loading", weight, weight_loader=loader))
        for name, stored in weights:
            yield name, stored  # the model's code loads it before it asks for the next one
            alike = [kept for got, kept in arrived if (got.shape, got.dtype) == (stored.shape, stored.dtype)]
            arrived.clear()
            if alike and (found := find_adapter(name)):
                adapter, its_layer = found
                due = in_order(its_layer, stored)
                if not any(one is due or torch.equal(as_bytes(one), as_bytes(due.to(one))) for one in alike):
                    raise ConfigError(
                        f"--lora-modules {adapter}: vLLM alters {name} as it loads it, and would not alter the adapter "
                        "alike; merge the adapter into the model"
                    )


@contextlib.contextmanager
def track_bypassed_layers() -> Iterator[set[torch.nn.Module]]:
    """Afterwards has the adapted layers whose weight was taken meanwhile, and whose adapters were not.

    Code of some models hands a weight to a kernel of its own. Some of it then adds the adapters by itself.
    """
    found: set[torch.nn.Module] = set()
    asked: dict[str, set[torch.nn.Module]] = {"weight": set(), "lora_b_stacked": set()}

    def noting(layer: torch.nn.Module, name: str) -> Any:
        if name in asked:
            asked[name].add(layer)
        return object.__getattribute__(layer, name)

    with patches.applied("lora.observe_reads", BaseLinearLayerWithLoRA, __getattribute__=noting):
        yield found
    found |= asked["weight"] - asked["lora_b_stacked"]


def _find_module_attrs(attribute: str, model: torch.nn.Module) -> Iterator[tuple[str, Any]]:
    """Of each part of the model that has it: how the names of its layers begin, and the attribute."""
    for name, module in model.named_modules():
        if (found := getattr(module, attribute, None)) is not None:
            yield name and f"{name}.", found
