"""Loads a rank's target and draft models at startup, with the experts of its planned local expert map."""

import contextlib
import functools
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Any

import torch
from huggingface_hub.errors import HFValidationError
from safetensors import SafetensorError
from vllm import envs
from vllm.config import ModelConfig, ParallelConfig, VllmConfig
from vllm.config.load import LoadConfig
from vllm.model_executor.layers.fused_moe.runner.moe_runner import MoERunner
from vllm.model_executor.model_loader import get_model_loader
from vllm.model_executor.model_loader.default_loader import DefaultModelLoader
from vllm.model_executor.model_loader.utils import get_draft_load_config
from vllm.model_executor.models.interfaces import MixtureOfExperts

from elastic_daemon.controller.placement import IntArray, Placement, initial, initial_light
from elastic_daemon.errors import ConfigError, ElasticError
from elastic_daemon.patches import moe
from elastic_daemon.patches.overrides import override_attrs
from elastic_daemon.rank.experts.checkpoint import (
    CheckpointExpertReader,
    ExpertTensorIndex,
    NamedTensors,
    split_fused_experts,
)
from elastic_daemon.rank.experts.loader_hooks import (
    ActivationScales,
    apply_activation_scales,
    record_activation_scales,
    redirect_expert_loads,
)
from elastic_daemon.rank.experts.moe_layers import (
    GenericMixtureOfExperts,
    find_moe_layers,
    get_moe_model,
    get_routed_experts,
)
from elastic_daemon.rank.experts.slots import ExpertSlots
from elastic_daemon.rank.lora.manager import validate_adapters, validate_base_weights
from elastic_daemon.rank.worker.invariant_layers import prepare_gpu_model
from elastic_daemon.vllm_compat.config import multimodal
from elastic_daemon.vllm_compat.config.batch_invariance import BATCH_INVARIANT_ENV
from elastic_daemon.vllm_compat.error_messages import summarize_message
from elastic_daemon.vllm_compat.rank_plan import RankPlan, get_rank_plan
from elastic_daemon.vllm_compat.transient_errors import is_transient

TRANSIENT_LOAD_ERRORS = (OSError, HFValidationError, SafetensorError)  # the files were readable at daemon startup


@dataclass(frozen=True)
class LoadedModels:
    """A rank's target model, followed by its draft model if there is one."""

    models: tuple[torch.nn.Module, ...]
    experts: MixtureOfExperts  # the MoE layers of all models
    placement: Placement  # of the group that this rank was planned for
    slots: ExpertSlots
    checkpoint_bytes: int  # that all shards of the rank have read


@contextlib.contextmanager
def _wrap_model_errors() -> Iterator[None]:
    """Convert the many exceptions with which model code rejects a configuration to ConfigError."""
    try:
        yield
    except (ElasticError, *TRANSIENT_LOAD_ERRORS):
        raise
    except Exception as error:
        if is_transient(error):
            raise
        message = summarize_message(str(error))
        reason = f"{type(error).__name__}: {message}" if message else type(error).__name__
        hint = multimodal.torchvision_hint(message)
        if not hint and envs.VLLM_BATCH_INVARIANT:
            hint = f"; try without {BATCH_INVARIANT_ENV}, which restricts vLLM's choice of kernels"
        raise ConfigError(f"the model cannot be built with movable experts: {reason}{hint}") from error


def load_target_model(config: VllmConfig) -> LoadedModels:
    """Load the model so that its experts can be moved and reloaded one by one. Raises ConfigError if it cannot."""
    slots = ExpertSlots()
    model, experts, placement, read = _load_model(config, config.model_config, config.load_config, slots)
    assert experts is not None
    return LoadedModels((model,), experts, placement, slots, read)


def load_draft_model(config: VllmConfig, model_config: ModelConfig, prefix: str, loaded: LoadedModels) -> LoadedModels:
    """Add the draft model to `loaded`. Its MoE layers, if any, follow the target model's. Raises ConfigError."""
    layers = loaded.experts.moe_layers
    load_config = get_draft_load_config(config)
    model, experts, placement, read = _load_model(config, model_config, load_config, loaded.slots, layers, prefix)
    read = 0 if model_config.model == config.model_config.model else read  # a shared checkpoint is counted once
    loaded = replace(loaded, models=(*loaded.models, model), checkpoint_bytes=loaded.checkpoint_bytes + read)
    if experts is None:
        return loaded
    return replace(loaded, experts=GenericMixtureOfExperts([*layers, *experts.moe_layers]), placement=placement)


