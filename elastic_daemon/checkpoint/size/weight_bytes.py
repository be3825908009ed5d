"""Computes bytes per weight and the size of the non-expert weights from a model's configuration.

Non-expert weights are those that every rank holds: attention, dense layers, shared experts, routers and embeddings.
Norms, biases and vision towers are omitted, and so are MTP layers, which only speculative decoding loads.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterator, Mapping
from fnmatch import fnmatchcase
from typing import Any, Final

from elastic_daemon.checkpoint.size.config_fields import NUM_EXPERTS_KEYS

DTYPE_BYTES: Final = {"float32": 4.0, "bfloat16": 2.0, "float16": 2.0}

DEFAULT_DTYPE: Final = "bfloat16"
"""vLLM's dtype for a configuration without one."""

MXFP4_BYTES: Final = 4.25 / 8
"""4 bits per weight, plus an 8-bit scale per 32 weights."""

QUANT_SCHEME_BYTES: Final = {"fp8": 1.0, "mxfp4": MXFP4_BYTES, "mxfp8": 8.25 / 8, "nvfp4": 4.5 / 8}
"""Bytes per weight by `quant_method`, or by ModelOpt's `quant_algo`. FP8 block scales (under 0.1 %) are omitted."""

UNQUANTIZED_MODULE_KEYS: Final = ("modules_to_not_convert", "ignore", "exclude_modules", "ignored_layers")

VERIFIED_MODEL_TYPES: Final = frozenset({
    "deepseek_v3", "deepseek_v32", "deepseek_v4", "glm_moe_dsa", "gpt_oss", "kimi_k2", "minimax_m2", "qwen3_5_moe_text",
    "qwen3_moe",
})  # fmt: skip
"""The model types whose published parameter count tests/unit/checkpoint/size/test_published_models.py reproduces."""


class UnknownWeightFormat(Exception):
    """The dtype or quantization, which the message names, is not known."""


def bytes_per_weight(config: Mapping[str, Any], module: str) -> float:
    """Return the stored bytes per weight of a linear module, named as in the checkpoint. Raises UnknownWeightFormat."""
    quantization = config.get("quantization_config") or {}
    expert = ".experts." in module
    if expert and (config.get("expert_dtype") or quantization.get("expert_dtype")) == "fp4":
        return MXFP4_BYTES  # DeepSeek-V4, whose quantization_config describes only the other weights
    if not quantization or _is_unquantized(quantization, module):
        return _dtype_bytes(config)
    names = [quantization.get(name) for name in ("quant_algo", "quant_method")]
    for scheme in ([quantization.get("moe_quant_algo")] if expert else []) + names:
        if (size := QUANT_SCHEME_BYTES.get(str(scheme).lower())) is not None:
            return size
    return _bytes_from_bits(quantization)


def _dtype_bytes(config: Mapping[str, Any]) -> float:
    dtype = str(config.get("dtype") or config.get("torch_dtype") or DEFAULT_DTYPE).removeprefix("torch.")
    if dtype not in DTYPE_BYTES:
        raise UnknownWeightFormat(f"unknown dtype {dtype} in config.json")
    return DTYPE_BYTES[dtype]


def _bytes_from_bits(quantization: Mapping[str, Any]) -> float:
    """Return the bytes per weight for AWQ, GPTQ, or compressed-tensors with a single group."""
    groups = list((quantization.get("config_groups") or {}).values())
    weights = (groups[0].get("weights") or {}) if len(groups) == 1 else quantization
    bits, group_size = weights.get("num_bits") or weights.get("bits"), weights.get("group_size")
    if not isinstance(bits, int):
        scheme = quantization.get("quant_algo") or quantization.get("quant_method")
        raise UnknownWeightFormat(f"unknown quantization {scheme}")
    return bits / 8 + (2 / group_size if isinstance(group_size, int) and group_size > 0 else 0)


def _is_unquantized(quantization: Mapping[str, Any], module: str) -> bool:
    """Return whether the module is excluded from quantization by name, by pattern, or through a parent module."""
    return any(
        _matches_module(str(name), module) for key in UNQUANTIZED_MODULE_KEYS for name in quantization.get(key) or ()
    )


def _matches_module(name: str, module: str) -> bool:
    if name.startswith("re:"):
        return re.match(name[3:], module) is not None
    name = name.replace("language_model.", "")  # multimodal models add this prefix
    return fnmatchcase(module, name) or fnmatchcase(module, f"{name}.*") or f".{name}." in f".{module}."


