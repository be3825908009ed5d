"""What can be served by ranks of several processes."""

from __future__ import annotations

from argparse import Namespace

import structlog
from vllm.config import ModelConfig, PassConfig, VllmConfig

from elastic_daemon import patches
from elastic_daemon.errors import ConfigError
from elastic_daemon.vllm_compat.by_version import VLLM
from elastic_daemon.vllm_compat.config.speculative import disable_async_scheduling
from elastic_daemon.vllm_compat.versions import V0_35

log = structlog.get_logger(__name__)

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
"""Architectures that say the same with several processes a rank as with one:
`tests/contract/rank/tensor_parallel/test_tp_ranks.py` compares them."""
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
"""Those that read pictures: `tests/chaos/features/test_multimodal.py` compares them."""
ARCH_ALIASES = {"Qwen3OmniMoeThinkerForConditionalGeneration": "Qwen3OmniMoeForConditionalGeneration"}
"""What vLLM calls some of them since 0.35."""
TESTED_TRANSFORMERS_ARCHS = frozenset(
    {"Dots1ForCausalLM", "OlmoeForCausalLM", "Qwen2MoeForCausalLM", "SolarOpenForCausalLM"}
)
"""Those that a version of vLLM has no code for, and runs by that of transformers."""
TESTED_GPU_ARCHS = frozenset({"MiniMaxM2ForCausalLM"})
"""Those that no CPU serves: `tests/gpu/test_sharded_families.py` compares them."""
TESTED_SINGLE_RANK_GPU_ARCHS = frozenset({"DeepseekV4ForCausalLM", "GlmMoeDsaForCausalLM"})
"""As a rank without peers, by `tests/gpu/test_twins.py`. With peers vLLM splits their tokens in another way."""


def adjust_tp_args(args: Namespace, device: str) -> None:
    """Before vLLM makes its configuration: what the processes of a rank can do together."""
    if args.tensor_parallel_size == 1:
        return
    disable_async_scheduling(args, "processes of a rank compare their tokens after each step")
    if device != "cpu":  # or vLLM would count GPUs, which ranks may share; ours takes the place of this one
        args.distributed_executor_backend = "mp"
        _disable_fused_collectives(args)


def _disable_fused_collectives(args: Namespace) -> None:
    """Kernels of some models read the memory of the other processes, and wait for them there. No abort ends these, and
    a process is alone while its model is built. vLLM has plain collectives for where it cannot use them."""
    no_sizes: object = staticmethod(dict)  # FlashInfer's, for no size of a group
    patches.apply("tensor_parallel.no_fused_allreduce", PassConfig, default_fi_allreduce_fusion_max_size_mb=no_sizes)
    VLLM.shard_attention_by_heads(args)
    if args.enable_batch_sharded_sampling:
        args.enable_batch_sharded_sampling = False
        log.warning(
            "flag_replaced",
            flag="--enable-batch-sharded-sampling",
            instead="--no-enable-batch-sharded-sampling",
            reason="each process of a rank samples all tokens, and they compare them",
        )


def check_tp_config(config: VllmConfig, max_ranks: int, *, experimental: bool) -> None:
    """Raises ConfigError for what is not proven to give the right tokens. `ranks`: that may come to serve.
    `experimental`: on a GPU take all that vLLM can split."""
    size, on_gpus = config.parallel_config.tensor_parallel_size, config.device_config.device_type != "cpu"
    if size == 1:
        return
    what = (on_gpus and _untested_gpu_feature(config, max_ranks)) or _untested_model(
        config.model_config, max_ranks, on_gpus=on_gpus
    )
    if not what:
        return
    if not (on_gpus and experimental):
        hint = ": --experimental takes it as it is" if on_gpus else ""
        raise ConfigError(
            f"--tensor-parallel-size {size}: {what} is not proven to give the same tokens as with 1{hint}"
        )
    log.warning("experimental", feature=f"tensor parallelism of {what}")


def _untested_gpu_feature(config: VllmConfig, ranks: int) -> str:
    pieces = config.compilation_config.cudagraph_mode.has_piecewise_cudagraphs()
    unproven = {
        f"another vLLM than {V0_35}": not VLLM.scaled_down_models_tested,
        "--enable-lora": config.lora_config is not None,
        "a KV cache in host memory": config.kv_transfer_config is not None,
        "several ranks and --speculative-config": ranks > 1 and config.speculative_config is not None,
        "several ranks and piecewise CUDA graphs": ranks > 1 and pieces,
    }
    return next((f"a model on GPUs with {what}" for what, given in unproven.items() if given), "")


def _untested_model(model: ModelConfig, ranks: int, *, on_gpus: bool) -> str:
    if model.using_transformers_backend():
        name: str = model.architectures[0]
        return "" if name in TESTED_TRANSFORMERS_ARCHS else f"{name} by the code of transformers"
    name = ARCH_ALIASES.get(model.architecture, model.architecture)
    if on_gpus and name in TESTED_SINGLE_RANK_GPU_ARCHS:
        return "" if ranks == 1 else f"{name} on several ranks"
    return "" if name in TESTED_ARCHS | TESTED_MULTIMODAL_ARCHS or (on_gpus and name in TESTED_GPU_ARCHS) else name
