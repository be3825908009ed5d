"""Describes the format in which an MoE layer dispatches tokens and combines results.

The format depends on the kernel, and no collective checks it: ranks that differ would hang or misread each other. The
description is hashed into the rank's `Layout`.
"""

from typing import Any

import torch
from vllm.model_executor.layers.fused_moe.experts.fallback import FallbackExperts
from vllm.model_executor.layers.fused_moe.routed_experts import RoutedExperts
from vllm.utils.deep_gemm import is_deep_gemm_e8m0_used

from elastic_daemon.patches import exact_sums


def describe_exchange_format(layer: RoutedExperts) -> str:
    """Return a description that is equal for all compatible kernels, in groups of any size."""
    method, config = layer.quant_method, layer.moe_config
    experts = method.moe_kernel.fused_experts
    sent = config.hidden_dim_unpadded if method.skip_forward_padding else config.hidden_dim
    returned = config.hidden_dim_unpadded if method.has_unpadded_output else config.hidden_dim
    routing = " and the router's logits" if method.is_monolithic else ""
    return (
        f"tokens as {sent} {_describe_token_format(experts, config.in_dtype)}{routing}, sums as {returned} "
        f"{_describe_sum_format(experts, layer)}"
    )


def _describe_token_format(experts: Any, unquantized: torch.dtype) -> str:
    config = experts.quant_config
    if experts.expects_unquantized_inputs or config.quant_dtype is None:
        return _dtype_name(unquantized)
    padded = f" padded to a multiple of {config.mx_alignment}" if config.mx_alignment else ""
    return f"{_dtype_name(config.quant_dtype)}{padded} with {_describe_scale_format(config)}"


def _describe_scale_format(config: Any) -> str:
    if config.block_shape is not None:
        # DeepGEMM keeps only the exponent of a scale, whichever kernel produced it.
        scale = "a power of two" if config.use_fp8_w8a8 and is_deep_gemm_e8m0_used() else "a scale"
        return f"{scale} for each {config.block_shape[-1]}"
    if config.per_act_token_quant:
        return "a scale for each token"
    return "dynamic scales" if config.a1_scale is None and config.a1_gscale is None else "a static scale"


def _describe_sum_format(experts: Any, layer: RoutedExperts) -> str:
    if isinstance(experts, FallbackExperts):  # chooses by the step's size, which is the same on all ranks
        kernels = experts.experts, experts.fallback_experts
        return " or ".join(dict.fromkeys(_describe_sum_format(kernel, layer) for kernel in kernels))
    if next(layer.parameters()).is_cpu:
        exact = exact_sums.partial_sums.exact and experts.quant_config.weight_quant_dtype is None
    else:
        exact = exact_sums.is_used_by(experts)
    return _dtype_name(torch.float64 if exact else layer.moe_config.in_dtype)


def _dtype_name(dtype: torch.dtype | str) -> str:
    return str(dtype).removeprefix("torch.")
