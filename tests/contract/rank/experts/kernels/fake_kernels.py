"""Fake CPU kernels for quantized experts, so that the code around them can be tested without a GPU.

vLLM selects the kernel, and creates, loads and post-processes the parameters, exactly as on a GPU. The fake computation
only resembles the real one: its result depends on all of an expert's weights, and on nothing else.
"""

from typing import Any

import torch
import vllm._custom_ops as ops
from vllm.model_executor.layers.fused_moe import utils
from vllm.model_executor.layers.fused_moe.experts import marlin_moe, triton_moe
from vllm.model_executor.layers.quantization.utils import marlin_utils
from vllm.platforms import current_platform

FP8_MAX = 448.0


def install() -> None:
    platform: Any = type(current_platform)
    platform.verify_quantization = classmethod(lambda cls, quant: None)
    platform.supports_fp8 = classmethod(lambda cls: True)
    for kernels in (marlin_moe.MarlinExpertsBase, triton_moe.TritonExperts):
        kernels._supports_current_device = staticmethod(lambda: True)
    ops.gptq_marlin_repack = repack
    ops.gptq_marlin_moe_repack = ops.awq_marlin_moe_repack = repack_experts
    ops.scaled_fp8_quant = quantize_fp8
    utils.per_token_quant_int8 = quantize_int8
    utils.per_token_group_quant_fp8 = quantize_fp8_in_groups
    triton_moe.TritonExperts._supports_quant_scheme = staticmethod(lambda *_: True)
    marlin_moe.fused_marlin_moe = marlin
    marlin_utils.get_marlin_input_dtype = lambda *_: None
    triton_moe.TritonExperts.apply = triton


def repack(b_q_weight: torch.Tensor, size_k: int, size_n: int, num_bits: int, **_: Any) -> torch.Tensor:
    return b_q_weight.reshape(size_k // 16, size_n * num_bits // 2)


def repack_experts(b_q_weight: torch.Tensor, size_k: int, size_n: int, num_bits: int, **_: Any) -> torch.Tensor:
    return b_q_weight.reshape(-1, size_k // 16, size_n * num_bits // 2)


def quantize_fp8(
    tensor: torch.Tensor, scale: torch.Tensor | None = None, use_per_token_if_dynamic: bool = False, **_: Any
) -> tuple[torch.Tensor, torch.Tensor]:
    if scale is None:
        largest = tensor.float().abs().amax(dim=1, keepdim=True) if use_per_token_if_dynamic else abs_max(tensor)
        scale = (largest / FP8_MAX).clamp(min=1e-9)
    return (tensor.float() / scale).clamp(-FP8_MAX, FP8_MAX).to(torch.float8_e4m3fn), scale


def quantize_fp8_in_groups(tensor: torch.Tensor, group: int, **_: Any) -> tuple[torch.Tensor, torch.Tensor]:
    values, scale = quantize_fp8(tensor.reshape(-1, group), use_per_token_if_dynamic=True)
    return values.view(tensor.shape), scale.view(len(tensor), -1)


def abs_max(tensor: torch.Tensor) -> torch.Tensor:
    return tensor.float().abs().max().view(1) if tensor.numel() else torch.ones(1)


def quantize_int8(tensor: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor]:
    scale = (tensor.float().abs().amax(dim=1, keepdim=True) / 127).clamp(min=1e-9)
    return (tensor.float() / scale).round().to(torch.int8), scale


def marlin(**kwargs: Any) -> torch.Tensor:
    hidden, output = kwargs["hidden_states"].float(), kwargs["output"]

    def gate_up_proj(expert: int, tokens: torch.Tensor) -> torch.Tensor:
        weight = dequantize_marlin(kwargs, "1", expert, hidden.shape[1])
        return tokens @ weight + (kwargs["bias1"][expert].float() if kwargs["bias1"] is not None else 0)

    def down_proj(expert: int, tokens: torch.Tensor) -> torch.Tensor:
        weight = dequantize_marlin(kwargs, "2", expert, tokens.shape[1])
        return tokens @ weight + (kwargs["bias2"][expert].float() if kwargs["bias2"] is not None else 0)

    output.copy_(
        run_experts(hidden, kwargs["topk_ids"], kwargs["topk_weights"], kwargs["expert_map"], gate_up_proj, down_proj)
    )
    return output


def dequantize_marlin(kwargs: dict[str, Any], index: str, expert: int, height: int) -> torch.Tensor:
    """Return a [height, width] matrix from Marlin's packed weights, in arbitrary order."""
    packed = kwargs[f"w{index}"][expert].contiguous().view(torch.uint8)
    values = torch.stack([packed & 15, packed >> 4], dim=-1).float().view(height, -1) - 7.5
    scale = kwargs[f"w{index}_scale"][expert]
    global_scale = kwargs[f"global_scale{index}"]
    if global_scale is not None:  # these scales are the upper bits of 16-bit floats
        scale = (scale.view(torch.uint8).to(torch.int16) << 7).view(torch.float16)
    size = scale.double().mean() * (1 if global_scale is None else global_scale[expert].double().mean())
    zeros = kwargs[f"w{index}_zeros"]
    shift = 0 if zeros is None else zeros[expert].double().mean() / 2**31
    return values * (0.2 * height**-0.5 * float(1 + 0.02 * torch.log2(size) + shift))


def triton(
    experts: Any, output: torch.Tensor, hidden_states: torch.Tensor, w1: Any, w2: Any, *_: Any, **kwargs: Any
) -> None:
    config = experts.quant_config
    hidden = dequantize(hidden_states, kwargs["a1q_scale"], config.block_shape)

    def gate_up_proj(expert: int, tokens: torch.Tensor) -> torch.Tensor:
        return tokens @ dequantize(w1[expert], config.w1_scale[expert], config.block_shape, both=True).t()

    def down_proj(expert: int, tokens: torch.Tensor) -> torch.Tensor:
        if config.quant_dtype is not None:
            tokens = dequantize(
                *utils.moe_kernel_quantize_input(
                    tokens, config.a2_scale, config.quant_dtype, config.per_act_token_quant, config.block_shape
                ),
                config.block_shape,
            )
        return tokens @ dequantize(w2[expert], config.w2_scale[expert], config.block_shape, both=True).t()

    output.copy_(
        run_experts(hidden, kwargs["topk_ids"], kwargs["topk_weights"], kwargs["expert_map"], gate_up_proj, down_proj)
    )


def dequantize(values: torch.Tensor, scale: torch.Tensor | None, block: Any, *, both: bool = False) -> torch.Tensor:
    if scale is None:
        return values.float()
    if block is not None:
        scale = scale.repeat_interleave(block[1], -1)
        scale = scale.repeat_interleave(block[0], -2) if both else scale
    return values.float() * scale.float()


def run_experts(
    hidden: Any, topk_ids: Any, weights: Any, expert_map: Any, gate_up_proj: Any, down_proj: Any
) -> torch.Tensor:
    """Return each token's weighted sum over this rank's experts."""
    slots = topk_ids if expert_map is None else torch.where(topk_ids >= 0, expert_map[topk_ids.clamp(min=0).long()], -1)
    total = torch.zeros_like(hidden)
    for expert in slots.unique().tolist():
        if expert < 0:
            continue
        tokens, choice = (slots == expert).nonzero(as_tuple=True)
        gate, up = gate_up_proj(expert, hidden[tokens]).chunk(2, dim=1)
        output = down_proj(expert, torch.nn.functional.silu(gate) * up)
        total.index_add_(0, tokens, output * weights[tokens, choice, None].float())
    return total
