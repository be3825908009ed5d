"""LoRA adapters on a rank: vLLM's, except that they come from memory, and that expert layers stay without."""

from __future__ import annotations

import contextlib
from collections import defaultdict
from collections.abc import Iterable, Iterator
from typing import Any

import structlog
import torch
from vllm.config import VllmConfig
from vllm.distributed.parallel_state import get_tp_group
from vllm.lora.layers import BaseLayerWithLoRA, LogitsProcessorWithLoRA, LoRAMapping
from vllm.lora.layers.base_linear import BaseLinearLayerWithLoRA
from vllm.lora.lora_model import LoRAModel
from vllm.lora.model_manager import LRUCacheLoRAModelManager
from vllm.lora.punica_wrapper import get_punica_wrapper
from vllm.lora.request import LoRARequest
from vllm.lora.utils import (
    _all_lora_classes,
    get_supported_lora_modules,
    is_base_embedding_weights,
    is_in_target_modules,
    is_supported_lora_module,
    parse_fine_tuned_lora_name,
)
from vllm.lora.worker_manager import LRUCacheWorkerLoRAManager
from vllm.model_executor.layers.attention.mla_attention import MLAAttention
from vllm.model_executor.layers.fused_moe.runner.moe_runner import MoERunner
from vllm.model_executor.layers.linear import MergedColumnParallelLinear, QKVParallelLinear
from vllm.model_executor.models import supports_lora
from vllm.model_executor.utils import get_packed_modules_mapping

from elastic_daemon.errors import ConfigError
from elastic_daemon.rank.distributed.tp_groups import TPShard
from elastic_daemon.rank.lora.target_layers import LayerShape, LoRATargets, find_incompatibility, format_layer_names
from elastic_daemon.rank.lora.token_mapping import (
    LoRASlots,
    SequenceParallelPunicaWrapper,
    prompt_logprobs_with_lora,
    shard_lora_mapping,
)
from elastic_daemon.rank.lora.weight_mapping import (
    check_weights_unmodified,
    expand_shared_shards,
    make_row_permuter,
    resolve_layer_aliases,
    track_bypassed_layers,
)
from elastic_daemon.vllm_compat.by_version import VLLM
from elastic_daemon.vllm_compat.error_messages import summarize_error
from elastic_daemon.vllm_compat.lora import LoRAAdapter
from elastic_daemon.vllm_compat.rank_plan import get_rank_plan
from elastic_daemon.vllm_compat.transient_errors import is_transient

log = structlog.get_logger(__name__)


def validate_adapters(config: VllmConfig, model: torch.nn.Module) -> None:
    """Before weights are loaded: whether the adapters of `config` can be served with this model.

    Raises:
        ConfigError: with the flag and the reason.
    """
    if config.lora_config is None:
        return
    if not supports_lora(model):
        raise ConfigError(f"--enable-lora: vLLM cannot adapt {type(model).__name__}")
    layers = _find_lora_targets(config, model)
    targets = config.lora_config.target_modules
    if targets is not None and any(is_in_target_modules(name, targets) for name in layers.experts):
        raise ConfigError(f"--lora-target-modules {' '.join(targets)}: adapters of experts are not served")
    text_alone = not config.model_config.supports_multimodal_inputs
    for adapter in get_rank_plan(config).adapters:
        with _wrap_adapter_errors(adapter):
            if reason := find_incompatibility(_get_adapter_shapes(adapter, model), layers, text_only=text_alone):
                raise ConfigError(reason)


def validate_base_weights(
    config: VllmConfig, model: torch.nn.Module, weights: Iterable[tuple[str, torch.Tensor]]
) -> Iterable[tuple[str, torch.Tensor]]:
    """`weights` for the model to load, which raise ConfigError if it alters one that an adapter was made for."""
    if config.lora_config is None:
        return weights
    adapters = {layer: one.name for one in get_rank_plan(config).adapters for layer in _get_adapter_shapes(one, model)}
    mapper, packed = _get_weights_mapper(model), get_packed_modules_mapping(model)
    targets = config.lora_config.target_modules

    def adapter_of(name: str) -> tuple[str, str] | None:
        layer = "".join([name] if mapper is None else mapper.apply_list([name])).removesuffix(".weight")
        return (adapters[layer], layer) if layer in adapters else None

    layers = [layer for name, layer in model.named_modules() if is_in_target_modules(name, targets, packed)]
    return check_weights_unmodified(model, layers, weights, adapter_of)


@contextlib.contextmanager
def _wrap_adapter_errors(adapter: LoRAAdapter) -> Iterator[None]:
    """Whatever is wrong with an adapter is told with its name, and comes again: no rank can serve it."""
    try:
        yield
    except Exception as error:
        if is_transient(error):
            raise
        raise ConfigError(f"--lora-modules {adapter.name}: {error}") from error


