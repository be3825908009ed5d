"""What a model or an option within a flag leads to, where the table of flags cannot see it.

Setups on GPUs in which the loss of one rank may end or hold up others. They serve well until then, so the start
says it.

Kernels of experts that exchange tokens between ranks by themselves, through memory that all of them share.

No rank could leave such an exchange after a loss. The daemon lets vLLM choose other kernels, and exchanges tokens
between them. Neither does it take kernels that need such an exchange before them.
"""

from __future__ import annotations

import os
from argparse import Namespace
from collections.abc import Mapping
from pathlib import Path
from typing import Final

import structlog
from vllm.config import CompilationConfig, EngramConfig, EPLBConfig, ModelConfig, VllmConfig
from vllm.config.kernel import MEGA_MOE_BACKENDS
from vllm.platforms import current_platform

from elastic_daemon import patches
from elastic_daemon.errors import ConfigError

log = structlog.get_logger(__name__)

FUSED_ALL2ALL_BACKENDS: Final = MEGA_MOE_BACKENDS | {"aiter_mega_moe"}
AUTO_BACKEND: Final = "auto"
FUSED_ALL2ALL_REASON: Final = "these kernels exchange tokens by themselves, and could not leave that after a loss"
BATCHED_TRITON_BACKEND, TRITON_BACKEND = "batched_triton", "triton"
BATCHED_BACKEND_REASON: Final = (
    "these kernels take tokens in a batch for each expert, and the daemon does not exchange them so"
)


def replace_unsupported_moe_backends(args: Namespace) -> None:
    """Before vLLM makes its configuration."""
    args.moe_backend = _supported_moe_backend("--moe-backend", args.moe_backend)
    args.kernel_config.moe_backend = _supported_moe_backend(
        "--kernel-config moe_backend", args.kernel_config.moe_backend
    )
    if getattr(args.kernel_config, "monokernel", False):  # since vLLM 0.35
        args.kernel_config.monokernel = False
        log.warning("flag_replaced", flag="--kernel-config monokernel", instead=False, reason=FUSED_ALL2ALL_REASON)
    if isinstance(drafting := args.speculative_config, dict) and drafting.get("moe_backend"):
        flag = "--speculative-config moe_backend"
        args.speculative_config = drafting | {"moe_backend": _supported_moe_backend(flag, drafting["moe_backend"])}


def _supported_moe_backend(flag: str, backend: str) -> str:
    if backend == BATCHED_TRITON_BACKEND:
        log.warning("flag_replaced", flag=f"{flag} {backend}", instead=TRITON_BACKEND, reason=BATCHED_BACKEND_REASON)
        return TRITON_BACKEND
    if backend not in FUSED_ALL2ALL_BACKENDS:
        return backend
    log.warning("flag_replaced", flag=f"{flag} {backend}", instead=AUTO_BACKEND, reason=FUSED_ALL2ALL_REASON)
    return AUTO_BACKEND


MPS_PIPE_DIR_ENV: Final = "CUDA_MPS_PIPE_DIRECTORY"
DEFAULT_MPS_PIPE_DIR: Final = "/tmp/nvidia-mps"

COMPRESSED_ATTENTION_KEYS: Final = ("compress_ratios", "compress_rates")
"""What checkpoints call it, and what transformers makes of that."""
NO_FLASHMLA_CAPABILITY: Final = 120
"""The family of GPUs on which vLLM takes FlashInfer for compressed attention by itself."""

FENCE_BLOCKING_ENV_VARS: Final = {
    "CUDA_LAUNCH_BLOCKING": "a rank waits for a lost peer within NCCL, whose communicator is then aborted under it",
    "CUDA_DEVICE_MAX_CONNECTIONS": "streams share a queue, so a fence may wait some ms for each collective of a graph",
}
"""What these do if they are 1. Neither is forced: one is for debugging, and kernels may rely on the other's order."""


