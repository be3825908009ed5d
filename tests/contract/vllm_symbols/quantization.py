"""vLLM symbols that the daemon relies on: quantized expert layers."""

from tests.contract.vllm_symbols.relied_on import ReliedOn

_MOE = "vllm.model_executor.layers.fused_moe"

QUANTIZATION = (
    ReliedOn(
        "vllm.config.kernel.MEGA_MOE_BACKENDS",
        "kernels that exchange tokens by themselves, which are replaced",
    ),
    ReliedOn(
        f"{_MOE}.fused_moe_method_base.FusedMoEMethodBase.supports_eplb",
        "replaced on the classes in use: experts move with any kernel that passes a rank's startup check",
    ),
    ReliedOn(
        f"{_MOE}.experts.gpt_oss_triton_kernels_moe.OAITritonExperts._supports_parallel_config",
        "replaced: its weights are not layer parameters, so vLLM must select another kernel",
        ("moe_parallel_config",),
    ),
    ReliedOn(
        f"{_MOE}.experts.gpt_oss_triton_kernels_moe.OAITritonMxfp4ExpertsMonolithic._supports_parallel_config",
        "as above",
        ("moe_parallel_config",),
    ),
    ReliedOn(
        f"{_MOE}.config.FusedMoEParallelConfig",
        "its sizes select the kernels; without EPLB, vLLM does not exchange activation scales",
        attributes=("dp_size", "enable_eplb", "ep_size", "use_ep"),
    ),
    ReliedOn(
        f"{_MOE}.modular_kernel.FusedMoEExperts",
        "whether tokens are quantized before dispatch, which must match on all ranks",
        attributes=("expects_unquantized_inputs", "quant_config"),
    ),
    ReliedOn(
        f"{_MOE}.config.FusedMoEQuantConfig",
        "the quantization scheme of dispatched tokens",
        attributes=(
            *("a1_gscale", "a1_scale", "block_shape", "mx_alignment", "per_act_token_quant", "quant_dtype"),
            *("use_fp8_w8a8", "weight_quant_dtype"),
        ),
    ),
    ReliedOn("vllm.utils.deep_gemm.is_deep_gemm_e8m0_used", "indicates whether their scales are powers of two", ()),
    ReliedOn(
        f"{_MOE}.fused_moe_method_base.FusedMoEMethodBase",
        "whether dispatch and combine include the weights' padding",
        attributes=("has_unpadded_output", "is_monolithic", "skip_forward_padding"),
    ),
    ReliedOn(
        f"{_MOE}.oracle.nvfp4.prepare_nvfp4_moe_layer_for_marlin",
        "wrapped: it shares one scale among a rank's experts, and we need one per expert",
        ("layer", "w13", "w13_scale", "w13_scale_2", "w2", "w2_scale", "w2_scale_2", "is_act_and_mul"),
    ),
    ReliedOn(
        "vllm.model_executor.layers.quantization.fp8.make_fp8_moe_quant_config",
        "wrapped: activations get per-token scales instead of one per rank",
        (
            "fp8_backend",
            "w1_scale",
            "w2_scale",
            "a1_scale",
            "a2_scale",
            "w1_bias",
            "w2_bias",
            "block_shape",
            "per_act_token_quant",
            "per_out_ch_quant",
            "swiglu_limit",
            "gemm1_alpha",
            "gemm1_beta",
            "layer",
        ),
    ),
    ReliedOn(
        "vllm.model_executor.models.gpt_oss.GptOssModel._try_load_streamed_expert",
        "models that have it load experts one by one",
        ("cls", "name", "loaded_weight", "params_dict", "loaded_params"),
    ),
)