def _find_lora_targets(config: VllmConfig, model: torch.nn.Module) -> LoRATargets:
    modules = dict(model.named_modules(remove_duplicate=False))
    supported, packed = get_supported_lora_modules(model), get_packed_modules_mapping(model)
    # Latent attention multiplies these weights with others once they are loaded, and never calls the layer again.
    folded = {id(module.kv_b_proj) for module in model.modules() if isinstance(module, MLAAttention)}
    folded |= {id(module) for name, module in modules.items() if name.rpartition(".")[2] in VLLM.lora_bypassing_layers}
    # Some code calls a layer by a second name. vLLM adapts it there too, but only where it knows that name.
    names: dict[int, set[str]] = defaultdict(set)
    for name, module in modules.items():
        names[id(module)].add(name)
    dense: dict[str, LayerShape | None] = {}
    split: set[str] = set()
    for name, module in modules.items():
        parent, _, last = name.rpartition(".")
        parts = packed.get(last, [])
        adaptable = all(is_supported_lora_module(one, module, supported) for one in names[id(module)])
        if isinstance(module, MoERunner) or id(module) in folded or not adaptable or _is_convolution(module):
            continue
        if last == "lm_head" or any(
            one.can_replace_layer(
                source_layer=module,
                lora_config=config.lora_config,
                packed_modules_list=parts,
                model_config=config.model_config.hf_config,
            )
            for one in _all_lora_classes
        ):
            found = {
                f"{parent}.{part}" if parent else part: size for part, size in _unpack_layer_shapes(module, last, parts)
            }
            if _has_custom_sharding(module):
                split.update(found)
            else:
                dense.update(found)
    experts = [name for name, module in modules.items() if isinstance(module, MoERunner)]
    return LoRATargets(dense, experts, split, _get_encoder_prefixes(model))


def _get_encoder_prefixes(model: torch.nn.Module) -> tuple[str, ...]:
    """Beginnings of names."""
    parts = model.get_mm_mapping() if hasattr(model, "get_mm_mapping") else None
    return () if parts is None else (*parts.tower_model, *parts.connector)


def _is_convolution(module: Any) -> bool:
    """Whether its weights are there for another kernel, which knows no adapters: vLLM keeps them in a linear layer."""
    return getattr(module, "weight", None) is not None and module.weight.dim() > 2


def _has_custom_sharding(module: Any) -> bool:
    """Whether vLLM would give a process of this rank other rows of an adapter than it has of the layer.

    In recurrent layers code of the model has chosen its rows, and some go to several processes. Where vLLM's kind of
    layer for several in one has only one, as Qwen3-Next has, adapters are cut as if it had two.
    """
    if module.tp_size > 1 and isinstance(module, MergedColumnParallelLinear) and len(module.output_sizes) == 1:
        return True
    loaders = (getattr(parameter, "weight_loader", None) for parameter in module.parameters(recurse=False))
    return module.tp_size > 1 and any(one and getattr(one, "__self__", None) is not module for one in loaders)


def _unpack_layer_shapes(module: Any, name: str, parts: list[str]) -> Iterator[tuple[str, LayerShape | None]]:
    """What a layer is in adapters, which know the layers of a checkpoint: vLLM makes one of several."""
    if name == "lm_head":
        yield name, LayerShape(module.embedding_dim, module.org_vocab_size)
    elif hasattr(module, "embedding_dim"):
        yield name, LayerShape(module.org_vocab_size, module.embedding_dim)
    elif len(parts) > 1:
        outputs = _get_output_sizes(module)
        sizes = (
            [LayerShape(module.input_size, each) for each in outputs]
            if len(outputs) == len(parts)
            else [None] * len(parts)
        )
        yield from zip(parts, sizes, strict=True)
    else:
        yield name, LayerShape(module.input_size, sum(_get_output_sizes(module)) or module.output_size)


def _get_output_sizes(module: Any) -> list[int]:
    """Of each layer that vLLM has put into one; none: it is a single one. Counts what several processes have once."""
    if isinstance(module, QKVParallelLinear):
        keys = module.total_num_kv_heads
        return [module.total_num_heads * module.head_size, keys * module.head_size, keys * module.v_head_size]
    return list(getattr(module, "output_sizes", []))


def _get_adapter_shapes(adapter: LoRAAdapter, model: torch.nn.Module) -> dict[str, LayerShape]:
    """By the names of vLLM's model."""
    mapper, skipped = _get_weights_mapper(model), _get_skip_prefixes(model)
    found: dict[str, dict[bool, torch.Tensor]] = defaultdict(dict)
    for name, tensor in adapter.tensors.items():
        if not is_base_embedding_weights(name) and not LoRAModel._should_skip_module(name, skipped):
            layer, is_first = parse_fine_tuned_lora_name(name, mapper)
            found[layer][is_first] = tensor
    if halves := [layer for layer, tensors in found.items() if len(tensors) < 2]:
        raise ConfigError(f"it has only one of two tensors for {halves[0]}")
    return {layer: LayerShape(tensors[True].shape[1], tensors[False].shape[0]) for layer, tensors in found.items()}