def warn_about_fault_isolation(config: VllmConfig, ranks_per_gpu: int) -> None:
    """Of ranks that may have peers."""
    for name, effect in FENCE_BLOCKING_ENV_VARS.items():
        if os.environ.get(name) == "1":
            log.warning("recovery_may_hang", reason=f"with {name}=1 {effect}", hint=f"unset {name}")
    if ranks_per_gpu > 1 and (control := _find_mps_socket(os.environ)):
        log.warning(
            "survivors_may_end",
            reason=f"MPS listens at {control}, and ranks that share a GPU by it die together",
            hint="before a drill, end it with `echo quit | nvidia-cuda-mps-control` and start the daemon again",
        )
    if any(getattr(config.model_config.hf_text_config, option, None) for option in COMPRESSED_ATTENTION_KEYS):
        _warn_about_compressed_attention(getattr(config.attention_config.backend, "name", ""))


def _find_mps_socket(environment: Mapping[str, str]) -> Path | None:
    """CUDA goes through MPS whenever it finds this socket, also if nobody has asked for that."""
    control = Path(environment.get(MPS_PIPE_DIR_ENV) or DEFAULT_MPS_PIPE_DIR, "control")
    return control if os.path.exists(control) else None


def _warn_about_compressed_attention(backend: str) -> None:
    """As DeepSeek-V4 has it. The best of scores that are NaN are no places in the cache, and the code for FlashInfer
    looks them up all the same (issue 49896 of vLLM). For another name than these two vLLM takes its default."""
    by_default = current_platform.is_device_capability_family(NO_FLASHMLA_CAPABILITY)
    if backend.startswith("FLASHINFER_MLA_SPARSE_DSV4") or by_default:
        log.warning(
            "survivors_may_end",
            reason="with FlashInfer's attention for this model, a prompt in a step that is cut may cause an illegal "
            "memory access",
            hint="these GPUs have no other: drill with long prompts" if by_default else "leave out --attention-backend",
        )


STATEFUL_LAYER_TYPES = frozenset({"conv", "hybrid", "hybrid_sliding", "linear_attention", "mamba"})
"""What transformers calls layers that remember more of a sequence than keys and values."""

CUSTOM_TRANSFER_REASON = "experts move in a way that survives the loss of a peer"
IGNORED_EPLB_OPTIONS = {
    "policy": "the daemon's own policy keeps copies of experts for a loss",
    "communicator": CUSTOM_TRANSFER_REASON,
    "enable_migration_batching": CUSTOM_TRANSFER_REASON,
}
"""Options of `--eplb-config`, and why they change nothing."""

DISABLE_FP8_QUANT_OP = "-quant_fp8"
BLACKWELL_CAPABILITY = 100
"""The compute capability from which DeepGEMM packs scales into their exponents, and traps on one that is no number."""


def check_supported_features(config: VllmConfig, *, single_process: bool) -> None:
    """Of vLLM's configuration, before the daemon puts its parts in. `alone`: one process, which never gets a peer.

    Raises ConfigError for what would be wrong, at once or after a loss.
    """
    if (scheduler := config.scheduler_config.scheduler_cls) is not None:
        raise ConfigError(
            f"{config.model_config.model} needs a scheduler of its own ({str(scheduler).rpartition('.')[2]}), and the "
            "daemon's can only take back steps of models that write from left to right"
        )
    _reject_stateful_transformers_backend(config.model_config)
    if config.aux_output_config.enabled:
        raise ConfigError("--aux-output-config is not supported: the record of a void step cannot be taken back yet")
    if config.attention_config.hisparse_config is not None:
        raise ConfigError(
            "--attention-config hisparse_config is not supported: what a step that is cut has written to host memory "
            "would stay there"
        )
    if single_process:
        return
    offload = config.offload_config
    if offload.offload_backend != "uva" and offload.prefetch.offload_group_size:
        raise ConfigError(
            "--offload-group-size is not supported with experts that move: each step would fetch from host memory "
            "those that a slot had at the start; see `elastic-daemon plan` for what fits the GPUs"
        )
    for option in ("embedding_across_dp", "peer_group_size"):
        if getattr(config.engram_config, option, None):
            raise ConfigError(
                f"--engram-config {option} is not supported: a lost rank would take its part of the table along; "
                "leave it out, and each rank has all of it"
            )


