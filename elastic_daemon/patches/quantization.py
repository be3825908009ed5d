"""Quantized MoE kernels that need help before their experts can move.

An expert can move if all of its data lies in its own rows of the layer's parameters. Each rank verifies that before it
serves.
"""

from collections.abc import Callable
from typing import Any

import torch

from elastic_daemon import patches


def install() -> None:
    """Call it when the first quantized layer is built: other models do not need these imports."""
    from vllm.model_executor.layers.fused_moe.experts.gpt_oss_triton_kernels_moe import (
        OAITritonExperts,
        OAITritonMxfp4ExpertsMonolithic,
    )
    from vllm.model_executor.layers.fused_moe.oracle import nvfp4
    from vllm.model_executor.layers.quantization import fp8

    for kernel in (OAITritonExperts, OAITritonMxfp4ExpertsMonolithic):
        patches.apply("quantization.no_oai_triton", kernel, _supports_parallel_config=staticmethod(lambda _: False))
    patches.wrap("quantization.nvfp4_per_expert", nvfp4, prepare_nvfp4_moe_layer_for_marlin=_per_expert)
    patches.wrap("quantization.fp8_per_token", fp8, make_fp8_moe_quant_config=_per_token_scales)


def _per_expert(original: Callable[..., Any]) -> Callable[..., Any]:
    def prepare(layer: Any, **kwargs: Any) -> tuple[torch.Tensor, ...]:
        """Every tensor in `kwargs` has one row per expert."""
        num_experts = layer.num_experts
        results: tuple[torch.Tensor, ...] = ()
        layer.num_experts = 1
        try:
            for expert in range(num_experts):
                rows = {
                    name: value[expert : expert + 1] if isinstance(value, torch.Tensor) else value
                    for name, value in kwargs.items()
                }
                parts = original(layer=layer, **rows)
                results = results or tuple(part.new_empty((num_experts, *part.shape[1:])) for part in parts)
                for result, part in zip(results, parts, strict=True):
                    result[expert] = part[0]
        finally:
            layer.num_experts = num_experts
        return results

    return prepare


def _per_token_scales(original: Callable[..., Any]) -> Callable[..., Any]:
    def make(fp8_backend: Any, w1_scale: torch.Tensor, w2_scale: torch.Tensor, a1_scale: Any, **kwargs: Any) -> Any:
        if (
            fp8_backend.value == "TRITON"
            and a1_scale is None
            and kwargs.get("block_shape") is None
            and w1_scale.dim() == 1
        ):
            # With per-token scales the kernel expects per-channel weight scales, so broadcast the per-tensor ones.
            layer = kwargs["layer"]
            w1_scale = w1_scale[:, None, None].expand(-1, layer.w13_weight.shape[1], 1)
            w2_scale = w2_scale[:, None, None].expand(-1, layer.w2_weight.shape[1], 1)
            kwargs["per_act_token_quant"] = True
        return original(fp8_backend=fp8_backend, w1_scale=w1_scale, w2_scale=w2_scale, a1_scale=a1_scale, **kwargs)

    return make
