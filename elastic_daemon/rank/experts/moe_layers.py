"""Finds the MoE layers of any model, and checks that their experts can move.

vLLM lets each model declare EPLB support, but what EPLB needs is in the common MoE layer: a router that looks experts
up in a table, and redundant slots. So layers are always built with both (`elastic_daemon/patches/moe.py`), and models
that do not implement `MixtureOfExperts` get a generic implementation.
"""

import re
from collections.abc import Sequence

import torch
from vllm.config import get_current_vllm_config
from vllm.model_executor.layers.fused_moe.routed_experts import RoutedExperts
from vllm.model_executor.layers.fused_moe.runner.moe_runner import MoERunner
from vllm.model_executor.models.interfaces import MixtureOfExperts, get_mixture_of_experts_model

from elastic_daemon.errors import ConfigError


class GenericMixtureOfExperts(MixtureOfExperts):
    """Implements `MixtureOfExperts` for a model that does not."""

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
    """Resize the model for a new group. Models have a method for this, but vLLM never calls it and some fail."""
    model.num_physical_experts = num_physical
    model.num_local_physical_experts = num_local
    model.num_redundant_experts = num_physical - model.num_logical_experts
    for layer in model.moe_layers:
        layer.update_expert_map()


def find_moe_layers(model: torch.nn.Module) -> list[MoERunner]:
    return [module for module in model.modules() if isinstance(module, MoERunner)]


def get_moe_model(model: torch.nn.Module) -> MixtureOfExperts:
    """Return the model's `MixtureOfExperts`. Raises ConfigError if its experts cannot move."""
    experts = get_mixture_of_experts_model(model)
    if experts is None or _lacks_resize_support(experts):
        if not (layers := find_moe_layers(model)):
            raise ConfigError("the model does not use vLLM's common MoE layer, so its experts cannot move")
        experts = GenericMixtureOfExperts(layers)
    config = get_current_vllm_config()
    if config.parallel_config.enable_eplb:  # otherwise this rank will never have peers
        for runner in experts.moe_layers:
            _require_movable(runner, experts.num_logical_experts)
        if config.model_config.supports_multimodal_inputs:
            _reject_modality_specific_experts(model)
    return experts


def _reject_modality_specific_experts(model: torch.nn.Module) -> None:
    """Reject separate experts for text and images: all ranks must enter the same MoE layers with all their tokens.

    A rank with an image would fail in dispatch or, in a step without text, get the output of its peers' text experts.
    """
    first: dict[str, str] = {}
    for name, module in model.named_modules():
        block = re.sub(r"(\.[^.\d][^.]*)+$", "", name)  # the name up to the layer number
        if isinstance(module, MoERunner) and (other := first.setdefault(block, name)) != name:
            raise ConfigError(
                f"a layer has separate experts for text and multimodal input ({other}, {name}), and ranks cannot share "
                "experts that only some steps use; serve text only with --language-model-only"
            )


def _lacks_resize_support(model: MixtureOfExperts) -> bool:
    """Return True if the model inherits the protocol's no-op, so that its layers would keep their initial group."""
    return type(model).update_physical_experts_metadata is MixtureOfExperts.update_physical_experts_metadata


def _require_movable(runner: MoERunner, num_experts: int) -> None:
    name, layer = runner.layer_name, runner.routed_experts
    if runner.eplb_state is None:
        raise ConfigError(f"{name}: the router does not use the EPLB tables, so experts cannot move")
    if layer.quant_method.is_monolithic:
        raise ConfigError(f"{name}: the kernel routes tokens itself, bypassing the EPLB tables, so experts cannot move")
    if (count := runner.moe_config.num_logical_experts) != num_experts:
        raise ConfigError(f"{name} has {count} experts and other layers {num_experts}; all must have the same number")
    if layer.expert_map_manager.num_fused_shared_experts:
        raise ConfigError(f"{name}: shared experts are fused with the routed experts, which must be able to move")


def get_routed_experts(model: MixtureOfExperts) -> list[RoutedExperts]:
    return [runner.routed_experts for runner in model.moe_layers]