def check_eplb_config(eplb_config: EPLBConfig, *, single_process: bool) -> None:
    """Before vLLM makes its configuration. It has some of these options only since 0.36. Raises ConfigError."""
    for option, reason in IGNORED_EPLB_OPTIONS.items():
        if getattr(eplb_config, option, None) not in (None, False, "default"):
            log.warning("flag_without_effect", flag=f"--eplb-config {option}", reason=reason)
    if getattr(eplb_config, "draft_num_redundant_experts", None) is not None:
        eplb_config.draft_num_redundant_experts = None  # vLLM would refuse it: it is not told yet that experts move
        log.warning(
            "flag_without_effect",
            flag="--eplb-config draft_num_redundant_experts",
            reason="a model that drafts has as many expert slots as the one that serves",
        )
    if getattr(eplb_config, "initial_placement", None) is not None:
        raise ConfigError(
            "--eplb-config initial_placement is not supported: the daemon places experts so that a loss leaves all of "
            "them; leave it out"
        )
    if not single_process and not getattr(eplb_config, "rebalance", True):
        raise ConfigError(
            "--eplb-config rebalance false is not supported: vLLM would have no way to move experts after a loss; with "
            "a very large step_interval they move for nothing else"
        )


def check_engram_config(engram: EngramConfig | None) -> None:
    """Before vLLM makes its configuration, where it would miss the ranks that the daemon has. Raises ConfigError."""
    if engram is not None and engram.dp_shared_memory:
        raise ConfigError(
            "--engram-config dp_shared_memory is not supported: vLLM shares the table among the ranks of a start, and "
            "none that joins later could have it; leave it out, and each rank has its own"
        )


def force_fp8_quant_kernel(compilation: CompilationConfig) -> None:
    """Before vLLM makes its configuration, of ranks that may have peers. Left to itself it takes its kernel for FP8 in
    blocks, which passes over NaN. The code in its place makes scales of NaN from the rubbish of a void step."""
    if DISABLE_FP8_QUANT_OP in compilation.custom_ops and current_platform.has_device_capability(BLACKWELL_CAPABILITY):
        compilation.custom_ops = [op for op in compilation.custom_ops if op != DISABLE_FP8_QUANT_OP]
        log.warning(
            "flag_replaced",
            flag=f"--compilation-config custom_ops {DISABLE_FP8_QUANT_OP}",
            instead="auto",
            reason="on these GPUs a step that is cut could else end the ranks that are left, in DeepGEMM",
        )


def keep_hybrid_kv_cache_for_conv(config: VllmConfig) -> None:
    """Some keep their last inputs in the KV cache, as a short sliding window. By that window the scheduler knows that a
    hit on them has to wait until they are written, and this flag would make full attention of it."""
    scheduler = config.scheduler_config
    convolves = getattr(config.model_config.hf_text_config, "sconv_kernel_size", None)
    has_early_hits = config.cache_config.enable_prefix_caching and patches.is_needed("scheduler.unwritten_blocks")
    if convolves and has_early_hits and scheduler.disable_hybrid_kv_cache_manager:
        scheduler.disable_hybrid_kv_cache_manager = False
        log.warning(
            "flag_replaced",
            flag="--disable-hybrid-kv-cache-manager",
            instead="--no-disable-hybrid-kv-cache-manager",
            reason="requests that begin alike in one step could else read inputs of convolutions that are not written",
        )


def _reject_stateful_transformers_backend(model: ModelConfig) -> None:
    """vLLM gives the code of transformers all tokens of a step as one sequence, and parts them in attention alone.

    A convolution then reads the end of another client's prompt, and has forgotten its own by the next step.
    """
    kinds = STATEFUL_LAYER_TYPES.intersection(getattr(model.hf_text_config, "layer_types", None) or ())
    if kinds and model.using_transformers_backend():
        raise ConfigError(
            f"{model.model} would run by the code of transformers, where its layers with a state ({min(kinds)}) mix "
            "the requests of a step: take a vLLM that has code of its own for it, without --model-impl transformers"
        )
