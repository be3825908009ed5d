"""Computes the KV cache that a request takes on each GPU, from a model's normalized configuration."""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Final

from elastic_daemon.checkpoint.size.compressed_kv_cache import (
    CompressedKvCacheSize,
    estimate_compressed_kv_cache,
    is_compressed,
)
from elastic_daemon.checkpoint.size.config_fields import has_indexer

UNKNOWN_LAYOUT_KEYS: Final = (
    "attn_layer_period", "compress_ratios", "conv_L_cache", "hybrid_override_pattern", "layers_block_type",
    "linear_attn_config", "mamba_d_state", "num_kv_shared_layers", "sparse_attention_config",
)  # fmt: skip
"""Fields of models with recurrent, compressed or shared layers for which there is no formula here."""

FULL_LAYERS: Final = ("full_attention", "chunked_attention", "deepseek_sparse_attention")
"""Chunked attention counts with the whole context, which is an upper bound."""
SLIDING_LAYER, LINEAR_LAYER = "sliding_attention", "linear_attention"
SCALED_FP8_BYTES: Final = 1 + 4 / 128
"""Sparse attention keeps its FP8 values in groups of 128, each with a scale."""


@dataclass(frozen=True)
class KvCacheSize:
    """Bytes per GPU. Layers with a sliding window keep `window` tokens, and recurrent ones a fixed state."""

    bytes_per_token: float
    window_bytes_per_token: float = 0.0
    window: int = 0
    state_bytes: float = 0.0

    @property
    def has_window(self) -> bool:
        return self.window > 0

    def bytes_for(self, tokens: int, in_flight_tokens: int) -> float:
        """Return a request's bytes. As in vLLM's own figure, a window also holds the tokens of the running steps."""
        windowed = min(tokens, self.window - 1 + in_flight_tokens)
        return tokens * self.bytes_per_token + windowed * self.window_bytes_per_token + self.state_bytes


def stores_fp8_kv(config: Mapping[str, Any]) -> bool:
    """Return whether `--kv-cache-dtype auto` means FP8, because the checkpoint asks for it."""
    settings = config.get("quantization_config") or {}
    return settings.get("kv_cache_quant_algo") == "FP8" or (settings.get("kv_cache_scheme") or {}).get("num_bits") == 8


def estimate_kv_cache(
    config: Mapping[str, Any], shards: int, value_bytes: int
) -> KvCacheSize | CompressedKvCacheSize | None:
    """Return None if the configuration does not tell. `shards` is the TP size."""
    full = windowed = state = 0.0
    try:
        if is_compressed(config):
            return estimate_compressed_kv_cache(config)
        if any(map(config.get, UNKNOWN_LAYOUT_KEYS)):
            return None
        for layer, kind in enumerate(_layer_kinds(config)):
            if kind == LINEAR_LAYER:
                state += _linear_state_bytes(config) / shards
            elif kind == SLIDING_LAYER:
                windowed += _attention_values(config, shards, "swa_") * value_bytes
            elif kind not in FULL_LAYERS:
                return None
            elif config.get("kv_lora_rank"):
                full += _mla_bytes(config, layer, value_bytes)
            else:
                full += _attention_values(config, shards, "global_") * value_bytes
        return KvCacheSize(full, windowed, config["sliding_window"] if windowed else 0, state)
    except (KeyError, TypeError, IndexError):
        return None


def _layer_kinds(config: Mapping[str, Any]) -> list[str]:
    layers = config["num_hidden_layers"]
    if pattern := config.get("hybrid_layer_pattern"):  # MiMo
        kinds = [SLIDING_LAYER if is_sliding else FULL_LAYERS[0] for is_sliding in pattern]
    elif interval := config.get("full_attention_interval"):  # Qwen3-Next
        kinds = [LINEAR_LAYER if (layer + 1) % interval else FULL_LAYERS[0] for layer in range(layers)]
    else:
        kinds = [FULL_LAYERS[0]] * layers
    return list(config.get("layer_types") or kinds)[:layers]


def _attention_values(config: Mapping[str, Any], shards: int, prefix: str) -> int:
    """Count a token's keys and values on one GPU. Fields with `prefix` apply to this kind of layer only."""

    def get(name: str) -> Any:
        return config.get(prefix + name) or config.get(name)

    own_heads = prefix == "global_" and config.get("attention_k_eq_v") and config.get("num_global_key_value_heads")
    heads = own_heads or get("num_key_value_heads") or config.get("num_attention_groups") or get("num_attention_heads")
    key_size = get("head_dim") or config["hidden_size"] // config["num_attention_heads"]
    return int(max(1, heads // shards) * (key_size + (get("v_head_dim") or key_size)))


def _mla_bytes(config: Mapping[str, Any], layer: int, value_bytes: int) -> float:
    """Each GPU of a rank holds all of it."""
    latent, rope = config["kv_lora_rank"], config["qk_rope_head_dim"]
    is_sparse_fp8 = config.get("index_topk") and value_bytes == 1
    size = latent * SCALED_FP8_BYTES + 2 * rope if is_sparse_fp8 else (latent + rope) * value_bytes
    return float(size + (config["index_head_dim"] * SCALED_FP8_BYTES if has_indexer(config, layer) else 0))


def _linear_state_bytes(config: Mapping[str, Any]) -> int:
    key_size, values = config["linear_key_head_dim"], config["linear_num_value_heads"] * config["linear_value_head_dim"]
    convolution = (config["linear_conv_kernel_dim"] - 1) * (2 * config["linear_num_key_heads"] * key_size + values)
    return int(2 * convolution + values * key_size * (4 if config.get("mamba_ssm_dtype") == "float32" else 2))
