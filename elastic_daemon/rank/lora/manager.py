"""vLLM's LoRA managers, changed to load adapters from memory and to leave MoE layers unadapted."""

import contextlib
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any
from weakref import WeakKeyDictionary

import safetensors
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
from vllm.utils.gpu_sync_debug import gpu_sync_allowed

from elastic_daemon.errors import ConfigError
from elastic_daemon.rank.distributed.tp_groups import TPShard
from elastic_daemon.rank.lora.target_layers import LayerShape, LoRATargets, find_incompatibility, format_layer_names
from elastic_daemon.rank.lora.token_mapping import (
    LoRASlots,
    SequenceParallelPunicaWrapper,
    prompt_logprobs_with_lora,
    shard_lora_mapping,
)
from elastic_daemon.rank.lora.versions import AdapterVersions
from elastic_daemon.rank.lora.weight_mapping import (
    check_weights_unmodified,
    expand_shared_shards,
    make_row_permuter,
    resolve_layer_aliases,
    track_bypassed_layers,
)
from elastic_daemon.vllm_compat.by_version import VLLM
from elastic_daemon.vllm_compat.checkpoint.completeness import find_weights
from elastic_daemon.vllm_compat.error_messages import summarize_error
from elastic_daemon.vllm_compat.lora import LoRAAdapter
from elastic_daemon.vllm_compat.rank_plan import get_rank_plan
from elastic_daemon.vllm_compat.transient_errors import is_transient

_TARGETS: WeakKeyDictionary[torch.nn.Module, LoRATargets] = WeakKeyDictionary()
"""By model. Loading changes the layers, so they are classified before."""


def validate_adapters(config: VllmConfig, model: torch.nn.Module) -> None:
    """Raise ConfigError if this model cannot serve the configured adapters. Runs before weights are loaded."""
    if config.lora_config is None:
        return
    if not supports_lora(model):
        raise ConfigError(f"--enable-lora: vLLM does not support LoRA for {type(model).__name__}")
    layers = _TARGETS[model] = _find_lora_targets(config, model)
    targets = config.lora_config.target_modules
    if targets is not None and any(is_in_target_modules(name, targets) for name in layers.experts):
        raise ConfigError(f"--lora-target-modules {' '.join(targets)}: LoRA on experts is not supported")
    for adapter in get_rank_plan(config).adapters:
        with _wrap_adapter_errors(adapter):
            _require_compatible(config, model, adapter)


def _require_compatible(config: VllmConfig, model: torch.nn.Module, adapter: LoRAAdapter) -> None:
    layers, text_only = _TARGETS[model], not config.model_config.supports_multimodal_inputs
    if reason := find_incompatibility(_get_adapter_shapes(adapter, model), layers, text_only=text_only):
        raise ConfigError(reason)
    max_rank = config.lora_config.max_lora_rank
    for name, (a, b) in _pair_weights(adapter, model).items():
        if name in layers.dense and not (a.dim() == b.dim() == 2 and 0 < len(a) == b.shape[1] <= max_rank):
            shapes = f"lora_A and lora_B of {name} have the shapes {list(a.shape)} and {list(b.shape)}"
            raise ConfigError(f"{shapes}, but need a common rank of at most {max_rank} (--max-lora-rank)")
    for name in filter(is_base_embedding_weights, adapter.tensors):
        if not _is_in_checkpoint(config, name, adapter.tensors[name]):
            raise ConfigError(f"its {name} differs from the model's, and vLLM would ignore it; merge the adapter")


def _is_in_checkpoint(config: VllmConfig, name: str, tensor: torch.Tensor) -> bool:
    """PEFT saves the embedding and the LM head with an adapter that targets them, in the precision of its training."""
    model_config, layer = config.model_config, name.removesuffix(".base_layer.weight").rpartition(".")[2]
    layers = (
        ("embed_tokens", "lm_head") if getattr(model_config.hf_text_config, "tie_word_embeddings", False) else (layer,)
    )
    for path in find_weights(model_config.model, model_config.revision, config.load_config)[1]:
        with safetensors.safe_open(path, "pt") as file:
            for key in file.keys():  # noqa: SIM118
                if key.removesuffix(".weight").rpartition(".")[2] in layers:
                    stored = file.get_tensor(key)
                    dtype = min(stored.dtype, tensor.dtype, key=lambda one: -torch.finfo(one).eps)
                    if torch.equal(stored.to(dtype), tensor.to(dtype)):
                        return True
    return False