def _targets_embeddings(adapter: LoRAAdapter, model: torch.nn.Module) -> bool:
    """Whether it changes the embedding or the head. These cost time in each step once vLLM adapts them."""
    names = {name for module in model.modules() for name in getattr(module, "embedding_modules", None) or ()}
    return any(layer.rpartition(".")[2] in names for layer in _get_adapter_shapes(adapter, model))


def _get_weights_mapper(model: torch.nn.Module) -> Any:
    """From the names of a checkpoint to those of vLLM's model; None: they are the same."""
    mapper = getattr(model, "hf_to_vllm_mapper", None)
    return None if mapper is None else mapper.get_rename_mapper()


def _get_skip_prefixes(model: torch.nn.Module) -> list[str]:
    """Beginnings of names: parts of a checkpoint that vLLM does not load."""
    return list(getattr(model, "lora_skip_prefixes", None) or ())


def strip_lora_layers(draft_model: torch.nn.Module) -> None:
    """A head that drafts shares layers with the model, such as the embedding. Adapters know the tokens of the model's
    step, and the head has others."""
    for parent in list(draft_model.modules()):
        for name, layer in parent.named_children():
            if isinstance(layer, BaseLayerWithLoRA):
                setattr(parent, name, layer.base_layer)


class DenseLoRAModelManager(LRUCacheLoRAModelManager):
    """Lets adapters change all layers that vLLM can adapt, but those with experts.

    A token without an adapter has slot -1. vLLM's kernels for GPUs skip it; those for CPUs take the last slot, and with
    it the adapter of another request in the step. So layers on CPU have one slot more, which stays empty.
    """

    supported_lora_modules: list[str]
    _spare_slots = 0

    @property
    def lora_slots(self) -> int:
        return super().lora_slots + self._spare_slots

    def _create_lora_modules(self) -> None:
        experts = {name.rpartition(".")[2] for name, one in self.model.named_modules() if isinstance(one, MoERunner)}
        self.supported_lora_modules = [name for name in self.supported_lora_modules if name not in experts]
        self._spare_slots = int(self.device.type == "cpu")
        super()._create_lora_modules()
        self._spare_slots = 0  # only layers have it: no adapter is to get there
        expand_shared_shards(self.model, self.packed_modules)
        self._layer_aliases = resolve_layer_aliases(self.model, self.modules, self.packed_modules)
        self._permute_rows = make_row_permuter(self.model)
        self._lm_head = next((one for one in self.modules.values() if isinstance(one, LogitsProcessorWithLoRA)), None)
        group = get_tp_group()
        self._shard = TPShard(group.rank_in_group, group.world_size)
        if self._shard.count > 1:
            self._enable_sequence_parallel()

    def remap_adapter(self, adapter: LoRAModel) -> None:
        """Make an adapter of the checkpoint one of vLLM's model. Raises ConfigError if a part would be left out."""
        for name, change in adapter.loras.items():
            change.lora_b = self._permute_rows(name, change.lora_b)
        for name in sorted(
            adapter.loras.keys() & self._layer_aliases.keys()
        ):  # of two for one layer, all take the same
            adapter.loras.setdefault(self._layer_aliases[name], adapter.loras.pop(name))
        if self.lora_config.target_modules is None and (left_out := self.find_ignored_layers(adapter.loras)):
            raise ConfigError(f"vLLM would leave out what it changes in {left_out[0]}")

    def find_ignored_layers(self, names: Iterable[str]) -> list[str]:
        """Of the layers that an adapter changes, those that text passes as they are."""
        encoders = _get_encoder_prefixes(self.model)
        return sorted(name for name in names if name not in self._layer_aliases and not name.startswith(encoders))

    def iter_target_layers(self, adapter: LoRAAdapter) -> Iterator[tuple[str, torch.nn.Module]]:
        """Each name in it, with the adapted layer that has this part."""
        whole = {part: name for name, parts in self.packed_modules.items() for part in parts}
        for name in _get_adapter_shapes(adapter, self.model):
            if known := self._layer_aliases.get(name):
                yield name, self.modules[whole.get(known, known)]

    def _enable_sequence_parallel(self) -> None:
        requests = self.max_num_seqs + 1  # what fills a part up counts as one
        self._shard_wrapper = get_punica_wrapper(
            self.max_num_batched_tokens, max_batches=requests, device=self.device, lora_config=self.lora_config
        )
        for layer in self.modules.values():
            if isinstance(layer, BaseLinearLayerWithLoRA):
                layer.set_mapping(SequenceParallelPunicaWrapper(layer.punica_wrapper, self._shard_wrapper))

    def _set_adapter_mapping(self, mapping: LoRAMapping) -> None:
        super()._set_adapter_mapping(mapping)
        self._token_lora_ids = mapping.index_mapping
        if self._shard.count > 1:
            self._shard_wrapper.update_metadata(
                shard_lora_mapping(mapping, self._shard), self.lora_index_to_id, self.lora_slots + 1, self.vocab_size
            )

    def prompt_logprobs_context(self, hidden_states: torch.Tensor) -> contextlib.AbstractContextManager[None]:
        if self._lm_head is None:
            return contextlib.nullcontext()
        return prompt_logprobs_with_lora(self.model, self._lm_head, hidden_states, self._get_token_slots)

    def _get_token_slots(self, tokens: slice) -> LoRASlots:
        slots = {adapter: slot for slot, adapter in enumerate(self.lora_index_to_id)}
        return [slots[adapter] if adapter > 0 else None for adapter in self._token_lora_ids[tokens]]


