"""Writes tiny checkpoints with random weights, whose experts are in the formats of published checkpoints.

Experts differ in their weight magnitudes and activation scales. A rank that derived a layer-wide value from only its
local experts would therefore produce different output.
"""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

from bench.gpu.checkpoint import BUNDLED_MODEL, ModelShape, copy_tokenizer_files, generate_weight_files
from bench.gpu.formats import quantize

if TYPE_CHECKING:
    from torch import Tensor

SHAPE = ModelShape(layers=2, hidden=256, experts=8, chosen=2, expert=256, heads=4, kv_heads=2, head=64, vocabulary=128)
GPT_OSS_SHAPE = replace(SHAPE, hidden=320, expert=320)
"""Like those of the published models, these sizes are not aligned as the kernels require."""

EXPERT_WEIGHT_PATTERN = re.compile(r"(?P<layer>.*\.mlp\.experts)\.(?P<expert>\d+)\.(?P<part>\w+)_proj\.weight$")
UNQUANTIZED_MODULES = ("lm_head", "self_attn", "mlp.gate")
"""Name fragments of the linear layers that stay in bfloat16."""

Tensors = dict[str, "Tensor"]
Encoder = Callable[[Any, float, int], Tensors]
"""Maps a weight matrix, the magnitude that its scale must cover, and its expert id to tensors by name suffix."""


@dataclass(frozen=True)
class WeightFormat:
    config: Mapping[str, Any] = field(default_factory=dict)  # the quantization_config
    encode: Encoder | None = None
    moe_backend: str = "auto"  # set where vLLM's choice would compile for minutes, or differ with movable experts
    logprob_tolerance: float = 0.05
    write: Callable[[Path], None] | None = None  # for another architecture, instead of `config` and `encode`


def unquantized_layer_names(layers: int = SHAPE.layers) -> list[str]:
    names = [f"model.layers.{layer}.self_attn.{part}_proj" for layer in range(layers) for part in "qkvo"]
    return ["lm_head", *names, *(f"model.layers.{layer}.mlp.gate" for layer in range(layers))]


def _activation_scale(expert: int) -> Tensor:
    import torch

    return torch.tensor(0.02 * (1 + expert / 8))


def _fp8_per_block(weights: Tensor, _amax: float, _expert: int) -> Tensors:
    values, scale = quantize.quantize_fp8_blocks(weights, 128)
    return {"weight": values, "weight_scale_inv": scale}


def _fp8(weights: Tensor, _amax: float, _expert: int) -> Tensors:
    scale = weights.float().abs().max() / quantize.FP8_MAX
    return {"weight": quantize.quantize_fp8(weights, scale), "weight_scale": scale}


def _fp8_static(weights: Tensor, amax: float, expert: int) -> Tensors:
    return {**_fp8(weights, amax, expert), "input_scale": _activation_scale(expert)}


def _fp8_per_channel(weights: Tensor, _amax: float, _expert: int) -> Tensors:
    scale = quantize.row_scales(weights, quantize.FP8_MAX)
    return {"weight": quantize.quantize_fp8(weights, scale), "weight_scale": scale}


def _int8(weights: Tensor, _amax: float, _expert: int) -> Tensors:
    import torch

    scale = quantize.row_scales(weights, 127)
    return {"weight": (weights.float() / scale).round().to(torch.int8), "weight_scale": scale}


def _int4(weights: Tensor, _amax: float, _expert: int) -> Tensors:
    import torch

    values, scale = quantize.quantize_int4(weights)
    return {
        "weight_packed": quantize.pack_int32(values),
        "weight_scale": scale,
        "weight_shape": torch.tensor(weights.shape),
    }


def _gptq(weights: Tensor, _amax: float, _expert: int) -> Tensors:
    import torch

    values, scale = quantize.quantize_int4(weights)
    zeros = torch.full((scale.shape[1], weights.shape[0]), 7)  # GPTQ stores the zero point minus one
    return {
        "qweight": quantize.pack_int32(values).t().contiguous(),
        "scales": scale.t().contiguous(),
        "qzeros": quantize.pack_int32(zeros),
        "g_idx": torch.arange(weights.shape[1], dtype=torch.int32) // quantize.GROUP_SIZE,
    }


def _awq(weights: Tensor, _amax: float, _expert: int) -> Tensors:
    import torch

    values, scale = quantize.quantize_int4(weights)
    zeros = torch.full((scale.shape[1], weights.shape[0]), 8)
    return {
        "qweight": quantize.pack_int32(values.t().contiguous(), quantize.AWQ_ORDER),
        "scales": scale.t().contiguous(),
        "qzeros": quantize.pack_int32(zeros, quantize.AWQ_ORDER),
    }


