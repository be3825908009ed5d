"""Tiny random checkpoints of published model families, in the layout of the Hub.

python -m tests.contract.models.families FAMILY DIRECTORY
"""

import json
import shutil
import sys
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import torch

from elastic_daemon.settings.schema import BUNDLED_MODEL
from tests.contract.models.step_family import write_step

TOKENIZER_FILES = ("tokenizer.json", "tokenizer_config.json", "chat_template.jinja")

SIZES = {
    "hidden_size": 128,
    "intermediate_size": 256,
    "num_hidden_layers": 4,
    "num_attention_heads": 4,
    "num_key_value_heads": 2,
    "head_dim": 32,
    "max_position_embeddings": 2048,
}

EIGHT = {"num_experts": 8, "num_experts_per_tok": 2}
LOCAL = {"num_local_experts": 8, "num_experts_per_tok": 2}
ROUTED = {"n_routed_experts": 8, "n_shared_experts": 1, "num_experts_per_tok": 2, "n_group": 1, "topk_group": 1}
SMALL = {"moe_intermediate_size": 64}
TRACED = {"num_hidden_layers": 2}
"""For the transformers backend, where vLLM takes 1.5 s to trace each layer."""
DENSE_FIRST = {"first_k_dense_replace": 1}
LATENT = {
    "kv_lora_rank": 512,
    "q_lora_rank": None,
    "qk_nope_head_dim": 32,
    "qk_rope_head_dim": 64,
    "v_head_dim": 32,
    "num_key_value_heads": 4,
    "head_dim": 64,  # transformers uses this as the rotary dimension.
}
"""MLA, in the only size that vLLM's CPU kernel supports."""
RECURRENT = {
    "linear_num_value_heads": 4,
    "linear_num_key_heads": 2,
    "linear_key_head_dim": 64,
    "linear_value_head_dim": 64,
    "head_dim": 64,
    "layer_types": ["linear_attention"] * 3 + ["full_attention"],
    "shared_expert_intermediate_size": 64,
}


WINDOWS = {
    "n_shared_experts": None,
    "sliding_window": 64,
    "sliding_window_size": 64,
    "hybrid_layer_pattern": [0, 1, 1, 1],
    "moe_layer_freq": [0, 1, 1, 1],
    "layernorm_epsilon": 1e-5,
    "v_head_dim": 32,
    "swa_head_dim": 32,
    "swa_v_head_dim": 32,
    "swa_num_attention_heads": 4,
    "swa_num_key_value_heads": 2,
}
"""Keys that published MiMo-V2 checkpoints have, but transformers does not write."""


VISION_LANGUAGE = {
    "text_config": {**SIZES, **EIGHT, **SMALL, "vocab_size": 128, "norm_topk_prob": True},
    "vision_config": {"depth": 3, "hidden_size": 64, "intermediate_size": 64, "num_heads": 2, "out_hidden_size": 128}
    | {"num_position_embeddings": 64, "deepstack_visual_indexes": [0, 1]},
    "image_token_id": 120,
    "video_token_id": 121,
    "vision_start_token_id": 122,
    "vision_end_token_id": 123,
}


@dataclass(frozen=True)
class Family:
    """A model family. `config` and `model` name transformers classes, and `own` extends SIZES.

    `dtype` is one that vLLM supports for it on CPU. `refused` is part of the startup error, if it cannot run on CPU.
    `writer` writes the checkpoint if transformers has no such model.
    """

    published: str
    config: str
    model: str
    own: dict[str, Any] = field(default_factory=dict)
    dtype: str = "float32"
    refused: str = ""
    writer: Callable[[Path, Mapping[str, int]], None] | None = None


