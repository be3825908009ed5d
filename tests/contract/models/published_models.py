"""The config.json of large published models, reduced to what vLLM and `elastic-daemon plan` need for sizing.

The values come from https://github.com/ai-dynamo/aiconfigurator (aic-core/src/aiconfigurator_core/model_configs, at
095f58a51), which keeps copies of the published files. MiniMax-M2 uses the values of M2.5, which has the same shapes,
and Qwen's FP8 checkpoints are quantized like Qwen3-235B-A22B-FP8. Lists of unquantized modules are written as patterns.
"""

import json
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

IN_BLOCKS: Final = {
    "quant_method": "fp8",
    "fmt": "e4m3",
    "activation_scheme": "dynamic",
    "weight_block_size": [128, 128],
}


@dataclass(frozen=True)
class PublishedModel:
    """`billions` is the published parameter count, and `files` holds the files besides config.json."""

    billions: float
    config: dict[str, Any]
    files: dict[str, dict[str, Any]] = field(default_factory=dict)

    def write(self, directory: Path) -> Path:
        """Write the config files, without weights."""
        directory.mkdir(parents=True, exist_ok=True)
        for name, content in {"config.json": self.config, **self.files}.items():
            (directory / name).write_text(json.dumps(content))
        return directory


DEEPSEEK_V3 = {
    "architectures": ["DeepseekV3ForCausalLM"],
    "model_type": "deepseek_v3",
    "dtype": "bfloat16",
    "vocab_size": 129280,
    "hidden_size": 7168,
    "num_hidden_layers": 61,
    "first_k_dense_replace": 3,
    "moe_layer_freq": 1,
    "intermediate_size": 18432,
    "moe_intermediate_size": 2048,
    "n_routed_experts": 256,
    "n_shared_experts": 1,
    "num_experts_per_tok": 8,
    "n_group": 8,
    "topk_group": 4,
    "topk_method": "noaux_tc",
    "scoring_func": "sigmoid",
    "norm_topk_prob": True,
    "routed_scaling_factor": 2.5,
    "num_attention_heads": 128,
    "num_key_value_heads": 128,
    "q_lora_rank": 1536,
    "kv_lora_rank": 512,
    "qk_nope_head_dim": 128,
    "qk_rope_head_dim": 64,
    "v_head_dim": 128,
    "num_nextn_predict_layers": 1,
    "max_position_embeddings": 163840,
    "rope_theta": 10000,
    "rope_scaling": {
        "type": "yarn",
        "factor": 40,
        "original_max_position_embeddings": 4096,
        "beta_fast": 32,
        "beta_slow": 1,
        "mscale": 1.0,
        "mscale_all_dim": 1.0,
    },
    "quantization_config": IN_BLOCKS,
}

DEEPSEEK_V32 = {
    **DEEPSEEK_V3,
    "architectures": ["DeepseekV32ForCausalLM"],
    "model_type": "deepseek_v32",
    "index_head_dim": 128,
    "index_n_heads": 64,
    "index_topk": 2048,
    "quantization_config": {**IN_BLOCKS, "scale_fmt": "ue8m0"},
}

KIMI_K2 = {
    **DEEPSEEK_V3,
    "model_type": "kimi_k2",
    "vocab_size": 163840,
    "first_k_dense_replace": 1,
    "n_routed_experts": 384,
    "n_group": 1,
    "topk_group": 1,
    "routed_scaling_factor": 2.827,
    "num_attention_heads": 64,
    "num_key_value_heads": 64,
    "num_nextn_predict_layers": 0,
    "max_position_embeddings": 131072,
    "rope_theta": 50000.0,
    "rope_scaling": {**DEEPSEEK_V3["rope_scaling"], "factor": 32.0, "beta_fast": 1.0},
}