def _nvfp4(weights: Tensor, amax: float, expert: int) -> Tensors:
    packed, scale, global_scale = quantize.quantize_nvfp4(weights, amax)
    input_scale = _activation_scale(expert) / quantize.FP4_MAX
    return {"weight": packed, "weight_scale": scale, "weight_scale_2": global_scale, "input_scale": input_scale}


def _nvfp4_compressed(weights: Tensor, amax: float, expert: int) -> Tensors:
    packed, scale, global_scale = quantize.quantize_nvfp4(weights, amax)
    return {
        "weight_packed": packed,
        "weight_scale": scale,
        "weight_global_scale": 1 / global_scale.view(1),
        "input_global_scale": quantize.FP4_MAX / _activation_scale(expert).view(1),
    }


def _mxfp4(weights: Tensor, _amax: float, _expert: int) -> Tensors:
    packed, scale = quantize.quantize_mxfp4(weights)
    return {"weight": packed, "weight_scale": scale}


def _compressed(kind: str, weights: Mapping[str, Any], activations: Mapping[str, Any] | None) -> dict[str, Any]:
    """Return a `quantization_config` as llm-compressor writes it."""
    group = {"targets": ["Linear"], "weights": weights, "input_activations": activations, "output_activations": None}
    return {
        "quant_method": "compressed-tensors",
        "format": kind,
        "quantization_status": "compressed",
        "config_groups": {"group_0": group},
        "ignore": unquantized_layer_names(),
    }


def _quant_args(bits: int, kind: str, strategy: str, **extra: Any) -> dict[str, Any]:
    return {"num_bits": bits, "type": kind, "strategy": strategy, "dynamic": False, "symmetric": True, **extra}


def _fp8_config(scheme: str, **extra: Any) -> dict[str, Any]:
    return {"quant_method": "fp8", "activation_scheme": scheme, "ignored_layers": unquantized_layer_names(), **extra}


def write_format_checkpoint(name: str, directory: Path) -> None:
    from safetensors.torch import save_file

    weight_format = FORMATS[name]
    copy_tokenizer_files(directory)
    if weight_format.write is not None:
        weight_format.write(directory)
        return
    tensors = _random_weights(SHAPE)
    if weight_format.encode is not None:
        tensors = _encode_experts(tensors, weight_format.encode)
    config = json.loads((BUNDLED_MODEL / "config.json").read_text()) | SHAPE.hf_config("bfloat16")
    if weight_format.config:
        config["quantization_config"] = dict(weight_format.config)
    (directory / "config.json").write_text(json.dumps(config))
    save_file(tensors, directory / "model.safetensors", {"format": "pt"})


def _random_weights(shape: ModelShape) -> Tensors:
    """Return bfloat16 weights in which every third expert has a smaller magnitude."""
    tensors = {name: tensor for _, file in generate_weight_files(shape, "bfloat16", 5) for name, tensor in file.items()}
    for name, tensor in tensors.items():
        if (match := EXPERT_WEIGHT_PATTERN.match(name)) and int(match["expert"]) % 3 == 2:
            tensor.mul_(0.75)
    return tensors


def _encode_experts(tensors: Tensors, encode: Encoder) -> Tensors:
    experts = {name: match for name in tensors if (match := EXPERT_WEIGHT_PATTERN.match(name))}
    amax: dict[tuple[str, str], float] = {}  # a global scale covers all projections of an expert
    for name, match in experts.items():
        key = match["layer"], match["expert"]
        amax[key] = max(amax.get(key, 0.0), float(tensors[name].abs().max()))
    encoded = {name: tensor for name, tensor in tensors.items() if name not in experts}
    for name, match in experts.items():
        expert = int(match["expert"])
        limit = amax[match["layer"], match["expert"]] * (8 if expert % 2 else 1)  # odd experts get extra headroom
        for suffix, tensor in encode(tensors[name], limit, expert).items():
            encoded[name.removesuffix("weight") + suffix] = tensor
    return encoded


