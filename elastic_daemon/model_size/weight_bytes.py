"""What a model has besides routed experts, counted from its configuration. Pure.

Each rank has all of it: attention, dense layers, shared experts, routers and embeddings. Norms, biases and towers for
images are left out, and layers that predict further tokens, since only speculative decoding loads them.

How many bytes a weight takes in a checkpoint, from what its configuration says of quantization. Pure.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterator, Mapping
from fnmatch import fnmatchcase
from typing import Any, Final

DTYPE_BYTES: Final = {"float32": 4.0, "bfloat16": 2.0, "float16": 2.0}

DEFAULT_DTYPE: Final = "bfloat16"
"""What vLLM takes where a configuration has no dtype."""

MXFP4_BYTES: Final = 4.25 / 8
"""Four bits, and a scale of eight for 32 weights."""

QUANT_SCHEME_BYTES: Final = {"fp8": 1.0, "mxfp4": MXFP4_BYTES, "mxfp8": 8.25 / 8, "nvfp4": 4.5 / 8}
"""By `quant_method`, or by `quant_algo` of ModelOpt. Scales of FP8 blocks, less than 0.1%, are left out."""

UNQUANTIZED_MODULE_KEYS: Final = ("modules_to_not_convert", "ignore", "exclude_modules", "ignored_layers")
"""What configurations call the modules that are not quantized."""


class UnknownWeightFormat(Exception):
    """The message names the dtype or the quantization."""


def bytes_per_weight(config: Mapping[str, Any], module: str) -> float:
    """`module`: a linear one, as the checkpoint calls it (`model.layers.3.mlp.experts.0.up_proj`).

    Raises UnknownFormat.
    """
    quantization = config.get("quantization_config") or {}
    expert = ".experts." in module
    if expert and (config.get("expert_dtype") or quantization.get("expert_dtype")) == "fp4":
        return MXFP4_BYTES  # DeepSeek-V4, whose quantization_config tells of all other weights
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
        raise UnknownWeightFormat(f"dtype {dtype} in config.json")
    return DTYPE_BYTES[dtype]


def _bytes_from_bits(quantization: Mapping[str, Any]) -> float:
    """Of AWQ and GPTQ, or of the one group that compressed-tensors has for linear modules."""
    groups = list((quantization.get("config_groups") or {}).values())
    weights = (groups[0].get("weights") or {}) if len(groups) == 1 else quantization
    bits, per_scale = weights.get("num_bits") or weights.get("bits"), weights.get("group_size")
    if not isinstance(bits, int):
        raise UnknownWeightFormat(f"quantization {quantization.get('quant_algo') or quantization.get('quant_method')}")
    return bits / 8 + (2 / per_scale if isinstance(per_scale, int) and per_scale > 0 else 0)


def _is_unquantized(quantization: Mapping[str, Any], module: str) -> bool:
    """Whether a module is named, perhaps by a pattern or by one that it is a part of, as not quantized."""
    named = (str(name) for key in UNQUANTIZED_MODULE_KEYS for name in quantization.get(key) or ())
    return any(_matches_module(name, module) for name in named)


def _matches_module(name: str, module: str) -> bool:
    if name.startswith("re:"):
        return re.match(name[3:], module) is not None
    name = name.replace("language_model.", "")  # models that also see images have one more name before the others
    return fnmatchcase(module, name) or fnmatchcase(module, f"{name}.*") or f".{name}." in f".{module}."


VERIFIED_MODEL_TYPES: Final = frozenset(
    {
        "deepseek_v3",
        "deepseek_v32",
        "deepseek_v4",
        "glm_moe_dsa",
        "gpt_oss",
        "kimi_k2",
        "minimax_m2",
        "qwen3_5_moe_text",
        "qwen3_moe",
    }
)
"""Values of `model_type` for which a test has found the published number of parameters
(`tests/unit/model_size/test_published_models.py`)."""

UNQUANTIZED_CONFIG: Final = {"dtype": DEFAULT_DTYPE}


def non_expert_bytes(config: Mapping[str, Any], expert_layers: Collection[int]) -> float | None:
    """None: nobody has checked the count for such a model. Raises UnknownFormat."""
    if config.get("model_type") not in VERIFIED_MODEL_TYPES:
        return None
    parts = non_expert_params(config, expert_layers)
    return sum(count * bytes_per_weight(_config_for_module(config, module), module) for module, count in parts)


def non_expert_params(config: Mapping[str, Any], expert_layers: Collection[int]) -> Iterator[tuple[str, int]]:
    """Modules, each with its number of weights."""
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


def _config_for_module(config: Mapping[str, Any], module: str) -> Mapping[str, Any]:
    """Embeddings and routers are in no format of quantization."""
    return UNQUANTIZED_CONFIG if module.endswith(("embed_tokens", "lm_head", ".gate")) else config


def _num_experts(config: Mapping[str, Any]) -> int:
    return int(config.get("num_experts") or config.get("n_routed_experts") or config["num_local_experts"])


def _shared_expert_size(config: Mapping[str, Any]) -> int:
    shared = config.get("n_shared_experts") or 0
    return int(config.get("shared_expert_intermediate_size") or shared * (config.get("moe_intermediate_size") or 0))


def _attention_params(config: Mapping[str, Any], layer: int) -> int:
    if config.get("o_lora_rank"):
        return _compressed_attention_params(config, config["compress_ratios"][layer])
    if config.get("kv_lora_rank"):
        return _mla_params(config)
    hidden, heads, kv_heads = config["hidden_size"], config["num_attention_heads"], config["num_key_value_heads"]
    width = config.get("head_dim") or hidden // heads
    gated = 2 if config.get("attn_output_gate") else 1
    return int(hidden * width * ((gated + 1) * heads + 2 * kv_heads))


def _mla_params(config: Mapping[str, Any]) -> int:
    """Of DeepSeek-V2 and all that have it from there, with the indexer of sparse attention."""
    hidden, heads, latent = config["hidden_size"], config["num_attention_heads"], config["kv_lora_rank"]
    plain, turned, value = config["qk_nope_head_dim"], config["qk_rope_head_dim"], config["v_head_dim"]
    query = config["q_lora_rank"]
    count = query * (hidden + heads * (plain + turned)) + hidden * (latent + turned)
    count += latent * heads * (plain + value) + heads * value * hidden
    return int(count + (_indexer_params(config) + hidden * config["index_head_dim"] if config.get("index_topk") else 0))


def _compressed_attention_params(config: Mapping[str, Any], ratio: int) -> int:
    """Of DeepSeek-V4. Layers of the smallest ratio keep two vectors for a token, and choose what they look at."""
    hidden, width, query = config["hidden_size"], config["head_dim"], config["q_lora_rank"]
    queries, out = config["num_attention_heads"] * width, config["o_lora_rank"]
    count = hidden * (query + width) + query * queries + out * (queries + config["o_groups"] * hidden)
    if ratio == min(filter(None, config["compress_ratios"])):
        return int(count + 4 * hidden * (width + config["index_head_dim"]) + _indexer_params(config))
    return int(count + (2 * hidden * width if ratio else 0))


def _indexer_params(config: Mapping[str, Any]) -> int:
    heads = config["index_n_heads"]
    return int(heads * (config["q_lora_rank"] * config["index_head_dim"] + config["hidden_size"]))


def _linear_attention_params(config: Mapping[str, Any]) -> int:
    """Of Qwen3.5: queries, keys, values, their gate, two numbers for each head, and the way out."""
    keys = config["linear_num_key_heads"] * config["linear_key_head_dim"]
    values = config["linear_num_value_heads"] * config["linear_value_head_dim"]
    return int(config["hidden_size"] * (2 * keys + 3 * values + 2 * config["linear_num_value_heads"]))
