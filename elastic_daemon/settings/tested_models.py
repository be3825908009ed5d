"""The weight formats, and the architectures with tensor parallelism, that need no `--experimental`.

`plan` reads them too, without vLLM.
"""

TESTED_QUANT_FORMATS = frozenset(
    {"auto_awq", "auto_gptq", "compressed-tensors", "deepseek_v4_fp8", "fp8", "gpt_oss_mxfp4", "modelopt_fp4", "mxfp4"}
)
"""The quantization methods whose experts have been moved on a GPU."""

TESTED_ARCHS = frozenset(
    {
        "AfmoeForCausalLM",
        "Cohere2MoeForCausalLM",
        "DeepseekV3ForCausalLM",
        "Ernie4_5_MoeForCausalLM",
        "ExaoneMoeForCausalLM",
        "Gemma4ForCausalLM",
        "Glm4MoeForCausalLM",
        "Glm4MoeLiteForCausalLM",
        "GptOssForCausalLM",
        "GraniteMoeForCausalLM",
        "GraniteMoeHybridForCausalLM",
        "HYV3ForCausalLM",
        "Lfm2MoeForCausalLM",
        "Llama4ForCausalLM",
        "MiMoV2FlashForCausalLM",
        "MixtralForCausalLM",
        "OlmoeForCausalLM",
        "Qwen2MoeForCausalLM",
        "Qwen3MoeForCausalLM",
        "Qwen3NextForCausalLM",
        "Step3p5ForCausalLM",
    }
)
"""`tests/contract/rank/tensor_parallel/test_tp_ranks.py` checks that these give the same output as with TP 1."""
TESTED_MULTIMODAL_ARCHS = frozenset(
    {
        "Gemma4ForConditionalGeneration",
        "Glm4vMoeForConditionalGeneration",
        "Llama4ForConditionalGeneration",
        "Qwen3OmniMoeForConditionalGeneration",
        "Qwen3VLMoeForConditionalGeneration",
        "Qwen3_5MoeForConditionalGeneration",
    }
)
"""Checked by `tests/chaos/features/test_multimodal.py`."""
TESTED_TRANSFORMERS_ARCHS = frozenset(
    {"Dots1ForCausalLM", "OlmoeForCausalLM", "Qwen2MoeForCausalLM", "SolarOpenForCausalLM"}
)
"""Checked on the transformers backend, which some vLLM versions use for them."""
TESTED_GPU_ARCHS = frozenset({"MiniMaxM2ForCausalLM"})
"""These do not run on CPU. Checked by `tests/gpu/test_sharded_families.py`."""
TESTED_SINGLE_RANK_GPU_ARCHS = frozenset({"DeepseekV4ForCausalLM", "GlmMoeDsaForCausalLM"})
"""Checked with a single rank in `tests/gpu`. With several ranks, vLLM splits their tokens differently."""