def validate_base_weights(
    config: VllmConfig, model: torch.nn.Module, weights: Iterable[tuple[str, torch.Tensor]]
) -> Iterable[tuple[str, torch.Tensor]]:
    """Wrap `weights` to note those that the model transforms, and to raise ConfigError if an adapter targets one."""
    if config.lora_config is None:
        return weights
    adapters = {layer: a.name for a in get_rank_plan(config).adapters for layer in _get_adapter_shapes(a, model)}
    mapper, packed = _get_weights_mapper(model), get_packed_modules_mapping(model)
    targets = config.lora_config.target_modules

    is_open = get_rank_plan(config).adapters_dir is not None

    def find_layer(name: str) -> str | None:
        layer = "".join([name] if mapper is None else mapper.apply_list([name])).removesuffix(".weight")
        return layer if is_open or layer in adapters else None

    def refuse(layer: str, reason: str) -> None:
        if layer in adapters:
            raise ConfigError(f"--lora-modules {adapters[layer]}: {reason}")
        _TARGETS[model].refused[layer] = reason

    layers = [layer for name, layer in model.named_modules() if is_in_target_modules(name, targets, packed)]
    return check_weights_unmodified(model, layers, weights, find_layer, refuse)


@contextlib.contextmanager
def _wrap_adapter_errors(adapter: LoRAAdapter) -> Iterator[None]:
    """Convert permanent errors to a ConfigError that names the adapter, since every rank would fail the same way."""
    try:
        yield
    except Exception as error:
        if is_transient(error):
            raise
        raise ConfigError(f"--lora-modules {adapter.name}: {error}") from error


def _find_lora_targets(config: VllmConfig, model: torch.nn.Module) -> LoRATargets:
    modules = dict(model.named_modules(remove_duplicate=False))
    supported, packed = get_supported_lora_modules(model), get_packed_modules_mapping(model)
    # MLA absorbs these weights into others after loading, and never calls the layer.
    bypassed = {id(module.kv_b_proj) for module in model.modules() if isinstance(module, MLAAttention)}
    # Some models call a layer by a second name, under which vLLM adapts it only if it supports that name too.
    aliases: dict[int, set[str]] = defaultdict(set)
    for name, module in modules.items():
        aliases[id(module)].add(name)
    dense: dict[str, LayerShape | None] = {}
    custom_sharded: set[str] = set()
    configs = {"lora_config": config.lora_config, "model_config": config.model_config.hf_config}
    for name, module in modules.items():
        parent, _, last = name.rpartition(".")
        parts = packed.get(last, [])
        adaptable = all(is_supported_lora_module(alias, module, supported) for alias in aliases[id(module)])
        if isinstance(module, MoERunner) or id(module) in bypassed or not adaptable or _is_convolution(module):
            continue
        if last == "lm_head" or any(
            cls.can_replace_layer(source_layer=module, packed_modules_list=parts, **configs)
            for cls in _all_lora_classes
        ):
            prefix = parent and f"{parent}."
            shapes = {prefix + part: shape for part, shape in _unpack_layer_shapes(module, last, parts).items()}
            (custom_sharded if _has_custom_sharding(module) else dense).update(shapes)
    experts = [name for name, module in modules.items() if isinstance(module, MoERunner)]
    return LoRATargets(dense, experts, custom_sharded, _get_encoder_prefixes(model))


def _get_encoder_prefixes(model: torch.nn.Module) -> tuple[str, ...]:
    mapping = model.get_mm_mapping() if hasattr(model, "get_mm_mapping") else None
    return () if mapping is None else (*mapping.tower_model, *mapping.connector)


def _is_convolution(module: Any) -> bool:
    """Detect a linear layer that only stores the weights of a convolution kernel, which ignores adapters."""
    return getattr(module, "weight", None) is not None and module.weight.dim() > 2