def _load_model(
    config: VllmConfig,
    model_config: ModelConfig,
    load_config: LoadConfig,
    slots: ExpertSlots,
    prior_layers: Sequence[MoERunner] = (),
    prefix: str = "",
) -> tuple[torch.nn.Module, MixtureOfExperts | None, Placement, int]:
    """Return the model, its MoE layers if any, the placement including `prior_layers`, and the bytes read."""
    plan = get_rank_plan(config)
    loader_class: Any = type(get_model_loader(load_config))
    if not issubclass(loader_class, DefaultModelLoader):
        raise ConfigError(f"--load-format {load_config.load_format} cannot reload a lost expert; use the default, auto")
    index = ExpertTensorIndex(plan.on_progress)
    results: list[tuple[MixtureOfExperts | None, Placement, IntArray, list[ActivationScales]]] = []
    post_processing = contextlib.ExitStack()  # stays open until vLLM has converted the weights to kernel layout

    class Loader(loader_class):
        def load_weights(self, model: torch.nn.Module, model_config: Any) -> None:
            if not prior_layers:  # a draft model gets no adapters
                validate_adapters(config, model)
            prepare_gpu_model(config, model)
            experts = get_moe_model(model) if find_moe_layers(model) or not prior_layers else None
            layers = get_routed_experts(experts) if experts is not None else []
            num_experts = _get_num_experts(experts, prior_layers)
            placement = _plan_placement(plan, num_experts, len(prior_layers) + len(layers))
            first = plan.shard * plan.slots_per_shard
            expert_map = placement.expert_maps[plan.rank][len(prior_layers) :, first : first + plan.slots_per_shard]
            with record_activation_scales(layers) as scales, contextlib.ExitStack() as stack:
                for i, (layer, row) in enumerate(zip(layers, expert_map, strict=True)):
                    stack.enter_context(redirect_expert_loads(layer, _invert(row), functools.partial(index.record, i)))
                super().load_weights(model, model_config)
            index.check_complete([layer.layer_name for layer in layers], num_experts)
            for layer, layer_scales in zip(layers, scales, strict=True):
                post_processing.enter_context(apply_activation_scales(layer, layer_scales))
            results.append((experts, placement, expert_map, scales))

        def get_all_weights(self, model_config: ModelConfig, model: torch.nn.Module) -> NamedTensors:
            weights: NamedTensors = index.track(super().get_all_weights(model_config, model))
            if not prior_layers:
                weights = validate_base_weights(config, model, weights)
            return split_fused_experts(model, weights)

    moe.install()
    with _wrap_model_errors(), _force_sequence_parallel(config.parallel_config), post_processing:
        model = Loader(load_config).load_model(vllm_config=config, model_config=model_config, prefix=prefix)
    if plan.shards > 1:
        moe.gather_single_tokens(model)
    ((experts, placement, expert_map, scales),) = results
    if experts is not None:
        checkpoint = CheckpointExpertReader(model_config, load_config, index)
        slots.add_model(model, experts.moe_layers, model_config.dtype, checkpoint, scales)
        _fill_duplicate_slots(slots, expert_map, len(prior_layers))
    return model, experts, placement, index.count_read_bytes(placement.expert_maps[plan.rank][len(prior_layers) :])


def _plan_placement(plan: RankPlan, num_experts: int, num_layers: int) -> Placement:
    if plan.is_light:
        return initial_light(num_experts, num_layers, plan.members, plan.slots, plan.rank, plan.shards)
    return initial(num_experts, num_layers, plan.members, plan.slots)


def _invert(row: IntArray) -> dict[int, int]:
    """Map expert to slot, for one layer of a local expert map."""
    return {int(expert): slot for slot, expert in enumerate(row) if expert >= 0}


def _fill_duplicate_slots(slots: ExpertSlots, expert_map: IntArray, first_layer: int) -> None:
    """Copy experts that this process holds more than once, because vLLM's loaders fill only one slot for each."""
    for layer, row in enumerate(expert_map, first_layer):
        filled = _invert(row)
        for slot, expert in enumerate(row.tolist()):
            if filled.get(expert, slot) != slot:
                slots.copy_slot(layer, filled[expert], slot)


def _force_sequence_parallel(parallel: ParallelConfig) -> contextlib.AbstractContextManager[None]:
    """Build sequence-parallel MoE layers if the rank may ever have peers.

    vLLM's models decide this once, and only with a data-parallel size above 1. A rank that always stays alone keeps all
    tokens in all shards, which takes two collectives per layer instead of four.
    """
    needed = parallel.tensor_parallel_size > 1 and parallel.elastic_ep_max_dp_size > 1
    return override_attrs(parallel, data_parallel_size=max(parallel.data_parallel_size, 1 + needed))


def _get_num_experts(experts: MixtureOfExperts | None, prior_layers: Sequence[MoERunner]) -> int:
    """Return the number of experts per layer. Raises ConfigError if the draft and target models differ."""
    counts = [runner.moe_config.num_logical_experts for runner in prior_layers[:1]]
    counts += [experts.num_logical_experts] if experts is not None else []
    if len(set(counts)) > 1:
        raise ConfigError(
            f"the draft model has {counts[1]} experts per layer and the target model {counts[0]}, but all MoE layers "
            "must have the same number"
        )
    return counts[0]
