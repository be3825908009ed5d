"""A rank's first load: its models as a whole, with the experts of its planned column."""

from __future__ import annotations

import contextlib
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

from elastic_daemon.errors import ConfigError, ElasticError
from elastic_daemon.patches import batch_invariance, moe
from elastic_daemon.placement import IntArray, Placement, initial
from elastic_daemon.rank.experts import slots as activation_scales
from elastic_daemon.rank.experts.checkpoint import (
    CheckpointExpertReader,
    ExpertTensorIndex,
    NamedTensors,
    split_fused_experts,
)
from elastic_daemon.rank.experts.moe_layers import (
    GenericMixtureOfExperts,
    find_moe_layers,
    get_moe_model,
    get_routed_experts,
)
from elastic_daemon.rank.experts.slots import ExpertSlots, invert_expert_map, redirect_expert_loads
from elastic_daemon.rank.lora.manager import validate_adapters, validate_base_weights
from elastic_daemon.vllm_compat import multimodal
from elastic_daemon.vllm_compat.config.batch_invariance import BATCH_INVARIANT_ENV
from elastic_daemon.vllm_compat.error_messages import summarize_message
from elastic_daemon.vllm_compat.overrides import override_attrs
from elastic_daemon.vllm_compat.rank_plan import get_rank_plan
from elastic_daemon.vllm_compat.transient_errors import is_transient


@dataclass(frozen=True)
class LoadedModels:
    """The model of a rank, then the one that drafts tokens for it, if there is one.

    `experts`: the expert layers of all of them. `placed`: of the group that this rank was planned for.
    """

    models: tuple[torch.nn.Module, ...]
    experts: MixtureOfExperts
    placement: Placement
    slots: ExpertSlots


TRANSIENT_LOAD_ERRORS = (OSError, HFValidationError, SafetensorError)
"""Errors of files while a model is loaded, which have been there when the daemon began."""


@contextlib.contextmanager
def _wrap_model_errors() -> Iterator[None]:
    """Code of models says in many ways that it cannot do something: it all means that this model is not for here."""
    try:
        yield
    except (ElasticError, *TRANSIENT_LOAD_ERRORS):
        raise
    except Exception as error:
        if is_transient(error):
            raise
        said = summarize_message(str(error))
        reason = f"{type(error).__name__}: {said}" if said else type(error).__name__
        hint = multimodal.torchvision_hint(said)
        if not hint and envs.VLLM_BATCH_INVARIANT:
            hint = f"; try it without {BATCH_INVARIANT_ENV}, which leaves vLLM fewer kernels"
        raise ConfigError(
            f"the model cannot be built from its checkpoint with experts that can move: {reason}{hint}"
        ) from error


def load_target_model(config: VllmConfig) -> LoadedModels:
    """Load the model of `config`, whose experts can move and be loaded again one by one.

    Raises ConfigError with the trait of the model, or of how it is loaded, that does not allow it.
    """
    slots = ExpertSlots()
    model, experts, placed = _load_model(config, config.model_config, config.load_config, slots)
    assert experts is not None
    return LoadedModels((model,), experts, placed, slots)


def load_draft_model(config: VllmConfig, model_config: ModelConfig, prefix: str, loaded: LoadedModels) -> LoadedModels:
    """Load the model that drafts tokens, too. Its experts, if it has any, lie in slots after those of `loaded`.

    Raises ConfigError as `load_target_model` does.
    """
    layers = loaded.experts.moe_layers
    load_config = get_draft_load_config(config)
    model, experts, placed = _load_model(config, model_config, load_config, loaded.slots, layers, prefix)
    if experts is None:
        return replace(loaded, models=(*loaded.models, model))
    return LoadedModels(
        (*loaded.models, model), GenericMixtureOfExperts([*layers, *experts.moe_layers]), placed, loaded.slots
    )