def _has_custom_sharding(module: Any) -> bool:
    """Return True if vLLM would shard an adapter differently from the layer's own weight.

    Recurrent layers select their rows with custom loaders, and replicate some. A merged layer with a single part, as
    in Qwen3-Next, has its adapter sharded as if it had two.
    """
    if module.tp_size > 1 and isinstance(module, MergedColumnParallelLinear) and len(module.output_sizes) == 1:
        return True
    loaders = (getattr(parameter, "weight_loader", None) for parameter in module.parameters(recurse=False))
    return module.tp_size > 1 and any(loader and getattr(loader, "__self__", None) is not module for loader in loaders)


def _unpack_layer_shapes(module: Any, name: str, parts: list[str]) -> Mapping[str, LayerShape | None]:
    """Return the shapes of the checkpoint layers that vLLM has packed into `module`, which adapters refer to."""
    if name == "lm_head":
        return {name: LayerShape(module.embedding_dim, module.org_vocab_size)}
    if hasattr(module, "embedding_dim"):
        return {name: LayerShape(module.org_vocab_size, module.embedding_dim)}
    sizes = list(getattr(module, "output_sizes", []))
    if isinstance(module, QKVParallelLinear):  # its `output_sizes` count replicated KV heads several times
        kv_heads = module.total_num_kv_heads
        sizes = [module.total_num_heads * module.head_size, kv_heads * module.head_size, kv_heads * module.v_head_size]
    if len(parts) <= 1:
        return {name: LayerShape(module.input_size, sum(sizes) or module.output_size)}
    if len(sizes) != len(parts):
        return dict.fromkeys(parts)
    return {part: LayerShape(module.input_size, size) for part, size in zip(parts, sizes, strict=True)}


def _get_adapter_shapes(adapter: LoRAAdapter, model: torch.nn.Module) -> dict[str, LayerShape]:
    """Return the shape of each layer that the adapter targets, by its name in vLLM's model."""
    return {layer: LayerShape(a.shape[1], b.shape[0]) for layer, (a, b) in _pair_weights(adapter, model).items()}


def _pair_weights(adapter: LoRAAdapter, model: torch.nn.Module) -> dict[str, tuple[torch.Tensor, torch.Tensor]]:
    mapper, skipped = _get_weights_mapper(model), _get_skip_prefixes(model)
    pairs: dict[str, dict[bool, torch.Tensor]] = defaultdict(dict)
    for name, tensor in adapter.tensors.items():
        if not is_base_embedding_weights(name) and not LoRAModel._should_skip_module(name, skipped):
            layer, is_lora_a = parse_fine_tuned_lora_name(name, mapper)
            if tensor.dim() < 2:
                raise ConfigError(f"{name} is not a matrix")
            pairs[layer][is_lora_a] = tensor
    if incomplete := [layer for layer, pair in pairs.items() if len(pair) < 2]:
        raise ConfigError(f"the adapter has only one of lora_A and lora_B for {incomplete[0]}")
    return {layer: (pair[True], pair[False]) for layer, pair in pairs.items()}


def _targets_embeddings(adapter: LoRAAdapter, model: torch.nn.Module) -> bool:
    """Return True if the adapter targets the embedding or the LM head. Adapting those slows down every step."""
    names = {name for module in model.modules() for name in getattr(module, "embedding_modules", None) or ()}
    return any(layer.rpartition(".")[2] in names for layer in _get_adapter_shapes(adapter, model))


def _get_weights_mapper(model: torch.nn.Module) -> Any:
    """Return the mapper from checkpoint names to vLLM's names, or None if they are the same."""
    mapper = getattr(model, "hf_to_vllm_mapper", None)
    return None if mapper is None else mapper.get_rename_mapper()


def _get_skip_prefixes(model: torch.nn.Module) -> list[str]:
    return list(getattr(model, "lora_skip_prefixes", None) or ())


def strip_lora_layers(draft_model: torch.nn.Module) -> None:
    """Remove LoRA from layers that a draft model shares with the target, since the LoRA mapping is for other tokens."""
    for parent in list(draft_model.modules()):
        for name, layer in parent.named_children():
            if isinstance(layer, BaseLayerWithLoRA):
                setattr(parent, name, layer.base_layer)