FAMILIES = {
    "afmoe": Family(
        "Trinity (AFMoE)",
        "AfmoeConfig",
        "AfmoeForCausalLM",
        EIGHT
        | SMALL
        | {"num_shared_experts": 1, "num_dense_layers": 1, "n_group": 1, "topk_group": 1}
        | {"sliding_window": 64, "score_func": "sigmoid", "route_norm": True},
    ),
    "cohere2_moe": Family("Cohere2 MoE", "Cohere2MoeConfig", "Cohere2MoeForCausalLM", EIGHT | {"sliding_window": 64}),
    "deepseek_v3": Family(
        "DeepSeek-V3 and R1, Kimi K2",
        "DeepseekV3Config",
        "DeepseekV3ForCausalLM",
        ROUTED | SMALL | DENSE_FIRST | LATENT | {"topk_method": "noaux_tc", "scoring_func": "sigmoid"},
    ),
    "dots1": Family(
        "dots.llm1",
        "Dots1Config",
        "Dots1ForCausalLM",
        ROUTED | SMALL | DENSE_FIRST | TRACED | {"num_key_value_heads": 4},
    ),
    "ernie4_5_moe": Family(
        "ERNIE 4.5 MoE",
        "Ernie4_5_MoeConfig",
        "Ernie4_5_MoeForCausalLM",
        SMALL | {"moe_num_experts": 8, "moe_k": 2, "moe_num_shared_experts": 1, "moe_layer_start_index": 1},
    ),
    "exaone_moe": Family(
        "K-EXAONE",
        "ExaoneMoeConfig",
        "ExaoneMoeForCausalLM",
        EIGHT | SMALL | DENSE_FIRST | {"num_shared_experts": 1, "n_group": 1, "topk_group": 1, "sliding_window": 64},
    ),
    "gemma4": Family(
        "Gemma 4 MoE",
        "Gemma4TextConfig",
        "Gemma4ForCausalLM",
        SMALL
        | {"num_experts": 8, "top_k_experts": 2, "enable_moe_block": True, "global_head_dim": 32}
        | {"num_global_key_value_heads": 2, "sliding_window": 64, "hidden_size_per_layer_input": 0}
        | {"num_kv_shared_layers": 0},
    ),
    "glm4_moe": Family("GLM-4.5 to 4.7", "Glm4MoeConfig", "Glm4MoeForCausalLM", ROUTED | SMALL | DENSE_FIRST),
    "glm4_moe_lite": Family(
        "GLM-4.7-Flash",
        "Glm4MoeLiteConfig",
        "Glm4MoeLiteForCausalLM",
        ROUTED | SMALL | DENSE_FIRST | LATENT,
    ),
    "gpt_oss": Family(
        "gpt-oss, in BF16",
        "GptOssConfig",
        "GptOssForCausalLM",
        LOCAL | {"sliding_window": 64},
    ),
    "granitemoe": Family("Granite 3 MoE", "GraniteMoeConfig", "GraniteMoeForCausalLM", LOCAL),
    "granitemoehybrid": Family(
        "Granite 4 MoE",
        "GraniteMoeHybridConfig",
        "GraniteMoeHybridForCausalLM",
        LOCAL
        | {"shared_intermediate_size": 64, "layer_types": ["mamba", "attention"] * 2, "mamba_n_heads": 4}
        | {"mamba_d_head": 64, "mamba_d_state": 16, "mamba_n_groups": 1},
    ),
    "hy_v3": Family(
        "Hunyuan V3",
        "HYV3Config",
        "HYV3ForCausalLM",
        EIGHT
        | SMALL
        | DENSE_FIRST
        | {"num_shared_experts": 1, "expert_hidden_dim": 64, "route_norm": True}
        | {"qk_norm": True},
    ),
    "jamba": Family(
        "Jamba",
        "JambaConfig",
        "JambaForCausalLM",
        EIGHT
        | {"attn_layer_period": 2, "attn_layer_offset": 1, "expert_layer_period": 2, "expert_layer_offset": 1}
        | {"mamba_d_state": 16},
        refused="on cpu",
    ),
    "kimi_linear": Family(
        "Kimi-Linear",
        "KimiLinearConfig",
        "KimiLinearForCausalLM",
        EIGHT | SMALL | LATENT,
        refused="enable-prefix-caching",
    ),
    "lfm2_moe": Family(
        "LFM2 MoE",
        "Lfm2MoeConfig",
        "Lfm2MoeForCausalLM",
        EIGHT | SMALL | {"num_dense_layers": 1, "layer_types": ["conv", "full_attention"] * 2},
    ),
    "llama4": Family(
        "Llama 4, in BF16",
        "Llama4TextConfig",
        "Llama4ForCausalLM",
        {
            "num_local_experts": 8,
            "num_experts_per_tok": 1,
            "intermediate_size_mlp": 256,
            "interleave_moe_layer_step": 1,
        },
    ),
    "mimo_v2": Family("MiMo-V2-Flash", "MiMoV2FlashConfig", "MiMoV2FlashForCausalLM", ROUTED | SMALL | WINDOWS),
    "minimax_m2": Family(
        "MiniMax-M2",
        "MiniMaxM2Config",
        "MiniMaxM2ForCausalLM",
        LOCAL | {"rotary_dim": 32, "scoring_func": "sigmoid", "use_routing_bias": True},
        refused="assert self.scoring_func",
    ),
    "mixtral": Family("Mixtral", "MixtralConfig", "MixtralForCausalLM", LOCAL | {"sliding_window": None}),
    "nemotron_h": Family(
        "Nemotron 3",
        "NemotronHConfig",
        "NemotronHForCausalLM",
        ROUTED
        | SMALL
        | {"moe_shared_expert_intermediate_size": 64, "hybrid_override_pattern": "*E*E", "mamba_num_heads": 4}
        | {"mamba_head_dim": 32, "ssm_state_size": 16},
        refused="is_act_and_mul=False",
    ),
    "olmoe": Family("OLMoE", "OlmoeConfig", "OlmoeForCausalLM", EIGHT),
    "qwen2_moe": Family(
        "Qwen2 MoE", "Qwen2MoeConfig", "Qwen2MoeForCausalLM", EIGHT | SMALL | {"shared_expert_intermediate_size": 64}
    ),
    "qwen3_moe": Family("Qwen3 MoE", "Qwen3MoeConfig", "Qwen3MoeForCausalLM", EIGHT | SMALL | {"norm_topk_prob": True}),
    "qwen3_next": Family(
        "Qwen3-Next", "Qwen3NextConfig", "Qwen3NextForCausalLM", EIGHT | SMALL | RECURRENT, dtype="bfloat16"
    ),
    "qwen3_5_moe": Family(
        "Qwen3.5 MoE",
        "Qwen3_5MoeTextConfig",
        "Qwen3_5MoeForCausalLM",
        EIGHT | SMALL | RECURRENT,
        refused="torchvision",
    ),
    "qwen3_vl_moe": Family(
        "Qwen3-VL MoE",
        "Qwen3VLMoeConfig",
        "Qwen3VLMoeForConditionalGeneration",
        VISION_LANGUAGE,
        refused="torchvision",
    ),
    "step3p5": Family("Step-3.5", "", "Step3p5ForCausalLM", writer=write_step),
    "solar_open": Family("Solar Open", "SolarOpenConfig", "SolarOpenForCausalLM", ROUTED | SMALL | TRACED),
}