KIMI_K25_NVFP4 = {
    "architectures": ["KimiK25ForConditionalGeneration"],
    "model_type": "kimi_k25",
    "dtype": "bfloat16",
    "media_placeholder_token_id": 163605,
    "text_config": {
        **{name: value for name, value in KIMI_K2.items() if name != "quantization_config"},
        "model_type": "deepseek_v3",
        "max_position_embeddings": 262144,
        "rope_scaling": {**DEEPSEEK_V3["rope_scaling"], "factor": 64.0},
    },
    "vision_config": {
        "patch_size": 14,
        "merge_kernel_size": [2, 2],
        "vt_hidden_size": 1152,
        "vt_intermediate_size": 4304,
        "vt_num_attention_heads": 16,
        "vt_num_hidden_layers": 27,
        "mm_hidden_size": 1152,
        "text_hidden_size": 7168,
    },
    "quantization_config": {
        "quant_method": "modelopt",
        "quant_algo": "NVFP4",
        "producer": {"name": "modelopt", "version": "0.41.0"},
        "kv_cache_scheme": {"dynamic": False, "num_bits": 8, "type": "float"},
        "config_groups": {
            "group_0": {
                "input_activations": {"dynamic": False, "num_bits": 4, "type": "float", "group_size": 16},
                "weights": {"dynamic": False, "num_bits": 4, "type": "float", "group_size": 16},
                "targets": ["Linear"],
            }
        },
        "ignore": [
            "language_model.lm_head",
            "language_model.model.layers.*.self_attn*",
            "mm_projector*",
            "vision_tower*",
        ],
    },
}

KIMI_IMAGES = {
    "media_proc_cfg": {
        "patch_size": 14,
        "merge_kernel_size": 2,
        "temporal_merge_kernel_size": 4,
        "in_patch_limit": 16384,
        "in_patch_limit_each_frame": 4096,
        "in_patch_limit_video": None,
        "patch_limit_on_one_side": 512,
        "fixed_output_tokens": None,
        "image_mean": [0.5, 0.5, 0.5],
        "image_std": [0.5, 0.5, 0.5],
    }
}

DEEPSEEK_V4_PRO = {
    "architectures": ["DeepseekV4ForCausalLM"],
    "model_type": "deepseek_v4",
    "dtype": "bfloat16",
    "expert_dtype": "fp4",
    "vocab_size": 129280,
    "hidden_size": 7168,
    "num_hidden_layers": 61,
    "num_hash_layers": 3,
    "moe_intermediate_size": 3072,
    "n_routed_experts": 384,
    "n_shared_experts": 1,
    "num_experts_per_tok": 6,
    "topk_method": "noaux_tc",
    "scoring_func": "sqrtsoftplus",
    "norm_topk_prob": True,
    "routed_scaling_factor": 2.5,
    "swiglu_limit": 10.0,
    "num_attention_heads": 128,
    "num_key_value_heads": 1,
    "head_dim": 512,
    "qk_rope_head_dim": 64,
    "q_lora_rank": 1536,
    "o_lora_rank": 1024,
    "o_groups": 16,
    "sliding_window": 128,
    "compress_ratios": [128, 128, *[4, 128] * 29, 4, 0],
    "compress_rope_theta": 160000,
    "index_head_dim": 128,
    "index_n_heads": 64,
    "index_topk": 1024,
    "hc_mult": 4,
    "hc_eps": 1e-6,
    "hc_sinkhorn_iters": 20,
    "num_nextn_predict_layers": 1,
    "max_position_embeddings": 1048576,
    "rope_theta": 10000,
    "rope_scaling": {
        "type": "yarn",
        "factor": 16,
        "original_max_position_embeddings": 65536,
        "beta_fast": 32,
        "beta_slow": 1,
    },
    "quantization_config": {**IN_BLOCKS, "scale_fmt": "ue8m0"},
}

DEEPSEEK_V4_FLASH = {
    **DEEPSEEK_V4_PRO,
    "hidden_size": 4096,
    "num_hidden_layers": 43,
    "moe_intermediate_size": 2048,
    "n_routed_experts": 256,
    "routed_scaling_factor": 1.5,
    "num_attention_heads": 64,
    "q_lora_rank": 1024,
    "o_groups": 8,
    "compress_ratios": [0, 0, *[4, 128] * 20, 4, 0],
    "index_topk": 512,
}