class DenseLoRAModelManager(LRUCacheLoRAModelManager):
    """Adapts every layer that vLLM supports, except MoE layers.

    A token without an adapter has slot -1. vLLM's GPU kernels skip it, but its CPU kernels index the last slot and so
    apply another request's adapter. Layers on CPU therefore get one more slot, which stays empty.
    """

    supported_lora_modules: list[str]
    on_activated: Callable[[int, LoRAModel], None] | None = None  # called with the slot, once it holds the adapter
    _spare_slots = 0

    @property
    def lora_slots(self) -> int:
        return super().lora_slots + self._spare_slots

    def _create_lora_modules(self) -> None:
        experts = {name.rpartition(".")[2] for name, m in self.model.named_modules() if isinstance(m, MoERunner)}
        self.supported_lora_modules = [name for name in self.supported_lora_modules if name not in experts]
        self._spare_slots = int(self.device.type == "cpu")
        super()._create_lora_modules()
        self._spare_slots = 0  # hide the slot from the manager, so that no adapter is put there
        expand_shared_shards(self.model, self.packed_modules)
        self._layer_aliases = resolve_layer_aliases(self.model, self.modules, self.packed_modules)
        self._permute_rows = make_row_permuter(self.model)
        self._lm_head = next((m for m in self.modules.values() if isinstance(m, LogitsProcessorWithLoRA)), None)
        group = get_tp_group()
        self._shard = TPShard(group.rank_in_group, group.world_size)
        if self._shard.count > 1:
            self._enable_sequence_parallel()

    def activate_adapter(self, lora_id: int) -> bool:
        activated: bool = super().activate_adapter(lora_id)
        if activated and self.on_activated is not None:
            self.on_activated(self.lora_index_to_id.index(lora_id), self.get_adapter(lora_id))
        return activated

    def try_adapter(self, adapter: LoRAModel) -> None:
        """Write an adapter to a slot, and restore that slot's, on which steps in flight may depend."""
        self._create_merged_loras_inplace(adapter)
        slot = self.lora_index_to_id.index(None) if None in self.lora_index_to_id else 0
        try:
            for name, module in self.modules.items():
                if weights := self._get_lora_layer_weights(adapter, name):
                    module.set_lora(slot, weights.lora_a, weights.lora_b)
        finally:
            if (lora_id := self.lora_index_to_id[slot]) is not None:
                self.deactivate_adapter(lora_id)
                self.activate_adapter(lora_id)
            elif self.on_activated is not None:
                self.on_activated(slot, adapter)

    def remap_adapter(self, adapter: LoRAModel) -> None:
        """Convert an adapter from the checkpoint's layout to vLLM's. Raises ConfigError if a part would be ignored."""
        for name, lora in adapter.loras.items():
            lora.lora_b = self._permute_rows(name, lora.lora_b)
        # Sorted, so that all processes pick the same one if two names refer to one layer.
        for name in sorted(adapter.loras.keys() & self._layer_aliases.keys()):
            adapter.loras.setdefault(self._layer_aliases[name], adapter.loras.pop(name))
        encoders = _get_encoder_prefixes(self.model)  # they are accepted only where no request reaches them
        if ignored := sorted(
            name for name in adapter.loras.keys() - self._layer_aliases.keys() if not name.startswith(encoders)
        ):
            cause = "vLLM would ignore" if self.lora_config.target_modules is None else "--lora-target-modules excludes"
            raise ConfigError(f"{cause} the adapter's weights for {format_layer_names(ignored)}")

    def iter_target_layers(self, adapter: LoRAAdapter) -> Iterator[tuple[str, torch.nn.Module]]:
        """Yield each layer name in the adapter, with the LoRA layer that contains it."""
        packed_in = {part: name for name, parts in self.packed_modules.items() for part in parts}
        for name in _get_adapter_shapes(adapter, self.model):
            if canonical := self._layer_aliases.get(name):
                yield name, self.modules[packed_in.get(canonical, canonical)]

    def _enable_sequence_parallel(self) -> None:
        requests = self.max_num_seqs + 1  # padding counts as a request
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
    """Loads adapters by their digests, from the memory of this node."""

    _manager_cls = DenseLoRAModelManager

    def __init__(self, vllm_config: VllmConfig, device: torch.device, embedding_modules: dict[str, str]) -> None:
        super().__init__(vllm_config, device, embedding_modules)
        self._config, self._preloaded_adapters = vllm_config, get_rank_plan(vllm_config).adapters
        self._versions = AdapterVersions(get_rank_plan(vllm_config))
        self._bypassed: set[torch.nn.Module] = set()

    def create_lora_manager(self, model: torch.nn.Module, vllm_config: VllmConfig) -> torch.nn.Module:
        """Add LoRA to the model's dense layers. Raises ConfigError."""
        needs_embeddings = any(_targets_embeddings(adapter, model) for adapter in self._preloaded_adapters)
        if needs_embeddings or VLLM.has_lora_embeddings(self.lora_config):
            VLLM.enable_lora_embeddings(self.lora_config)
        try:
            adaptable: torch.nn.Module = super().create_lora_manager(model, vllm_config)
        except (AssertionError, AttributeError, NotImplementedError, TypeError, ValueError) as error:
            raise ConfigError(f"--enable-lora: vLLM cannot add LoRA to the model: {summarize_error(error)}") from error
        self._load_all_once()
        return adaptable

    def prompt_logprobs_context(self, hidden_states: torch.Tensor) -> contextlib.AbstractContextManager[None]:
        """Wrap the sampling of a step with these hidden states, so that prompt logprobs use the right adapters."""
        manager: DenseLoRAModelManager = self._adapter_manager
        return manager.prompt_logprobs_context(hidden_states)

    def observe_activations(self, on_activated: Callable[[int, LoRAModel], None]) -> None:
        """Report every write to a LoRA slot, with the slot and its new adapter."""
        self._adapter_manager.on_activated = on_activated

    def verify_adapters_applied(self, runner: Any, num_tokens: int) -> None:
        """Run a dummy step before graph capture. Raises ConfigError if the model bypasses a part of an adapter."""
        with track_bypassed_layers() as bypassed:  # sees nothing inside compiled code
            runner._dummy_run(num_tokens, skip_eplb=True, num_active_loras=0)  # dummy adapters would touch all layers
        self._bypassed |= bypassed
        for adapter in self._preloaded_adapters if bypassed else ():
            with _wrap_adapter_errors(adapter):
                self._require_applied(adapter)

    def _require_applied(self, adapter: LoRAAdapter) -> None:
        targets = self._adapter_manager.iter_target_layers(adapter)
        if names := [name for name, layer in targets if layer in self._bypassed]:
            reason = f"vLLM uses the base weight of {min(names)} directly, bypassing the adapter"
            raise ConfigError(f"{reason}; merge the adapter into the model")

    def find_refusal(self, digest: str) -> str | None:
        """Return why an adapter cannot be served, or None. Call this between steps, which it does not affect."""
        adapter, model = self._versions.open(digest), self._adapter_manager.model
        try:
            _require_compatible(self._config, model, adapter)
            if _targets_embeddings(adapter, model) and not VLLM.has_lora_embeddings(self.lora_config):
                return "it targets the embedding or the LM head, which needs --enable-lora-embedding-modules"
            self._require_applied(adapter)
            with gpu_sync_allowed():
                self._adapter_manager.try_adapter(self._convert(adapter, 1))
        except Exception as error:  # vLLM has no one type of error for a malformed adapter
            if is_transient(error):
                raise
            return str(error) or type(error).__name__
        return None

    def _load_adapter(self, lora_request: LoRARequest) -> LoRAModel:
        return self._convert(self._versions.open(lora_request.lora_path), lora_request.lora_int_id)

    def _convert(self, adapter: LoRAAdapter, lora_id: int) -> LoRAModel:
        model = self._adapter_manager.model
        loaded = LoRAModel.from_lora_tensors(
            lora_id,
            {name: tensor.clone() for name, tensor in adapter.tensors.items()},  # vLLM scales them in place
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
        """Load each adapter now, because a failure during a step would kill the rank. Raises ConfigError."""
        for lora_id, adapter in enumerate(self._preloaded_adapters, start=1):
            with _wrap_adapter_errors(adapter):
                self.add_adapter(LoRARequest(adapter.name, lora_id, adapter.digest))
        self.remove_all_adapters()
