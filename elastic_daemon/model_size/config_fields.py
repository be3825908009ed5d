"""Each family has words of its own for its sizes in config.json. Pure."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

THINKER: Final = "thinker"
"""The part that writes, of a model that also speaks. vLLM serves nothing else of it."""

NESTED_CONFIG_KEYS: Final = (f"{THINKER}_config", "text_config", "llm_config", "language_config")
"""Where models that also see or hear keep the sizes of the one for text."""

KEY_ALIASES: Final = {
    "moe_num_experts": "num_experts",  # ERNIE, Step
    "num_layers": "num_hidden_layers",  # LongCat
    "expert_ffn_hidden_size": "moe_intermediate_size",  # LongCat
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
"""Lists of the kinds of all layers, and what each calls the kind with experts."""


def normalize_config(hf_config: Mapping[str, Any]) -> dict[str, Any]:
    """Of the model for text, as most families say it. Their own words stay."""
    config = dict(hf_config)
    for part in NESTED_CONFIG_KEYS:
        config |= {name: value for name, value in (config.get(part) or {}).items() if value is not None}
    if isinstance(config.get("moe_num_experts"), list):  # a set for text and one for pictures: a slot has one of each
        of_sets = {name: sizes for name, sizes in config.items() if name.startswith("moe_") and isinstance(sizes, list)}
        config |= {name: sum(sizes) if name.endswith("_size") else sizes[0] for name, sizes in of_sets.items()}
    for own, common in KEY_ALIASES.items():
        if config.get(common) is None and own in config:
            config[common] = config[own]
    if "num_hidden_layers" not in config and (kinds := config.get("layers_block_type")):
        config["num_hidden_layers"] = len(kinds)
    return config


def moe_layers(config: Mapping[str, Any]) -> list[int]:
    """Layers with experts: those that are listed so. Or those after the first dense ones, each so-many-th, less those
    that are listed as dense."""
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
    if isinstance(marks := config.get("moe_layer_freq"), list):  # MiMo: 1 for each that has experts
        return [n for n, has_experts in enumerate(marks) if has_experts]
    if numbers := config.get("moe_layers_enum"):  # Step
        return [int(n) for n in numbers.split(",")]
    if period := config.get("expert_layer_period"):  # Jamba
        return list(range(config.get("expert_layer_offset", 0), config.get("num_hidden_layers", 0), period))
    for name, kind in MOE_LAYER_MARKERS.items():
        if kind in (kinds := config.get(name) or ()):
            return [n for n, its in enumerate(kinds) if its == kind]
    return None


def expert_size_keys(config: Mapping[str, Any]) -> tuple[str, str]:
    """The keys for what an expert takes in, and for its inner width."""
    return (
        "moe_latent_size" if config.get("moe_latent_size") else "hidden_size",
        "moe_intermediate_size" if config.get("moe_intermediate_size") else "intermediate_size",
    )


def matrices_per_expert(config: Mapping[str, Any]) -> int:
    """Nemotron's have no gate."""
    return 2 if config.get("mlp_hidden_act") == "relu2" else 3
