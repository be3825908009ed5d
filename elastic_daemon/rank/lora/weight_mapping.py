"""Maps the weights of a LoRA adapter to the layers of vLLM's model.

An adapter is trained against a checkpoint. While loading that checkpoint, vLLM permutes the rows of some weights, loads
others into two places, and has several names for some layers. It does none of this for adapters.

Output matches the merged checkpoint, so it differs from stock vLLM's where that misplaces or drops adapter weights:
Llama 4, dots.llm1, Solar Open, Gemma 4 with 0.32, and the embedding and LM head with 0.36's defaults.
"""

import contextlib
import functools
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any

import torch
from vllm.lora.layers.base_linear import BaseLinearLayerWithLoRA
from vllm.model_executor.layers.linear import LinearBase
from vllm.model_executor.layers.vocab_parallel_embedding import VocabParallelEmbedding

from elastic_daemon import patches
from elastic_daemon.node.expert_copies.files import as_bytes

QKV_SHARD_INDEX = {"q": 0, "k": 1, "v": 2}  # other packed layers use integer shard ids


def expand_shared_shards(model: torch.nn.Module, packed: Mapping[str, list[str]]) -> None:
    """Update `packed` to name a weight at every shard that it is loaded into, as when attention's K is also its V."""
    for prefix, mapper in _find_module_attrs("hf_to_vllm_mapper", model):
        for source, (target, shards) in mapper.orig_to_new_stacked.items():
            if not isinstance(shards, list):
                continue
            for name, parts in packed.items():
                if name.startswith(prefix) and target in f"{name}.":
                    for shard in shards:
                        index = shard if isinstance(shard, int) else QKV_SHARD_INDEX[shard]
                        parts[index] = f"{name}.".replace(target, source, 1).removesuffix(".")


def resolve_layer_aliases(
    model: torch.nn.Module, lora_layers: Mapping[str, torch.nn.Module], packed: Mapping[str, list[str]]
) -> dict[str, str]:
    """Map every name of a LoRA layer, or of its packed parts, to the name that vLLM looks up in an adapter.

    vLLM uses the first name that it finds. With the Transformers backend, the router and shared experts first appear
    inside the MoE layer, where no checkpoint has them.
    """
    canonical = {id(layer): name for name, layer in lora_layers.items()}
    aliases: dict[str, str] = {}
    for alias, layer in model.named_modules(remove_duplicate=False):
        if (name := canonical.get(id(layer))) is not None:
            aliases[alias] = name
            parent, alias_parent = name.rpartition(".")[0], alias.rpartition(".")[0]
            aliases |= {alias_parent + part.removeprefix(parent): part for part in packed.get(name, ())}
    return aliases | {name: name for name in lora_layers}  # the LoRA layer named "lm_head" is not that module


def make_row_permuter(model: torch.nn.Module) -> Callable[[str, torch.Tensor], torch.Tensor]:
    """Return `permute(layer_name, rows)`, which reorders Q and K rows as the model does for its rotary embedding."""
    permuters = list(_find_module_attrs("permute_qk_weight_for_rotary", model))

    def permute(name: str, rows: torch.Tensor) -> torch.Tensor:
        for prefix, permuter in permuters:
            if name.startswith(prefix):
                _, rows = permuter(f"{name}.weight", rows)
        return rows

    return permute


def check_weights_unmodified(
    model: torch.nn.Module,
    layers: Iterable[torch.nn.Module],
    weights: Iterable[tuple[str, torch.Tensor]],
    find_layer: Callable[[str], str | None],
    refuse: Callable[[str, str], None],
) -> Iterator[tuple[str, torch.Tensor]]:
    """Yield `weights`, and call `refuse(layer name, reason)` for each that reaches `layers` with other values.

    `find_layer` maps a tensor name to its layer's, or to None if no adapter can target it. Tensors that arrive with
    another shape or dtype were split or converted, and are not checked.
    """
    permute = make_row_permuter(model)
    loads: list[tuple[torch.Tensor, torch.Tensor]] = []  # (a loader's input, the stored result)

    def observe(loader: Callable[..., Any], tp_size: int) -> Callable[..., Any]:
        @functools.wraps(loader)  # some models inspect a loader's attributes
        def load(param: torch.nn.Parameter, loaded_weight: torch.Tensor, *args: Any, **kwargs: Any) -> Any:
            result = loader(param, loaded_weight, *args, **kwargs)
            # The loader may modify the weight too, which is visible only if the parameter holds exactly this weight.
            is_whole = tp_size == 1 and param.shape == loaded_weight.shape and param.is_floating_point()
            loads.append((loaded_weight, param.data if is_whole else loaded_weight))
            return result

        return load

    with contextlib.ExitStack() as stack:
        for layer in layers:
            weight: Any = getattr(layer, "weight", None)
            if isinstance(layer, LinearBase | VocabParallelEmbedding) and hasattr(weight, "weight_loader"):
                loader = observe(weight.weight_loader, layer.tp_size)
                stack.enter_context(patches.applied("lora.observe_loading", weight, weight_loader=loader))
        for name, tensor in weights:
            yield name, tensor  # the model loads each tensor before it requests the next
            results = [result for given, result in loads if (given.shape, given.dtype) == (tensor.shape, tensor.dtype)]
            loads.clear()
            if results and (layer_name := find_layer(name)):
                expected = permute(layer_name, tensor)
                if not any(r is expected or torch.equal(as_bytes(r), as_bytes(expected.to(r))) for r in results):
                    reason = f"vLLM transforms {name} while loading it, but would not transform the adapter"
                    refuse(layer_name, f"{reason}; merge the adapter into the model")


@contextlib.contextmanager
def track_bypassed_layers() -> Iterator[set[torch.nn.Module]]:
    """Yield a set that, on exit, has the LoRA layers whose base weight was read but whose adapters were not.

    Some models pass a base weight to a custom kernel, and only some of those apply the adapters themselves.
    """
    bypassed: set[torch.nn.Module] = set()
    reads: dict[str, set[torch.nn.Module]] = {"weight": set(), "lora_b_stacked": set()}

    def getattribute(layer: torch.nn.Module, name: str) -> Any:
        if name in reads:
            reads[name].add(layer)
        return object.__getattribute__(layer, name)

    with patches.applied("lora.observe_reads", BaseLinearLayerWithLoRA, __getattribute__=getattribute):
        yield bypassed
    bypassed |= reads["weight"] - reads["lora_b_stacked"]


def _find_module_attrs(attribute: str, model: torch.nn.Module) -> Iterator[tuple[str, Any]]:
    """Yield the name prefix and the attribute's value for each submodule that has the attribute."""
    for name, module in model.named_modules():
        if (value := getattr(module, attribute, None)) is not None:
            yield name and f"{name}.", value
