"""Computes a model's sizes from its configuration, for when the tensors' own sizes are not available.

Non-expert weights are those that every rank holds: attention, dense layers, shared experts, routers, embeddings and a
vision tower. Norms and biases are omitted, and so are MTP layers, which only speculative decoding loads.
"""

from collections.abc import Collection, Iterator, Mapping
from statistics import fmean
from typing import Any, Final

from elastic_daemon.checkpoint.size.config_fields import NUM_EXPERTS_KEYS, has_indexer, matrices_per_expert
from elastic_daemon.checkpoint.size.quantization import UnknownWeightFormat, WeightFormats

VERIFIED_MODEL_TYPES: Final = frozenset({
    "deepseek_v3", "deepseek_v32", "deepseek_v4", "glm_moe_dsa", "gpt_oss", "kimi_k2", "minimax_m2", "qwen3_5_moe_text",
    "qwen3_moe",
})  # fmt: skip
"""The model types whose published parameter count tests/unit/checkpoint/size/test_published_models.py reproduces."""

EXPERT_BLOCKS: Final = {
    **dict.fromkeys(VERIFIED_MODEL_TYPES, "mlp"),
    "deepseek_v4": "ffn",
    "gemma4_text": "moe",  # its `mlp` is a dense block beside the experts
    "minimax_m2": "block_sparse_moe",
    "nemotron_h": "mixer",
}
"""The module of a layer that contains the experts."""
USUAL_EXPERT_BLOCKS: Final = ("mlp", "moe", "block_sparse_moe", "feed_forward")

Params = Iterator[tuple[str, int]]
"""Modules and their parameter counts."""


def expert_bytes_per_weight(config: Mapping[str, Any], layers: Collection[int]) -> float:
    """Return the mean over the MoE layers. Raises UnknownWeightFormat."""
    formats, known = WeightFormats(config), EXPERT_BLOCKS.get(config.get("model_type", ""))
    projections = ("up_proj", "down_proj", "gate_proj")[: matrices_per_expert(config)]

    def mean_in(block: str) -> float:
        names = ("w1", "w2", "w3") if block in ("block_sparse_moe", "ffn") else projections
        return fmean(formats.bytes_per_weight(f"layers.{n}.{block}.experts.0.{name}") for n in layers for name in names)

    if len(sizes := set(map(mean_in, [known] if known else formats.named_expert_blocks or USUAL_EXPERT_BLOCKS))) > 1:
        raise UnknownWeightFormat("the quantization settings do not show whether they apply to the experts")
    return sizes.pop()


def non_expert_bytes(config: Mapping[str, Any], expert_layers: Collection[int]) -> float | None:
    """Return the size of the non-expert weights, or None for an unverified model type. Raises UnknownWeightFormat."""
    if config.get("model_type") not in VERIFIED_MODEL_TYPES:
        return None
    formats = WeightFormats(config)
    text = sum(count * formats.bytes_per_weight(module) for module, count in non_expert_params(config, expert_layers))
    return text + _vision_params(config) * formats.dtype_bytes


def non_expert_params(config: Mapping[str, Any], expert_layers: Collection[int]) -> Params:
    """Yield each linear module of the text model that is no expert, named as in the checkpoint."""
    hidden, block = config["hidden_size"], EXPERT_BLOCKS[config["model_type"]]
    yield "embed_tokens", config["vocab_size"] * hidden
    if not config.get("tie_word_embeddings"):
        yield "lm_head", config["vocab_size"] * hidden
    for layer in range(config["num_hidden_layers"]):
        if layer not in expert_layers:
            mlp, width = "mlp", config["intermediate_size"]
        elif width := config.get("shared_expert_intermediate_size"):
            mlp = f"{block}.shared_expert"
        else:
            mlp, shared = f"{block}.shared_experts", config.get("n_shared_experts")
            width = shared * config["moe_intermediate_size"] if shared else 0
        if layer in expert_layers:
            yield f"layers.{layer}.{block}.gate", hidden * next(filter(None, map(config.get, NUM_EXPERTS_KEYS)))
        yield from ((f"layers.{layer}.{mlp}.{name}_proj", hidden * width) for name in ("gate", "up", "down"))
        yield from ((f"layers.{layer}.{name}", count) for name, count in _attention_params(config, layer))


def _attention_params(config: Mapping[str, Any], layer: int) -> Params:
    if (kinds := config.get("layer_types")) and kinds[layer] == "linear_attention":
        yield from _linear_attention_params(config)
    elif config.get("o_lora_rank"):
        yield "attn.wq_b", _compressed_attention_params(config, config["compress_ratios"][layer])
    elif config.get("kv_lora_rank"):
        yield from _mla_params(config, layer)
    else:
        hidden, heads, kv_heads = config["hidden_size"], config["num_attention_heads"], config["num_key_value_heads"]
        per_head = hidden * (config.get("head_dim") or hidden // heads)
        yield "self_attn.q_proj", per_head * heads * (2 if config.get("attn_output_gate") else 1)
        yield "self_attn.k_proj", per_head * kv_heads
        yield "self_attn.v_proj", per_head * kv_heads
        yield "self_attn.o_proj", per_head * heads


def _mla_params(config: Mapping[str, Any], layer: int) -> Params:
    """Count DeepSeek-V2's multi-head latent attention, including the sparse attention indexer if present."""
    hidden, heads, latent = config["hidden_size"], config["num_attention_heads"], config["kv_lora_rank"]
    nope, rope, value = config["qk_nope_head_dim"], config["qk_rope_head_dim"], config["v_head_dim"]
    if q_rank := config.get("q_lora_rank"):
        yield "self_attn.q_a_proj", hidden * q_rank
        yield "self_attn.q_b_proj", q_rank * heads * (nope + rope)
    else:
        yield "self_attn.q_proj", hidden * heads * (nope + rope)
    yield "self_attn.kv_a_proj_with_mqa", hidden * (latent + rope)
    yield "self_attn.kv_b_proj", latent * heads * (nope + value)
    yield "self_attn.o_proj", heads * value * hidden
    if has_indexer(config, layer):
        yield "self_attn.indexer.wq_b", _indexer_params(config) + hidden * config["index_head_dim"]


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


def _linear_attention_params(config: Mapping[str, Any]) -> Params:
    """Count Qwen3.5's linear attention: queries, keys, values, gate, two scalars per head, and output projection."""
    hidden, keys = config["hidden_size"], config["linear_num_key_heads"] * config["linear_key_head_dim"]
    values = config["linear_num_value_heads"] * config["linear_value_head_dim"]
    yield "linear_attn.in_proj_qkv", hidden * (2 * keys + values)
    yield "linear_attn.in_proj_z", hidden * values
    yield "linear_attn.in_proj_a", hidden * 2 * config["linear_num_value_heads"]
    yield "linear_attn.out_proj", hidden * values


def _vision_params(config: Mapping[str, Any]) -> int:
    """Count Kimi's or Qwen's vision transformer, and the MLP that merges four patches into a token."""
    if not (vision := {name.removeprefix("vt_"): size for name, size in (config.get("vision_config") or {}).items()}):
        return 0
    width, depth = vision["hidden_size"], vision.get("depth") or vision["num_hidden_layers"]
    return int(width * (depth * (4 * width + 2 * vision["intermediate_size"]) + 16 * width + 4 * config["hidden_size"]))
