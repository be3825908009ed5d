"""Tiny checkpoints with random weights, whose experts are in the formats that published ones have.

Experts differ in how large their weights are, and in the scales of their activations. So a rank that took a value of
its own experts for that of all would say something else.
"""

from __future__ import annotations

import json
import re
import shutil
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Any

from bench.gpu.checkpoint import BUNDLED_MODEL, ModelShape, generate_weight_files
from bench.gpu.formats import quantize

if TYPE_CHECKING:
    from torch import Tensor

SHAPE = ModelShape(layers=2, hidden=256, experts=8, chosen=2, expert=256, heads=4, kv_heads=2, head=64, vocabulary=128)
GPT_OSS_SHAPE = ModelShape(
    layers=2, hidden=320, experts=8, chosen=2, expert=320, heads=4, kv_heads=2, head=64, vocabulary=128
)
"""No multiple of what kernels want, as the published ones."""

EXPERT_WEIGHT_PATTERN = re.compile(r"(?P<layer>.*\.mlp\.experts)\.(?P<expert>\d+)\.(?P<part>\w+)_proj\.weight$")
UNQUANTIZED_MODULES = ("lm_head", "self_attn", "mlp.gate")
"""Linear layers that stay in BF16, and parts of their names."""

Tensors = dict[str, "Tensor"]


@dataclass(frozen=True)
class WeightFormat:
    """`config`: its `quantization_config`; `encode`: the tensors of a matrix, by the ends of their names, from the
    matrix, the largest number that may be in it, and the number of its expert. `kernel`: vLLM's --moe-backend, where
    its own choice would compile for minutes, or is another one with experts that move. `alike`: how far
    log-probabilities may lie apart."""

    config: Mapping[str, Any] = field(default_factory=dict)
    encode: Callable[[Any, float, int], Tensors] | None = None
    moe_backend: str = "auto"
    logprob_tolerance: float = 0.05
    write: Callable[[Path], None] | None = None


def _unquantized_layer_names(layers: int) -> list[str]:
    """Of all linear layers that stay in BF16."""
    names = [f"model.layers.{layer}.self_attn.{part}_proj" for layer in range(layers) for part in "qkvo"]
    return ["lm_head", *names, *(f"model.layers.{layer}.mlp.gate" for layer in range(layers))]


def _activation_scale(expert: int) -> Tensor:
    import torch

    return torch.tensor(0.02 * (1 + expert / 8))


def _fp8_per_block(weights: Tensor, _largest: float, _expert: int) -> Tensors:
    scale = quantize.block_amax(weights, 128) / quantize.FP8_MAX
    whole = scale.repeat_interleave(128, 0).repeat_interleave(128, 1)
    return {"weight": quantize.quantize_fp8(weights, whole), "weight_scale_inv": scale}


def _fp8(weights: Tensor, _largest: float, _expert: int) -> Tensors:
    scale = weights.float().abs().max() / quantize.FP8_MAX
    return {"weight": quantize.quantize_fp8(weights, scale), "weight_scale": scale}


def _fp8_static(weights: Tensor, largest: float, expert: int) -> Tensors:
    return {**_fp8(weights, largest, expert), "input_scale": _activation_scale(expert)}


def _fp8_per_channel(weights: Tensor, _largest: float, _expert: int) -> Tensors:
    scale = quantize.row_scales(weights, quantize.FP8_MAX)
    return {"weight": quantize.quantize_fp8(weights, scale), "weight_scale": scale}


def _int8(weights: Tensor, _largest: float, _expert: int) -> Tensors:
    import torch

    scale = quantize.row_scales(weights, 127)
    return {"weight": (weights.float() / scale).round().to(torch.int8), "weight_scale": scale}


def _int4(weights: Tensor, _largest: float, _expert: int) -> Tensors:
    import torch

    numbers, scale = quantize.quantize_int4(weights)
    shape = torch.tensor(weights.shape)
    return {"weight_packed": quantize.pack_int32(numbers), "weight_scale": scale, "weight_shape": shape}


def _gptq(weights: Tensor, _largest: float, _expert: int) -> Tensors:
    import torch

    numbers, scale = quantize.quantize_int4(weights)
    zeros = torch.full((scale.shape[1], weights.shape[0]), 7)  # one less than what zero is
    return {
        "qweight": quantize.pack_int32(numbers).t().contiguous(),
        "scales": scale.t().contiguous(),
        "qzeros": quantize.pack_int32(zeros),
        "g_idx": torch.arange(weights.shape[1], dtype=torch.int32) // quantize.GROUP_SIZE,
    }


def _awq(weights: Tensor, _largest: float, _expert: int) -> Tensors:
    import torch

    numbers, scale = quantize.quantize_int4(weights)
    zeros = torch.full((scale.shape[1], weights.shape[0]), 8)
    return {
        "qweight": quantize.pack_int32(numbers.t().contiguous(), quantize.AWQ_ORDER),
        "scales": scale.t().contiguous(),
        "qzeros": quantize.pack_int32(zeros, quantize.AWQ_ORDER),
    }