def _load_model(
    config: VllmConfig,
    model_config: ModelConfig,
    load_config: LoadConfig,
    slots: ExpertSlots,
    prior_layers: Sequence[MoERunner] = (),
    prefix: str = "",
) -> tuple[torch.nn.Module, MixtureOfExperts | None, Placement]:
    """Returns the model, its expert layers, and the placement of those together with the ones `before` it.

    Only a model that comes after another one may have no experts. `prefix`: of the names of its layers.
    """
    plan = get_rank_plan(config)
    loader_class: Any = type(get_model_loader(load_config))
    if not issubclass(loader_class, DefaultModelLoader):
        raise ConfigError(
            f"--load-format {load_config.load_format}: a lost expert could not be loaded again; use auto, the default"
        )
    sources = ExpertTensorIndex(plan.on_progress)
    found: list[tuple[MixtureOfExperts | None, Placement]] = []
    shared_scales: list[activation_scales.ActivationScales] = []
    in_layout = contextlib.ExitStack()  # until vLLM has brought the weights into the layout of their kernels

    def own_column(placed: Placement) -> IntArray:
        first = plan.shard * plan.slots_per_shard
        return placed.columns[plan.rank][len(prior_layers) :, first : first + plan.slots_per_shard]

    class Loader(loader_class):
        def load_weights(self, model: torch.nn.Module, model_config: Any) -> None:
            if not prior_layers:  # a model that drafts gets no adapters
                validate_adapters(config, model)
            batch_invariance.prepare_gpu_model(config, model)
            experts = get_moe_model(model) if find_moe_layers(model) or not prior_layers else None
            layers = get_routed_experts(experts) if experts is not None else []
            number = _get_num_experts(experts, prior_layers)
            placed = initial(number, len(prior_layers) + len(layers), plan.members, plan.slots)
            found.append((experts, placed))
            column = own_column(placed)
            with (
                activation_scales.record_activation_scales(layers) as scales,
                redirect_expert_loads(layers, invert_expert_map(column), sources.record),
            ):
                super().load_weights(model, model_config)
            sources.check_complete([layer.layer_name for layer in layers], number)
            shared_scales.extend(scales)
            for layer, own in zip(layers, scales, strict=True):
                in_layout.enter_context(activation_scales.apply_activation_scales(layer, own))

        def get_all_weights(self, model_config: ModelConfig, model: torch.nn.Module) -> NamedTensors:
            weights = sources.track(super().get_all_weights(model_config, model))
            return split_fused_experts(
                model, weights if prior_layers else validate_base_weights(config, model, weights)
            )

    moe.install()
    with _wrap_model_errors(), _force_sequence_parallel(config.parallel_config), in_layout:
        model: torch.nn.Module = Loader(load_config).load_model(
            vllm_config=config, model_config=model_config, prefix=prefix
        )
    if plan.shards > 1:
        moe.gather_single_tokens(model)
    ((experts, placed),) = found
    if experts is not None:
        checkpoint = CheckpointExpertReader(model_config, load_config, sources)
        slots.add_model(model, experts.moe_layers, model_config.dtype, checkpoint, shared_scales)
        _fill_duplicate_slots(slots, own_column(placed), len(prior_layers))
    return model, experts, placed


def _fill_duplicate_slots(slots: ExpertSlots, expert_map: IntArray, first_layer: int) -> None:
    """With more slots than experts a process may have one twice, and vLLM's loaders have filled one of the slots."""
    for layer, (row, filled) in enumerate(
        zip(expert_map.tolist(), invert_expert_map(expert_map), strict=True), first_layer
    ):
        for slot, expert in enumerate(row):
            if filled.get(expert, slot) != slot:
                slots.copy_slot(layer, filled[expert], slot)


@contextlib.contextmanager
def _force_sequence_parallel(parallel: ParallelConfig) -> Iterator[None]:
    """Have the shards of a rank share its tokens out before an expert layer, whatever group the rank is built for.

    vLLM's models decide it once, and do it only beside other ranks. These may come later. A rank that never has any
    keeps all tokens in all shards, which takes two collectives in a layer instead of four.
    """
    splits = parallel.tensor_parallel_size > 1 and parallel.elastic_ep_max_dp_size > 1
    with override_attrs(parallel, data_parallel_size=max(parallel.data_parallel_size, 1 + splits)):
        yield


def _get_num_experts(experts: MixtureOfExperts | None, prior_layers: Sequence[MoERunner]) -> int:
    """Of each layer. Raises ConfigError where layers differ: one table holds them all."""
    numbers = [runner.moe_config.num_logical_experts for runner in prior_layers[:1]]
    numbers += [experts.num_logical_experts] if experts is not None else []
    if len(set(numbers)) > 1:
        raise ConfigError(
            f"the model that drafts tokens has {numbers[1]} experts in a layer, and the one that serves {numbers[0]}: "
            "one table for all layers cannot hold them"
        )
    return numbers[0]