class ElasticWorkerLoRAManager(LRUCacheWorkerLoRAManager):
    """Gives a request its adapter, which the rank was forked with."""

    _manager_cls = DenseLoRAModelManager

    def __init__(self, vllm_config: VllmConfig, device: torch.device, embedding_modules: dict[str, str]) -> None:
        super().__init__(vllm_config, device, embedding_modules)
        self._preloaded_adapters = {adapter.name: adapter for adapter in get_rank_plan(vllm_config).adapters}

    def create_lora_manager(self, model: torch.nn.Module, vllm_config: VllmConfig) -> torch.nn.Module:
        """Make the dense layers of the model ready for adapters. Raises ConfigError."""
        if any(_targets_embeddings(adapter, model) for adapter in self._preloaded_adapters.values()):
            VLLM.enable_lora_embeddings(self.lora_config)
        try:
            adaptable: torch.nn.Module = super().create_lora_manager(model, vllm_config)
        except (AssertionError, AttributeError, NotImplementedError, TypeError, ValueError) as error:
            raise ConfigError(f"--enable-lora: vLLM cannot adapt the model: {summarize_error(error)}") from error
        self._load_all_once()
        return adaptable

    def prompt_logprobs_context(self, hidden_states: torch.Tensor) -> contextlib.AbstractContextManager[None]:
        """While the tokens of a step are sampled and its prompts are scored. `step`: its hidden states."""
        layers: DenseLoRAModelManager = self._adapter_manager
        return layers.prompt_logprobs_context(hidden_states)

    def verify_adapters_applied(self, runner: Any, num_tokens: int) -> None:
        """Run the model before it has graphs. Raises ConfigError if that would leave out a part of an adapter."""
        with track_bypassed_layers() as layers:
            runner._dummy_run(num_tokens, skip_eplb=True, num_active_loras=0)  # to make some up would touch all layers
        for adapter in self._preloaded_adapters.values() if layers else ():
            if left_out := [
                name for name, layer in self._adapter_manager.iter_target_layers(adapter) if layer in layers
            ]:
                raise ConfigError(
                    f"--lora-modules {adapter.name}: vLLM computes with the weight of {min(left_out)} past its "
                    "adapters; merge the adapter into the model"
                )

    def _load_adapter(self, lora_request: LoRARequest) -> LoRAModel:
        adapter, model = self._preloaded_adapters[lora_request.lora_name], self._adapter_manager.model
        loaded = LoRAModel.from_lora_tensors(
            lora_request.lora_int_id,
            {name: tensor.clone() for name, tensor in adapter.tensors.items()},  # vLLM scales them where they are
            adapter.config,
            device="cpu",
            dtype=self.lora_config.lora_dtype,
            model_vocab_size=self.vocab_size,
            weights_mapper=_get_weights_mapper(model),
            skip_prefixes=_get_skip_prefixes(model),
        )
        self._adapter_manager.remap_adapter(loaded)
        return loaded

    def _load_all_once(self) -> None:
        """Load each adapter once: what fails now would end this rank in the middle of a step. Raises ConfigError."""
        layers: DenseLoRAModelManager = self._adapter_manager
        for number, adapter in enumerate(self._preloaded_adapters.values(), start=1):
            with _wrap_adapter_errors(adapter):
                self.add_adapter(LoRARequest(adapter.name, number, "memory"))
            if (
                left_out := layers.find_ignored_layers(_get_adapter_shapes(adapter, layers.model))
            ) and get_tp_group().rank_in_group == 0:
                reason = f"--lora-target-modules leaves out what it changes in {format_layer_names(left_out)}"
                log.warning("adapter_served_in_part", adapter=adapter.name, reason=reason)
        self.remove_all_adapters()
