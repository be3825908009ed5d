"""Kernels for quantized experts on a CPU that has none, so that all around them can be tried there.

vLLM chooses the kernel, makes the parameters, loads them and brings them into its layout, all as on a GPU. What is
computed with them is only like the real thing: it depends on all that makes an expert, and on nothing else.
"""

from __future__ import annotations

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
    ops.gptq_marlin_repack = repacked
    ops.gptq_marlin_moe_repack = ops.awq_marlin_moe_repack = all_repacked
    ops.scaled_fp8_quant = fp8_quantized
    utils.per_token_quant_int8 = int8_quantized
    utils.per_token_group_quant_fp8 = fp8_quantized_in_groups
    triton_moe.TritonExperts._supports_quant_scheme = staticmethod(lambda *_: True)
    marlin_moe.fused_marlin_moe = marlin
    marlin_utils.get_marlin_input_dtype = lambda *_: None
    triton_moe.TritonExperts.apply = triton


def repacked(b_q_weight: torch.Tensor, size_k: int, size_n: int, num_bits: int, **_: Any) -> torch.Tensor:
    return b_q_weight.reshape(size_k // 16, size_n * num_bits // 2)


def all_repacked(b_q_weight: torch.Tensor, size_k: int, size_n: int, num_bits: int, **_: Any) -> torch.Tensor:
    return b_q_weight.reshape(-1, size_k // 16, size_n * num_bits // 2)


def fp8_quantized(
    tensor: torch.Tensor, scale: torch.Tensor | None = None, use_per_token_if_dynamic: bool = False, **_: Any
) -> tuple[torch.Tensor, torch.Tensor]:
    if scale is None:
        largest = tensor.float().abs().amax(dim=1, keepdim=True) if use_per_token_if_dynamic else largest_of(tensor)
        scale = (largest / FP8_MAX).clamp(min=1e-9)
    return (tensor.float() / scale).clamp(-FP8_MAX, FP8_MAX).to(torch.float8_e4m3fn), scale


def fp8_quantized_in_groups(tensor: torch.Tensor, group: int, **_: Any) -> tuple[torch.Tensor, torch.Tensor]:
    numbers, scale = fp8_quantized(tensor.reshape(-1, group), use_per_token_if_dynamic=True)
    return numbers.view(tensor.shape), scale.view(len(tensor), -1)


def largest_of(tensor: torch.Tensor) -> torch.Tensor:
    return tensor.float().abs().max().view(1) if tensor.numel() else torch.ones(1)


def int8_quantized(tensor: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor]:
    scale = (tensor.float().abs().amax(dim=1, keepdim=True) / 127).clamp(min=1e-9)
    return (tensor.float() / scale).round().to(torch.int8), scale


def marlin(**given: Any) -> torch.Tensor:
    hidden, output = given["hidden_states"].float(), given["output"]

    def inwards(expert: int, tokens: torch.Tensor) -> torch.Tensor:
        own = matrix(given, "1", expert, hidden.shape[1])
        return tokens @ own + (given["bias1"][expert].float() if given["bias1"] is not None else 0)

    def outwards(expert: int, tokens: torch.Tensor) -> torch.Tensor:
        own = matrix(given, "2", expert, tokens.shape[1])
        return tokens @ own + (given["bias2"][expert].float() if given["bias2"] is not None else 0)

    output.copy_(by_expert(hidden, given["topk_ids"], given["topk_weights"], given["expert_map"], inwards, outwards))
    return output


def matrix(given: dict[str, Any], which: str, expert: int, height: int) -> torch.Tensor:
    """[height, width] from what the layout of the kernel has, in whatever order."""
    packed = given[f"w{which}"][expert].contiguous().view(torch.uint8)
    numbers = torch.stack([packed & 15, packed >> 4], dim=-1).float().view(height, -1) - 7.5
    scale = given[f"w{which}_scale"][expert]
    whole = given[f"global_scale{which}"]
    if whole is not None:  # the scales are numbers of 16 bits, of which only some are kept
        scale = (scale.view(torch.uint8).to(torch.int16) << 7).view(torch.float16)
    size = scale.double().mean() * (1 if whole is None else whole[expert].double().mean())
    zeros = given[f"w{which}_zeros"]
    moved = 0 if zeros is None else zeros[expert].double().mean() / 2**31
    return numbers * (0.2 * height**-0.5 * float(1 + 0.02 * torch.log2(size) + moved))


def triton(
    experts: Any, output: torch.Tensor, hidden_states: torch.Tensor, w1: Any, w2: Any, *_: Any, **given: Any
) -> None:
    config = experts.quant_config
    hidden = scaled(hidden_states, given["a1q_scale"], config.block_shape)

    def inwards(expert: int, tokens: torch.Tensor) -> torch.Tensor:
        return tokens @ scaled(w1[expert], config.w1_scale[expert], config.block_shape, both=True).t()

    def outwards(expert: int, tokens: torch.Tensor) -> torch.Tensor:
        if config.quant_dtype is not None:
            tokens = scaled(
                *utils.moe_kernel_quantize_input(
                    tokens, config.a2_scale, config.quant_dtype, config.per_act_token_quant, config.block_shape
                ),
                config.block_shape,
            )
        return tokens @ scaled(w2[expert], config.w2_scale[expert], config.block_shape, both=True).t()

    output.copy_(by_expert(hidden, given["topk_ids"], given["topk_weights"], given["expert_map"], inwards, outwards))


def scaled(numbers: torch.Tensor, scale: torch.Tensor | None, block: Any, *, both: bool = False) -> torch.Tensor:
    if scale is None:
        return numbers.float()
    if block is not None:
        scale = scale.repeat_interleave(block[1], -1)
        scale = scale.repeat_interleave(block[0], -2) if both else scale
    return numbers.float() * scale.float()


def by_expert(hidden: Any, chosen: Any, weights: Any, expert_map: Any, inwards: Any, outwards: Any) -> torch.Tensor:
    """The sum of what the experts of this rank say of each token."""
    slots = chosen if expert_map is None else torch.where(chosen >= 0, expert_map[chosen.clamp(min=0).long()], -1)
    total = torch.zeros_like(hidden)
    for expert in slots.unique().tolist():
        if expert < 0:
            continue
        tokens, place = (slots == expert).nonzero(as_tuple=True)
        gate, up = inwards(expert, hidden[tokens]).chunk(2, dim=1)
        said = outwards(expert, torch.nn.functional.silu(gate) * up)
        total.index_add_(0, tokens, said * weights[tokens, place, None].float())
    return total