def _write_gpt_oss(directory: Path) -> None:
    """Write a gpt-oss checkpoint, which has biases and stacks each projection of all experts in one tensor."""
    import torch
    from safetensors.torch import save_file

    shape = GPT_OSS_SHAPE
    generator = torch.Generator().manual_seed(5)

    def randn(*size: int, scale: float = 0.05) -> Tensor:
        return (torch.randn(*size, generator=generator) * scale).to(torch.bfloat16)

    tensors: Tensors = {}
    for name, tensor in _random_weights(shape).items():
        if ".mlp." in name or "_norm" in name.rpartition("self_attn")[2]:
            continue
        tensors[name] = tensor
        if ".self_attn." in name:
            tensors[name.removesuffix("weight") + "bias"] = randn(len(tensor))
    projections = ("gate_up", 2 * shape.expert, shape.hidden), ("down", shape.hidden, shape.expert)
    for layer in range(shape.layers):
        prefix = f"model.layers.{layer}"
        tensors[f"{prefix}.self_attn.sinks"] = randn(shape.heads)
        tensors[f"{prefix}.mlp.router.weight"] = randn(shape.experts, shape.hidden)
        tensors[f"{prefix}.mlp.router.bias"] = randn(shape.experts)
        for projection, height, width in projections:
            experts = [quantize.quantize_mxfp4(randn(height, width, scale=width**-0.5)) for _ in range(shape.experts)]
            name = f"{prefix}.mlp.experts.{projection}_proj"
            packed = torch.stack([weights for weights, _ in experts])
            tensors[f"{name}_blocks"] = packed.view(shape.experts, height, width // 32, 16)
            tensors[f"{name}_scales"] = torch.stack([scale for _, scale in experts])
            tensors[f"{name}_bias"] = randn(shape.experts, height)
    config = {
        "architectures": ["GptOssForCausalLM"],
        "model_type": "gpt_oss",
        "dtype": "bfloat16",
        "hidden_size": shape.hidden,
        "intermediate_size": shape.expert,
        "num_hidden_layers": shape.layers,
        "num_local_experts": shape.experts,
        "num_experts_per_tok": shape.chosen,
        "num_attention_heads": shape.heads,
        "num_key_value_heads": shape.kv_heads,
        "head_dim": shape.head,
        "vocab_size": shape.vocabulary,
        "max_position_embeddings": 2048,
        "sliding_window": 64,
        "layer_types": ["sliding_attention", "full_attention"],
        "attention_bias": True,
        "tie_word_embeddings": False,
        "eos_token_id": 1,
        "pad_token_id": 0,
        "quantization_config": {"quant_method": "mxfp4", "modules_to_not_convert": list(UNQUANTIZED_MODULES)},
    }
    (directory / "config.json").write_text(json.dumps(config))
    save_file(tensors, directory / "model.safetensors", {"format": "pt"})


_FP8_TENSOR, _FP8_CHANNEL = _quant_args(8, "float", "tensor"), _quant_args(8, "float", "channel")
_FP8_TOKEN = _quant_args(8, "float", "token", dynamic=True)
_INT8_CHANNEL, _INT8_TOKEN = _quant_args(8, "int", "channel"), _quant_args(8, "int", "token", dynamic=True)
_INT4 = _quant_args(4, "int", "group", group_size=quantize.GROUP_SIZE)
_FP4 = _quant_args(4, "float", "tensor_group", group_size=16)
_MODELOPT = {"quant_method": "modelopt", "quant_algo": "NVFP4", "group_size": 16, "ignore": unquantized_layer_names()}
_AWQ = {"quant_method": "awq", "bits": 4, "group_size": quantize.GROUP_SIZE, "zero_point": True, "version": "gemm"}
_GPTQ = {"quant_method": "gptq", "bits": 4, "group_size": quantize.GROUP_SIZE, "desc_act": False, "sym": True}

FORMATS: Mapping[str, WeightFormat] = {
    "bfloat16": WeightFormat(),
    "fp8-blocks": WeightFormat(_fp8_config("dynamic", weight_block_size=[128, 128]), _fp8_per_block, "triton"),
    "fp8-static": WeightFormat(_fp8_config("static"), _fp8_static, "triton"),
    # Ranks use one activation scale per token, and stock vLLM one per batch.
    "fp8-dynamic": WeightFormat(_fp8_config("dynamic"), _fp8, "triton", logprob_tolerance=0.3),
    "compressed-fp8": WeightFormat(
        _compressed("float-quantized", _FP8_CHANNEL, _FP8_TOKEN), _fp8_per_channel, "triton"
    ),
    "compressed-fp8-static": WeightFormat(
        _compressed("float-quantized", _FP8_TENSOR, _FP8_TENSOR), _fp8_static, "triton"
    ),
    "compressed-int8": WeightFormat(_compressed("int-quantized", _INT8_CHANNEL, _INT8_TOKEN), _int8, "triton"),
    "compressed-int4": WeightFormat(_compressed("pack-quantized", _INT4, None), _int4, "marlin"),
    "compressed-nvfp4": WeightFormat(
        _compressed("nvfp4-pack-quantized", _FP4, {**_FP4, "dynamic": "local"}), _nvfp4_compressed, "marlin"
    ),
    "modelopt-nvfp4": WeightFormat(_MODELOPT, _nvfp4, "marlin"),
    "awq": WeightFormat({**_AWQ, "modules_to_not_convert": list(UNQUANTIZED_MODULES)}, _awq, "marlin"),
    "gptq": WeightFormat({**_GPTQ, "dynamic": {f"-:.*{name}.*": {} for name in UNQUANTIZED_MODULES}}, _gptq, "marlin"),
    "mxfp4": WeightFormat({"quant_method": "mxfp4"}, _mxfp4, "marlin"),  # the format of DeepSeek-V4's experts
    "gpt-oss": WeightFormat(moe_backend="marlin", write=_write_gpt_oss),
}