def _nvfp4(weights: Tensor, largest: float, expert: int) -> Tensors:
    packed, scale, whole = quantize.quantize_nvfp4(weights, largest)
    return {
        "weight": packed,
        "weight_scale": scale,
        "weight_scale_2": whole,
        "input_scale": _activation_scale(expert) / quantize.FP4_MAX,
    }


def _nvfp4_compressed(weights: Tensor, largest: float, expert: int) -> Tensors:
    packed, scale, whole = quantize.quantize_nvfp4(weights, largest)
    return {
        "weight_packed": packed,
        "weight_scale": scale,
        "weight_global_scale": 1 / whole.view(1),
        "input_global_scale": quantize.FP4_MAX / _activation_scale(expert).view(1),
    }


def _mxfp4(weights: Tensor, _largest: float, _expert: int) -> Tensors:
    packed, scale = quantize.quantize_mxfp4(weights)
    return {"weight": packed, "weight_scale": scale}


def _compressed_tensors_config(
    kind: str, weights: Mapping[str, Any], activations: Mapping[str, Any] | None
) -> dict[str, Any]:
    """The `quantization_config` of llm-compressor."""
    group = {"targets": ["Linear"], "weights": weights, "input_activations": activations, "output_activations": None}
    return {
        "quant_method": "compressed-tensors",
        "format": kind,
        "quantization_status": "compressed",
        "config_groups": {"group_0": group},
        "ignore": _unquantized_layer_names(SHAPE.layers),
    }


def _quant_args(
    bits: int, kind: str, strategy: str, *, dynamic: Any = False, group: int | None = None
) -> dict[str, Any]:
    own = {"num_bits": bits, "type": kind, "strategy": strategy, "dynamic": dynamic, "symmetric": True}
    return own if group is None else {**own, "group_size": group}


def _fp8_config(scheme: str, **own: Any) -> dict[str, Any]:
    return {
        "quant_method": "fp8",
        "activation_scheme": scheme,
        "ignored_layers": _unquantized_layer_names(SHAPE.layers),
        **own,
    }


def write_format_checkpoint(name: str, directory: Path) -> None:
    """A checkpoint in the format `name` of FORMATS. Raises OSError."""
    from safetensors.torch import save_file

    chosen = FORMATS[name]
    directory.mkdir(parents=True, exist_ok=True)
    for file in BUNDLED_MODEL.iterdir():
        if file.name not in ("config.json", "model.safetensors", "README.md"):
            shutil.copyfile(file, directory / file.name)
    if chosen.write is not None:
        chosen.write(directory)
        return
    tensors = _random_weights(SHAPE)
    if chosen.encode is not None:
        largest = _expert_amax(tensors)
        tensors = dict(
            one for name, tensor in tensors.items() for one in _encode_tensor(name, tensor, chosen.encode, largest)
        )
    config = json.loads((BUNDLED_MODEL / "config.json").read_text()) | SHAPE.hf_config("bfloat16")
    if chosen.config:
        config["quantization_config"] = dict(chosen.config)
    (directory / "config.json").write_text(json.dumps(config))
    save_file(tensors, directory / "model.safetensors", {"format": "pt"})


def _random_weights(shape: ModelShape) -> Tensors:
    """In BF16. Every third expert is smaller than its neighbours."""
    tensors = {name: tensor for _, part in generate_weight_files(shape, "bfloat16", 5) for name, tensor in part.items()}
    for name, tensor in tensors.items():
        if (found := EXPERT_WEIGHT_PATTERN.match(name)) and int(found["expert"]) % 3 == 2:
            tensor.mul_(0.75)
    return tensors


def _expert_amax(tensors: Tensors) -> dict[tuple[str, str], float]:
    """By layer and expert. Formats with a scale for a whole tensor have one for all parts of an expert."""
    found: dict[tuple[str, str], float] = {}
    for name, tensor in tensors.items():
        if match := EXPERT_WEIGHT_PATTERN.match(name):
            place = match["layer"], match["expert"]
            found[place] = max(found.get(place, 0.0), float(tensor.abs().max()))
    return found


def _encode_tensor(
    name: str, tensor: Tensor, encode: Callable[[Any, float, int], Tensors], largest: Mapping[tuple[str, str], float]
) -> list[tuple[str, Tensor]]:
    if (found := EXPERT_WEIGHT_PATTERN.match(name)) is None:
        return [(name, tensor)]
    expert = int(found["expert"])
    room = largest[found["layer"], found["expert"]] * (1 + 7 * (expert % 2))  # every other scale leaves some unused
    return [(f"{name.removesuffix('weight')}{end}", part) for end, part in encode(tensor, room, expert).items()]


