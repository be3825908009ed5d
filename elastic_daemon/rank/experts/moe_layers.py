"""The expert layers of any model, found by what they have in common, and made so that their experts can move.

vLLM lets the code of each model say whether its experts can be balanced. What balancing needs is in the layers, which
all models make in one place: a router that asks a table where an expert is, and slots for more experts than there are.
So layers are made with both, whatever the model says, and models that offer no `MixtureOfExperts` get one.
"""

from __future__ import annotations

import re
from collections.abc import Sequence

import torch
from vllm.config import get_current_vllm_config
from vllm.model_executor.layers.fused_moe.routed_experts import RoutedExperts
from vllm.model_executor.layers.fused_moe.runner.moe_runner import MoERunner
from vllm.model_executor.models.interfaces import MixtureOfExperts, get_mixture_of_experts_model

from elastic_daemon.errors import ConfigError


class GenericMixtureOfExperts(MixtureOfExperts):
    """Stands for the expert layers of a model whose code offers no `MixtureOfExperts`."""

    def __init__(self, layers: Sequence[MoERunner]) -> None:
        config = layers[0].moe_config
        self.moe_layers = list(layers)
        self.expert_weights: list[list[torch.Tensor]] = []
        self.num_moe_layers = len(layers)
        self.num_expert_groups = 1
        self.num_shared_experts = 0
        self.num_logical_experts = self.num_routed_experts = config.num_logical_experts
        self.num_physical_experts, self.num_local_physical_experts = config.num_experts, config.num_local_experts
        self.num_redundant_experts = self.num_physical_experts - self.num_logical_experts


def set_physical_expert_counts(model: MixtureOfExperts, num_physical: int, num_local: int) -> None:
    """For a group with other numbers of expert slots: in all, and on this rank.

    Models have code of their own for it, which does the same, and in some does not work: nothing in vLLM has called it.
    """
    model.num_physical_experts = num_physical
    model.num_local_physical_experts = num_local
    model.num_redundant_experts = num_physical - model.num_logical_experts
    for layer in model.moe_layers:
        layer.update_expert_map()


def find_moe_layers(model: torch.nn.Module) -> list[MoERunner]:
    return [module for module in model.modules() if isinstance(module, MoERunner)]


def get_moe_model(model: torch.nn.Module) -> MixtureOfExperts:
    """The expert layers of `model`. Raises ConfigError where experts cannot move, with the trait that is in the way."""
    found = get_mixture_of_experts_model(model)
    if found is None or _lacks_resize_support(found):
        layers = find_moe_layers(model)
        if not layers:
            raise ConfigError("the model has no expert layers of vLLM's common kind, so that its experts cannot move")
        found = GenericMixtureOfExperts(layers)
    config = get_current_vllm_config()
    if config.parallel_config.enable_eplb:  # else this rank has no peers, and never will
        for runner in found.moe_layers:
            _require_movable(runner, found.num_logical_experts)
        if config.model_config.supports_multimodal_inputs:
            _reject_modality_specific_experts(model)
    return found


def _reject_modality_specific_experts(model: torch.nn.Module) -> None:
    """All ranks have to enter the same expert layers in each step, with all their tokens.

    A layer with one set of experts for text and another one for pictures does not. A rank with a picture would fail in
    the exchange of tokens, or, in a step with nothing else, get what the experts for text of its peers say.
    """
    first: dict[str, str] = {}
    for name, module in model.named_modules():
        if isinstance(module, MoERunner) and (other := first.setdefault(_get_block_prefix(name), name)) != name:
            raise ConfigError(
                f"a layer has two sets of experts ({other}, {name}), for text and for other input, and ranks cannot "
                "share experts that only some steps use; serve text alone with --language-model-only"
            )


def _get_block_prefix(name: str) -> str:
    """The name of a module, up to the number of the layer that it is in."""
    return re.sub(r"(\.[^.\d][^.]*)+$", "", name)


def _lacks_resize_support(model: MixtureOfExperts) -> bool:
    """Whether its code is that of the protocol, which does nothing: layers would go by the group of the start."""
    own = type(model).update_physical_experts_metadata
    return own is MixtureOfExperts.update_physical_experts_metadata


def _require_movable(runner: MoERunner, num_experts: int) -> None:
    name, layer = runner.layer_name, runner.routed_experts
    if runner.eplb_state is None:
        raise ConfigError(f"{name}: its router asks no table where an expert is, so that experts cannot move")
    if layer.quant_method.is_monolithic:
        raise ConfigError(f"{name}: its kernel routes tokens itself, past the table of where experts are")
    if runner.moe_config.num_logical_experts != num_experts:
        raise ConfigError(
            f"{name} has {runner.moe_config.num_logical_experts} experts and other layers {num_experts}: one "
            "table for all "
            "layers cannot hold them"
        )
    if layer.expert_map_manager.num_fused_shared_experts:
        raise ConfigError(f"{name}: shared experts lie among the routed ones, which move")


def get_routed_experts(model: MixtureOfExperts) -> list[RoutedExperts]:
    return [runner.routed_experts for runner in model.moe_layers]