GLM_5 = {
    "architectures": ["GlmMoeDsaForCausalLM"],
    "model_type": "glm_moe_dsa",
    "dtype": "bfloat16",
    "vocab_size": 154880,
    "hidden_size": 6144,
    "num_hidden_layers": 78,
    "first_k_dense_replace": 3,
    "moe_layer_freq": 1,
    "intermediate_size": 12288,
    "moe_intermediate_size": 2048,
    "n_routed_experts": 256,
    "n_shared_experts": 1,
    "num_experts_per_tok": 8,
    "n_group": 1,
    "topk_group": 1,
    "topk_method": "noaux_tc",
    "scoring_func": "sigmoid",
    "norm_topk_prob": True,
    "routed_scaling_factor": 2.5,
    "num_attention_heads": 64,
    "num_key_value_heads": 64,
    "head_dim": 64,
    "q_lora_rank": 2048,
    "kv_lora_rank": 512,
    "qk_head_dim": 256,
    "qk_nope_head_dim": 192,
    "qk_rope_head_dim": 64,
    "v_head_dim": 256,
    "index_head_dim": 128,
    "index_n_heads": 32,
    "index_topk": 2048,
    "indexer_rope_interleave": True,
    "num_nextn_predict_layers": 1,
    "max_position_embeddings": 202752,
    "rope_interleave": True,
    "rope_parameters": {"rope_type": "default", "rope_theta": 1000000},
    "quantization_config": {**IN_BLOCKS, "modules_to_not_convert": ["lm_head", "model.embed_tokens"]},
}

QWEN3_CODER = {
    "architectures": ["Qwen3MoeForCausalLM"],
    "model_type": "qwen3_moe",
    "dtype": "bfloat16",
    "vocab_size": 151936,
    "hidden_size": 6144,
    "num_hidden_layers": 62,
    "decoder_sparse_step": 1,
    "mlp_only_layers": [],
    "intermediate_size": 8192,
    "moe_intermediate_size": 2560,
    "num_experts": 160,
    "num_experts_per_tok": 8,
    "norm_topk_prob": True,
    "num_attention_heads": 96,
    "num_key_value_heads": 8,
    "head_dim": 128,
    "max_position_embeddings": 262144,
    "rope_theta": 10000000,
    "quantization_config": {**IN_BLOCKS, "modules_to_not_convert": ["lm_head"]},
}

QWEN35 = {
    "architectures": ["Qwen3_5MoeForConditionalGeneration"],
    "model_type": "qwen3_5_moe",
    "image_token_id": 248056,
    "video_token_id": 248057,
    "vision_start_token_id": 248053,
    "vision_end_token_id": 248054,
    "text_config": {
        "model_type": "qwen3_5_moe_text",
        "dtype": "bfloat16",
        "vocab_size": 248320,
        "hidden_size": 4096,
        "num_hidden_layers": 60,
        "full_attention_interval": 4,
        "layer_types": [*["linear_attention"] * 3, "full_attention"] * 15,
        "mlp_only_layers": [],
        "moe_intermediate_size": 1024,
        "shared_expert_intermediate_size": 1024,
        "num_experts": 512,
        "num_experts_per_tok": 10,
        "num_attention_heads": 32,
        "num_key_value_heads": 2,
        "head_dim": 256,
        "attn_output_gate": True,
        "linear_conv_kernel_dim": 4,
        "linear_num_key_heads": 16,
        "linear_key_head_dim": 128,
        "linear_num_value_heads": 64,
        "linear_value_head_dim": 128,
        "mamba_ssm_dtype": "float32",
        "mtp_num_hidden_layers": 1,
        "max_position_embeddings": 262144,
        "rope_parameters": {
            "rope_type": "default",
            "rope_theta": 10000000,
            "partial_rotary_factor": 0.25,
            "mrope_interleaved": True,
            "mrope_section": [11, 11, 10],
        },
    },
    "vision_config": {
        "depth": 27,
        "hidden_size": 1152,
        "intermediate_size": 4304,
        "num_heads": 16,
        "num_position_embeddings": 2304,
        "out_hidden_size": 4096,
        "patch_size": 16,
        "spatial_merge_size": 2,
        "temporal_patch_size": 2,
        "deepstack_visual_indexes": [],
    },
    "quantization_config": {**IN_BLOCKS, "modules_to_not_convert": ["lm_head"]},
}