def non_expert_bytes(config: Mapping[str, Any], expert_layers: Collection[int]) -> float | None:
    """Return the size of the non-expert weights, or None for an unverified model type. Raises UnknownWeightFormat."""
    if config.get("model_type") not in VERIFIED_MODEL_TYPES:
        return None
    never_quantized = ("embed_tokens", "lm_head", ".gate")
    return sum(
        count * (DTYPE_BYTES[DEFAULT_DTYPE] if module.endswith(never_quantized) else bytes_per_weight(config, module))
        for module, count in non_expert_params(config, expert_layers)
    )


def non_expert_params(config: Mapping[str, Any], expert_layers: Collection[int]) -> Iterator[tuple[str, int]]:
    """Yield a representative module name and the parameter count of each non-expert block."""
    hidden = config["hidden_size"]
    yield "model.embed_tokens", config["vocab_size"] * hidden
    if not config.get("tie_word_embeddings"):
        yield "lm_head", config["vocab_size"] * hidden
    for layer in range(config["num_hidden_layers"]):
        name = f"model.layers.{layer}"
        if layer in expert_layers:
            yield f"{name}.mlp.gate", hidden * _num_experts(config)
            yield f"{name}.mlp.shared_experts.up_proj", 3 * hidden * _shared_expert_size(config)
        else:
            yield f"{name}.mlp.up_proj", 3 * hidden * config["intermediate_size"]
        if "linear_attention" in (config.get("layer_types") or ()) and config["layer_types"][layer] != "full_attention":
            yield f"{name}.linear_attn.out_proj", _linear_attention_params(config)
        else:
            yield f"{name}.self_attn.o_proj", _attention_params(config, layer)


def _num_experts(config: Mapping[str, Any]) -> int:
    return int(next(filter(None, map(config.get, NUM_EXPERTS_KEYS)), 0))


def _shared_expert_size(config: Mapping[str, Any]) -> int:
    shared = config.get("n_shared_experts") or 0
    return int(config.get("shared_expert_intermediate_size") or shared * (config.get("moe_intermediate_size") or 0))


def _attention_params(config: Mapping[str, Any], layer: int) -> int:
    if config.get("o_lora_rank"):
        return _compressed_attention_params(config, config["compress_ratios"][layer])
    if config.get("kv_lora_rank"):
        return _mla_params(config)
    hidden, heads, kv_heads = config["hidden_size"], config["num_attention_heads"], config["num_key_value_heads"]
    head_dim = config.get("head_dim") or hidden // heads
    query_projections = 2 if config.get("attn_output_gate") else 1
    return int(hidden * head_dim * ((query_projections + 1) * heads + 2 * kv_heads))


def _mla_params(config: Mapping[str, Any]) -> int:
    """Count DeepSeek-V2's multi-head latent attention, including the sparse attention indexer if present."""
    hidden, heads, latent = config["hidden_size"], config["num_attention_heads"], config["kv_lora_rank"]
    nope, rope, value = config["qk_nope_head_dim"], config["qk_rope_head_dim"], config["v_head_dim"]
    count = config["q_lora_rank"] * (hidden + heads * (nope + rope)) + hidden * (latent + rope)
    count += latent * heads * (nope + value) + heads * value * hidden
    return int(count + (_indexer_params(config) + hidden * config["index_head_dim"] if config.get("index_topk") else 0))


def _compressed_attention_params(config: Mapping[str, Any], ratio: int) -> int:
    """Count DeepSeek-V4's attention. Layers with the smallest ratio keep two vectors per token and have an indexer."""
    hidden, head_dim, q_rank = config["hidden_size"], config["head_dim"], config["q_lora_rank"]
    queries, o_rank = config["num_attention_heads"] * head_dim, config["o_lora_rank"]
    count = hidden * (q_rank + head_dim) + q_rank * queries + o_rank * (queries + config["o_groups"] * hidden)
    if ratio == min(filter(None, config["compress_ratios"])):
        return int(count + 4 * hidden * (head_dim + config["index_head_dim"]) + _indexer_params(config))
    return int(count + (2 * hidden * head_dim if ratio else 0))


def _indexer_params(config: Mapping[str, Any]) -> int:
    heads = config["index_n_heads"]
    return int(heads * (config["q_lora_rank"] * config["index_head_dim"] + config["hidden_size"]))


def _linear_attention_params(config: Mapping[str, Any]) -> int:
    """Count Qwen3.5's linear attention: queries, keys, values, gate, two scalars per head, and output projection."""
    keys = config["linear_num_key_heads"] * config["linear_key_head_dim"]
    values = config["linear_num_value_heads"] * config["linear_value_head_dim"]
    return int(config["hidden_size"] * (2 * keys + 3 * values + 2 * config["linear_num_value_heads"]))
