"""Adjust the flags for tensor parallelism, and refuse models and features that are untested with it."""

from argparse import Namespace

from vllm.config import ModelConfig, PassConfig, VllmConfig

from elastic_daemon import patches
from elastic_daemon.settings.tested_models import (
    TESTED_ARCHS,
    TESTED_GPU_ARCHS,
    TESTED_MULTIMODAL_ARCHS,
    TESTED_SINGLE_RANK_GPU_ARCHS,
    TESTED_TRANSFORMERS_ARCHS,
)
from elastic_daemon.vllm_compat.config.flag_warnings import require_experimental, warn_replaced

ARCH_ALIASES = {"Qwen3OmniMoeThinkerForConditionalGeneration": "Qwen3OmniMoeForConditionalGeneration"}
"""The names in vLLM 0.36."""


def adjust_tp_args(args: Namespace) -> None:
    """Disable the vLLM features that a TP rank cannot use, before vLLM builds its config."""
    if args.tensor_parallel_size == 1:
        return
    if args.async_scheduling:
        reason = "the TP workers of a rank compare their tokens after each step"
        warn_replaced("--async-scheduling", "--no-async-scheduling", reason)
    args.async_scheduling = False
    # Otherwise vLLM counts GPUs, which ranks may share. LocalExecutor replaces this later.
    args.distributed_executor_backend = "mp"
    _disable_fused_collectives(args)


def _disable_fused_collectives(args: Namespace) -> None:
    """Use plain collectives. Fused kernels spin on their peers' memory and cannot be aborted, and a TP worker has no
    peers while it builds its model."""
    no_sizes: object = staticmethod(dict)  # FlashInfer's fused all-reduce is then enabled for no group size.
    patches.apply("tensor_parallel.no_fused_allreduce", PassConfig, default_fi_allreduce_fusion_max_size_mb=no_sizes)
    args.attention_config.sparse_mla_shard_q = False  # shard by heads, even for long prompts
    if args.enable_batch_sharded_sampling:
        args.enable_batch_sharded_sampling = False
        reason = "every TP worker samples all tokens, so that they can be compared"
        warn_replaced("--enable-batch-sharded-sampling", "--no-enable-batch-sharded-sampling", reason)


def check_tp_config(config: VllmConfig, max_ranks: int, *, experimental: bool) -> None:
    """Raise ConfigError for what is untested with TP. `experimental` accepts everything that vLLM does."""
    size, on_gpus = config.parallel_config.tensor_parallel_size, config.device_config.device_type != "cpu"
    if size == 1:
        return
    untested = _untested_gpu_feature(config, max_ranks) if on_gpus else ""
    if untested := untested or _untested_model(config.model_config, max_ranks):
        problem = f"--tensor-parallel-size {size}: {untested} is not tested to give the same tokens as with TP 1"
        require_experimental(f"tensor parallelism of {untested}", problem, experimental=experimental)


def _untested_gpu_feature(config: VllmConfig, ranks: int) -> str:
    piecewise = config.compilation_config.cudagraph_mode.has_piecewise_cudagraphs()
    features = {
        "--enable-lora": config.lora_config is not None,
        "KV cache offloading": config.kv_transfer_config is not None,
        "several ranks and --speculative-config": ranks > 1 and config.speculative_config is not None,
        "several ranks and piecewise CUDA graphs": ranks > 1 and piecewise,
    }
    return next((f"a model on GPUs with {feature}" for feature, used in features.items() if used), "")


def _untested_model(model: ModelConfig, ranks: int) -> str:
    if model.using_transformers_backend():
        name: str = model.architectures[0]
        return "" if name in TESTED_TRANSFORMERS_ARCHS else f"{name} on the transformers backend"
    name = ARCH_ALIASES.get(model.architecture, model.architecture)
    if name in TESTED_SINGLE_RANK_GPU_ARCHS:
        return "" if ranks == 1 else f"{name} on several ranks"
    return "" if name in TESTED_ARCHS | TESTED_MULTIMODAL_ARCHS | TESTED_GPU_ARCHS else name