MINIMAX_M2 = {
    "architectures": ["MiniMaxM2ForCausalLM"],
    "model_type": "minimax_m2",
    "vocab_size": 200064,
    "hidden_size": 3072,
    "num_hidden_layers": 62,
    "intermediate_size": 1536,
    "num_local_experts": 256,
    "num_experts_per_tok": 8,
    "scoring_func": "sigmoid",
    "use_routing_bias": True,
    "num_attention_heads": 48,
    "num_key_value_heads": 8,
    "head_dim": 128,
    "rotary_dim": 64,
    "use_qk_norm": True,
    "qk_norm_type": "per_layer",
    "max_position_embeddings": 196608,
    "rope_theta": 5000000,
    "quantization_config": {**IN_BLOCKS, "modules_to_not_convert": ["gate", "e_score_correction_bias", "lm_head"]},
}

GPT_OSS = {
    "architectures": ["GptOssForCausalLM"],
    "model_type": "gpt_oss",
    "vocab_size": 201088,
    "hidden_size": 2880,
    "num_hidden_layers": 36,
    "layer_types": ["sliding_attention", "full_attention"] * 18,
    "sliding_window": 128,
    "intermediate_size": 2880,
    "num_local_experts": 128,
    "num_experts_per_tok": 4,
    "swiglu_limit": 7.0,
    "num_attention_heads": 64,
    "num_key_value_heads": 8,
    "head_dim": 64,
    "attention_bias": True,
    "max_position_embeddings": 131072,
    "rope_theta": 150000,
    "rope_scaling": {
        "rope_type": "yarn",
        "factor": 32.0,
        "original_max_position_embeddings": 4096,
        "beta_fast": 32.0,
        "beta_slow": 1.0,
        "truncate": False,
    },
    "quantization_config": {
        "quant_method": "mxfp4",
        "modules_to_not_convert": [
            "model.layers.*.self_attn",
            "model.layers.*.mlp.router",
            "model.embed_tokens",
            "lm_head",
        ],
    },
}

EAGLE3_OF_GPT_OSS = {
    "architectures": ["LlamaForCausalLMEagle3"],
    "model_type": "llama",
    "dtype": "bfloat16",
    "vocab_size": 201088,
    "draft_vocab_size": 32000,
    "hidden_size": 2880,
    "intermediate_size": 17280,
    "num_hidden_layers": 1,
    "num_attention_heads": 64,
    "num_key_value_heads": 8,
    "head_dim": 64,
    "max_position_embeddings": 4096,
}
"""The config that https://github.com/sgl-project/SpecForge trains (configs/gpt-oss-120B-eagle3.json). NVIDIA's was
unavailable."""

MODELS: Final = {
    "deepseek-ai/DeepSeek-V3": PublishedModel(671, DEEPSEEK_V3),
    "deepseek-ai/DeepSeek-V3-0324": PublishedModel(671, DEEPSEEK_V3),
    "deepseek-ai/DeepSeek-R1": PublishedModel(671, DEEPSEEK_V3),
    "deepseek-ai/DeepSeek-R1-0528": PublishedModel(671, DEEPSEEK_V3),
    "deepseek-ai/DeepSeek-V3.2": PublishedModel(671, DEEPSEEK_V32),
    "deepseek-ai/DeepSeek-V4-Pro": PublishedModel(1600, DEEPSEEK_V4_PRO),
    "deepseek-ai/DeepSeek-V4-Pro-0813": PublishedModel(1600, DEEPSEEK_V4_PRO),
    "deepseek-ai/DeepSeek-V4-Flash": PublishedModel(284, DEEPSEEK_V4_FLASH),
    "moonshotai/Kimi-K2-Instruct": PublishedModel(1026, KIMI_K2),
    "nvidia/Kimi-K2.5-NVFP4": PublishedModel(1026, KIMI_K25_NVFP4, {"preprocessor_config.json": KIMI_IMAGES}),
    "zai-org/GLM-5-FP8": PublishedModel(744, GLM_5),
    "Qwen/Qwen3-Coder-480B-A35B-Instruct-FP8": PublishedModel(480, QWEN3_CODER),
    "Qwen/Qwen3.5-397B-A17B-FP8": PublishedModel(397, QWEN35),
    "MiniMaxAI/MiniMax-M2": PublishedModel(230, MINIMAX_M2),
    "openai/gpt-oss-120b": PublishedModel(117, GPT_OSS),
}

DRAFTING: Final = {"nvidia/gpt-oss-120b-Eagle3-v3": PublishedModel(1, EAGLE3_OF_GPT_OSS)}
"""The draft models that commands name."""
