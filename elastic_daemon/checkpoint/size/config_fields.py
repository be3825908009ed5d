"""Normalizes the size fields of config.json, which each model family names differently."""

from collections.abc import Mapping
from typing import Any, Final

THINKER: Final = "thinker"
"""The text-generating part of a model that also generates speech. vLLM serves only this part."""

NESTED_CONFIG_KEYS: Final = (f"{THINKER}_config", "text_config", "llm_config", "language_config")
"""The keys under which multimodal models nest the text model's configuration."""

NUM_EXPERTS_KEYS: Final = ("num_experts", "n_routed_experts", "num_local_experts")
"""Names for the number of routed experts in Qwen; in DeepSeek, GLM and Kimi; and in Mixtral, Llama 4 and gpt-oss."""

KEY_ALIASES: Final = {
    "moe_num_experts": "num_experts",  # ERNIE, Step
    "num_layers": "num_hidden_layers",  # LongCat
    "expert_ffn_hidden_size": "moe_intermediate_size",  # LongCat
    "routed_expert_hidden_size": "moe_latent_size",  # Kimi K3
    "num_dense_layers": "first_k_dense_replace",  # AFMoE, LFM2
    "moe_layer_start_index": "first_k_dense_replace",  # ERNIE
    "moe_layer_interval": "decoder_sparse_step",  # ERNIE
    "interleave_moe_layer_step": "decoder_sparse_step",  # Llama 4
    **dict.fromkeys(
        ("num_experts_per_token", "experts_per_token", "top_k_experts", "moe_topk", "moe_top_k", "moe_k"),
        "num_experts_per_tok",
    ),
}

MOE_LAYER_MARKERS: Final = {"mlp_layer_types": "sparse", "layers_block_type": "moe", "hybrid_override_pattern": "E"}
"""Fields that list the type of every layer, and the value that marks an MoE layer."""


def normalize_config(hf_config: Mapping[str, Any]) -> dict[str, Any]:
    """Return the text model's configuration with the common field names added. The original names are kept."""
    config = dict(hf_config)
    for part in NESTED_CONFIG_KEYS:
        config |= {name: value for name, value in (config.get(part) or {}).items() if value is not None}
    if isinstance(config.get("moe_num_experts"), list):  # separate text and image experts; a slot holds one of each
        per_set = {name: sizes for name, sizes in config.items() if name.startswith("moe_") and isinstance(sizes, list)}
        config |= {name: sum(sizes) if name.endswith("_size") else sizes[0] for name, sizes in per_set.items()}
    for alias, common in KEY_ALIASES.items():
        if config.get(common) is None and alias in config:
            config[common] = config[alias]
    if "num_hidden_layers" not in config and (kinds := config.get("layers_block_type")):
        config["num_hidden_layers"] = len(kinds)
    return config


def moe_layers(config: Mapping[str, Any]) -> list[int]:
    """Return the indices of the MoE layers, from an explicit list or else from the interval and the dense layers."""
    config = normalize_config(config)
    count = config.get("num_hidden_layers", 0)
    if (listed := _listed_moe_layers(config)) is not None:
        return [n for n in listed if n < count]
    step, frequency = config.get("decoder_sparse_step") or 1, config.get("moe_layer_freq") or 1
    dense = {*(config.get("mlp_only_layers") or ()), *range(config.get("first_k_dense_replace") or 0)}
    if (last := config.get("moe_layer_end_index", -1)) >= 0:
        count = min(count, last + 1)
    return [n for n in range(count) if n not in dense and (n + 1) % step == 0 and n % frequency == 0]


def _listed_moe_layers(config: Mapping[str, Any]) -> list[int] | None:
    if isinstance(flags := config.get("moe_layer_freq"), list):  # MiMo: 1 for each MoE layer
        return [n for n, has_experts in enumerate(flags) if has_experts]
    if numbers := config.get("moe_layers_enum"):  # Step
        return [int(n) for n in numbers.split(",")]
    if period := config.get("expert_layer_period"):  # Jamba
        return list(range(config.get("expert_layer_offset", 0), config.get("num_hidden_layers", 0), period))
    for name, marker in MOE_LAYER_MARKERS.items():
        if marker in (kinds := config.get(name) or ()):
            return [n for n, kind in enumerate(kinds) if kind == marker]
    return None


def expert_size_keys(config: Mapping[str, Any]) -> tuple[str, str]:
    """Return the keys of an expert's input size and intermediate size."""
    return (
        "moe_latent_size" if config.get("moe_latent_size") else "hidden_size",
        "moe_intermediate_size" if config.get("moe_intermediate_size") else "intermediate_size",
    )


def matrices_per_expert(config: Mapping[str, Any]) -> int:
    """Return 3 for gated experts, and 2 for Nemotron's, which have no gate projection."""
    return 2 if config.get("mlp_hidden_act") == "relu2" else 3


def has_indexer(config: Mapping[str, Any], layer: int) -> bool:
    """Return whether a layer selects the tokens of sparse attention itself. GLM-5.2 reuses an earlier choice."""
    kinds = config.get("indexer_types")
    return bool(config.get("index_topk")) and not (kinds and kinds[layer] == "shared")
