"""Builds every MoE layer so that its experts can move between ranks."""

import functools
import sys
from collections.abc import Callable
from dataclasses import replace
from typing import Any

import torch
from vllm.config import get_current_vllm_config
from vllm.distributed.communication_op import tensor_model_parallel_all_gather
from vllm.model_executor.layers import fused_moe
from vllm.model_executor.layers.fused_moe.config import FusedMoEConfig, FusedMoEParallelConfig
from vllm.model_executor.layers.fused_moe.routed_experts import RoutedExperts
from vllm.model_executor.layers.linear import RowParallelLinear

from elastic_daemon import patches
from elastic_daemon.errors import ConfigError
from elastic_daemon.patches import quantization
from elastic_daemon.patches.overrides import override_attrs


def install() -> None:
    """Patch this process and its forks. A fork that scanned `sys.modules` itself would copy the shared pages."""
    if not patches.claim("moe.factory"):
        return
    patches.wrap("moe.quant_method", RoutedExperts, _get_quant_method=_movable_quant_method)
    # Models import the factory by name, so every module that already has it is patched too.
    original = fused_moe.FusedMoEFactory
    factory = _eplb_factory(original)
    for module in list(sys.modules.values()):
        if getattr(module, "__dict__", {}).get("FusedMoEFactory") is original:
            patches.apply("moe.factory", module, FusedMoEFactory=factory)


def _eplb_factory(original: Callable[..., Any]) -> Callable[..., Any]:
    @functools.wraps(original)
    def factory(*args: Any, **kwargs: Any) -> Any:
        config = get_current_vllm_config()
        parallel = config.parallel_config
        if parallel.enable_eplb:
            kwargs |= {"enable_eplb": True, "num_redundant_experts": parallel.eplb_config.num_redundant_experts}
        if _is_sharded_later(kwargs.get("shared_experts")):
            kwargs["is_sequence_parallel"] = False
        if kwargs.get("is_sequence_parallel") and _is_sharded(kwargs.get("shared_experts")):
            raise ConfigError(
                f"--tensor-parallel-size {parallel.tensor_parallel_size}: in {kwargs.get('prefix')}, vLLM splits both "
                "the tokens and the shared experts across TP ranks, so each token would get only a part of their sum. "
                "Serve this model without tensor parallelism."
            )
        # LoRA adapters never change experts here, and vLLM would select LoRA MoE kernels, which CPUs lack.
        with override_attrs(config, lora_config=None):
            return original(*args, **kwargs)

    return factory


def _is_sharded_later(shared_experts: torch.nn.Module | None) -> bool:
    """Return whether vLLM has yet to replace the linear layers of shared experts, as for Transformers-backend models.

    vLLM then shards them even under sequence parallelism, and each token would get only one shard's part of the sum.
    So every shard keeps all tokens, and the layer adds up the parts.
    """
    return shared_experts is not None and any(isinstance(part, torch.nn.Linear) for part in shared_experts.modules())


def _is_sharded(shared_experts: torch.nn.Module | None) -> bool:
    """Return whether each TP rank holds a part of the shared experts, and they do not gather all tokens themselves."""
    if shared_experts is None or getattr(shared_experts, "shard_sequence_parallel", False):
        return False
    return any(isinstance(part, RowParallelLinear) and part.tp_size > 1 for part in shared_experts.modules())


def _movable_quant_method(original: Callable[..., Any]) -> Callable[..., Any]:
    @functools.wraps(original)
    def get_quant_method(layer: RoutedExperts, prefix: str, quant_config: Any, moe_config: FusedMoEConfig) -> Any:
        if quant_config is not None:
            quantization.install()
        with override_attrs(moe_config, moe_parallel_config=_config_for_kernel_selection(moe_config)):
            method = original(layer, prefix, quant_config, moe_config)
        patches.apply("moe.quant_method", type(method), supports_eplb=True)
        return method

    return get_quant_method


def _config_for_kernel_selection(config: FusedMoEConfig) -> FusedMoEParallelConfig:
    """Select kernels as for a group if the rank may get peers. vLLM picks other kernels for a single rank, even for
    unquantized weights, and they may dispatch tokens in a different format than those of a rank that joins."""
    parallel = config.moe_parallel_config
    if config.elastic_ep_max_dp_size == 1:
        return parallel
    return replace(parallel, dp_size=max(2, parallel.dp_size), ep_size=max(2, parallel.ep_size), use_ep=True)


def gather_single_tokens(model: torch.nn.Module) -> None:
    """In a tensor-parallel model, all-gather a one-token batch after each sequence-parallel DeepSeek layer."""
    if not patches.claim("moe.single_token", model):
        return
    from vllm.model_executor.models.deepseek_v2 import DeepseekV2DecoderLayer  # only TP ranks need this import

    for layer in model.modules():
        if isinstance(layer, DeepseekV2DecoderLayer) and layer.use_sequence_parallel_moe:
            layer.register_forward_hook(_gather_single_token, with_kwargs=True)


def _gather_single_token(
    _: torch.nn.Module, args: tuple[Any, ...], kwargs: dict[str, Any], outputs: tuple[torch.Tensor, ...]
) -> tuple[torch.Tensor, ...]:
    positions = args[0] if args else kwargs["positions"]
    if len(positions) != 1:
        return outputs
    return tensor_model_parallel_all_gather(torch.cat(outputs), 0).split(1)[: len(outputs)]