def _write_gpt_oss(directory: Path) -> None:
    """One of gpt-oss: a tensor has a matrix of all experts, and there are biases."""
    import torch
    from safetensors.torch import save_file

    shape = GPT_OSS_SHAPE
    generator = torch.Generator().manual_seed(5)

    def drawn(*size: int, scale: float = 0.05) -> Tensor:
        return (torch.randn(*size, generator=generator) * scale).to(torch.bfloat16)

    tensors: Tensors = {}
    for name, tensor in _random_weights(shape).items():
        if ".mlp." in name or "_norm" in name.rpartition("self_attn")[2]:
            continue
        tensors[name] = tensor
        if ".self_attn." in name:
            tensors[name.removesuffix("weight") + "bias"] = drawn(len(tensor))
    for layer in range(shape.layers):
        prefix = f"model.layers.{layer}"
        tensors[f"{prefix}.self_attn.sinks"] = drawn(shape.heads)
        tensors[f"{prefix}.mlp.router.weight"] = drawn(shape.experts, shape.hidden)
        tensors[f"{prefix}.mlp.router.bias"] = drawn(shape.experts)
        for part, height, width in (
            ("gate_up", 2 * shape.expert, shape.hidden),
            ("down", shape.hidden, shape.expert),
        ):
            experts = [quantize.quantize_mxfp4(drawn(height, width, scale=width**-0.5)) for _ in range(shape.experts)]
            name = f"{prefix}.mlp.experts.{part}_proj"
            packed = torch.stack([weights for weights, _ in experts])
            tensors[f"{name}_blocks"] = packed.view(shape.experts, height, width // 32, 16)
            tensors[f"{name}_scales"] = torch.stack([scale for _, scale in experts])
            tensors[f"{name}_bias"] = drawn(shape.experts, height)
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


_FP4 = _quant_args(4, "float", "tensor_group", group=16)

FORMATS: Mapping[str, WeightFormat] = {
    "bfloat16": WeightFormat(),
    "fp8-blocks": WeightFormat(_fp8_config("dynamic", weight_block_size=[128, 128]), _fp8_per_block, "triton"),
    "fp8-static": WeightFormat(_fp8_config("static"), _fp8_static, "triton"),
    "fp8-dynamic": WeightFormat(
        _fp8_config("dynamic"), _fp8, "triton", logprob_tolerance=0.3
    ),  # a scale for each token, where vLLM has one
    "compressed-fp8": WeightFormat(
        _compressed_tensors_config(
            "float-quantized", _quant_args(8, "float", "channel"), _quant_args(8, "float", "token", dynamic=True)
        ),
        _fp8_per_channel,
        "triton",
    ),
    "compressed-fp8-static": WeightFormat(
        _compressed_tensors_config(
            "float-quantized", _quant_args(8, "float", "tensor"), _quant_args(8, "float", "tensor")
        ),
        _fp8_static,
        "triton",
    ),
    "compressed-int8": WeightFormat(
        _compressed_tensors_config(
            "int-quantized", _quant_args(8, "int", "channel"), _quant_args(8, "int", "token", dynamic=True)
        ),
        _int8,
        "triton",
    ),
    "compressed-int4": WeightFormat(
        _compressed_tensors_config("pack-quantized", _quant_args(4, "int", "group", group=quantize.GROUP_SIZE), None),
        _int4,
        "marlin",
    ),
    "compressed-nvfp4": WeightFormat(
        _compressed_tensors_config("nvfp4-pack-quantized", _FP4, {**_FP4, "dynamic": "local"}),
        _nvfp4_compressed,
        "marlin",
    ),
    "modelopt-nvfp4": WeightFormat(
        {
            "quant_method": "modelopt",
            "quant_algo": "NVFP4",
            "group_size": 16,
            "ignore": _unquantized_layer_names(SHAPE.layers),
        },
        _nvfp4,
        "marlin",
    ),
    "awq": WeightFormat(
        {
            "quant_method": "awq",
            "bits": 4,
            "group_size": quantize.GROUP_SIZE,
            "zero_point": True,
            "version": "gemm",
            "modules_to_not_convert": list(UNQUANTIZED_MODULES),
        },
        _awq,
        "marlin",
    ),
    "gptq": WeightFormat(
        {
            "quant_method": "gptq",
            "bits": 4,
            "group_size": quantize.GROUP_SIZE,
            "desc_act": False,
            "sym": True,
            "dynamic": {f"-:.*{name}.*": {} for name in UNQUANTIZED_MODULES},
        },
        _gptq,
        "marlin",
    ),
    "mxfp4": WeightFormat({"quant_method": "mxfp4"}, _mxfp4, "marlin"),  # what DeepSeek-V4's experts are in
    "gpt-oss": WeightFormat(moe_backend="marlin", write=_write_gpt_oss),
}