ON_GPU = frozenset(
    {
        "afmoe", "cohere2_moe", "dots1", "ernie4_5_moe", "exaone_moe", "gemma4", "glm4_moe", "granitemoe",
        "granitemoehybrid", "hy_v3", "lfm2_moe", "llama4", "mimo_v2", "minimax_m2", "olmoe", "qwen2_moe",
        "qwen3_moe", "solar_open", "step3p5",
    }
)  # fmt: skip
"""Families that matched stock vLLM on an H200 in bfloat16. Stock vLLM could not run the others there at this size, or
without packages that were missing."""


def write(family: str, directory: Path) -> Path:
    import transformers

    spec = FAMILIES[family]
    tiny = json.loads((BUNDLED_MODEL / "config.json").read_text())
    vocabulary = {name: tiny[name] for name in ("vocab_size", "eos_token_id", "pad_token_id")}
    if spec.writer is not None:
        spec.writer(directory, vocabulary)
        return with_tokenizer(directory)
    config = getattr(transformers, spec.config)(**{**vocabulary, "bos_token_id": None, **SIZES, **spec.own})
    save(lambda: getattr(transformers, spec.model)(config), directory, exact=spec.dtype == "bfloat16")
    return with_tokenizer(directory)


def save(build: Callable[[], Any], directory: Path, *, exact: bool) -> None:
    """Save a random checkpoint whose experts all differ."""
    torch.manual_seed(7)
    model = build().float()
    with torch.no_grad():
        for name, parameter in model.named_parameters():
            if parameter.dim() > 1:
                parameter.mul_(2.0)  # Larger weights avoid near-ties.
            elif "bias" in name:
                parameter.normal_(0, 0.02)
        if exact:
            add_exactly(model)
        for name, buffer in model.named_buffers():
            if "bias" in name:  # Router biases.
                buffer.normal_(0, 0.02)
    model.save_pretrained(directory)


def add_exactly(model: torch.nn.Module) -> None:
    """Make each output depend on one expert or one half of the heads. TP workers then only add zeros, so sharding
    changes no rounding."""
    for name, weight in model.named_parameters():
        if name.endswith("experts.down_proj"):
            for expert, down in enumerate(weight):
                down[torch.arange(len(down)) % len(weight) != expert] = 0
        elif name.endswith(("out_proj.weight", "o_proj.weight")):
            half = weight.shape[1] // 2
            weight[::2, :half] = 0
            weight[1::2, half:] = 0


def with_tokenizer(directory: Path) -> Path:
    for name in TOKENIZER_FILES:
        shutil.copy(BUNDLED_MODEL / name, directory)
    return directory


if __name__ == "__main__":
    write(sys.argv[1], Path(sys.argv[2]))
