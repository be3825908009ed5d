"""Override, or warn about, the model features and nested options that would break a recovery."""

import os
from argparse import Namespace
from collections.abc import Mapping
from pathlib import Path
from typing import Final

import structlog
from vllm.config import CompilationConfig, VllmConfig
from vllm.config.kernel import MEGA_MOE_BACKENDS
from vllm.platforms import current_platform

from elastic_daemon import patches
from elastic_daemon.settings.resolve import to_flag
from elastic_daemon.vllm_compat.by_version import VLLM
from elastic_daemon.vllm_compat.config.flag_warnings import warn_replaced

log = structlog.get_logger(__name__)

FUSED_ALL2ALL_BACKENDS: Final = MEGA_MOE_BACKENDS | {"aiter_mega_moe"}
AUTO_BACKEND: Final = "auto"
FUSED_ALL2ALL_REASON: Final = "these kernels run their own all-to-all, which cannot be aborted after a rank is lost"

MPS_PIPE_DIR_ENV: Final = "CUDA_MPS_PIPE_DIRECTORY"
DEFAULT_MPS_PIPE_DIR: Final = "/tmp/nvidia-mps"

COMPRESSED_ATTENTION_KEYS: Final = ("compress_ratios", "compress_rates")
"""The key in checkpoints, and the one that transformers converts it to."""
NO_FLASHMLA_CAPABILITY: Final = 120
"""On this GPU family, vLLM defaults to FlashInfer for compressed attention."""

FENCE_BLOCKING_ENV_VARS: Final = {
    "CUDA_LAUNCH_BLOCKING": "a rank waits for a lost peer inside NCCL while its communicator is being aborted",
    "CUDA_DEVICE_MAX_CONNECTIONS": "streams share a queue, so a fence may wait milliseconds per collective in a graph",
}
"""The effect of setting each to 1. Neither is overridden: one is for debugging, and kernels may rely on the other."""

DISABLE_FP8_QUANT_OP = "-quant_fp8"
BLACKWELL_CAPABILITY = 100
"""From this compute capability on, DeepGEMM packs scales as exponents and traps on NaN."""


def replace_unsupported_moe_backends(args: Namespace) -> None:
    """Replace the MoE kernels that exchange tokens themselves, or that need an all-to-all the daemon lacks."""
    args.moe_backend = _supported_moe_backend("--moe-backend", args.moe_backend)
    kernels = args.kernel_config
    kernels.moe_backend = _supported_moe_backend("--kernel-config moe_backend", kernels.moe_backend)
    if VLLM.get_option(kernels, "monokernel"):
        kernels.monokernel = False
        warn_replaced("--kernel-config monokernel", False, FUSED_ALL2ALL_REASON)
    if isinstance(spec := args.speculative_config, dict) and spec.get("moe_backend"):
        backend = _supported_moe_backend("--speculative-config moe_backend", spec["moe_backend"])
        args.speculative_config = spec | {"moe_backend": backend}


def _supported_moe_backend(flag: str, backend: str) -> str:
    if backend == "batched_triton":
        reason = "these kernels need tokens batched per expert, which the daemon's dispatch does not produce"
        warn_replaced(f"{flag} {backend}", "triton", reason)
        return "triton"
    if backend not in FUSED_ALL2ALL_BACKENDS:
        return backend
    warn_replaced(f"{flag} {backend}", AUTO_BACKEND, FUSED_ALL2ALL_REASON)
    return AUTO_BACKEND


def warn_about_fault_isolation(config: VllmConfig, ranks_per_gpu: int) -> None:
    """Warn about GPU setups that serve normally until the loss of one rank hangs or crashes the others."""
    for name, effect in FENCE_BLOCKING_ENV_VARS.items():
        if os.environ.get(name) == "1":
            log.warning("recovery_may_hang", reason=f"with {name}=1 {effect}", hint=f"unset {name}")
    if ranks_per_gpu > 1 and (control := _find_mps_socket(os.environ)):
        log.warning(
            "survivors_may_end",
            reason=f"MPS is listening at {control}, and ranks that share a GPU through MPS crash together",
            hint="before a drill, stop it with `echo quit | nvidia-cuda-mps-control` and restart the daemon",
        )
    if any(getattr(config.model_config.hf_text_config, option, None) for option in COMPRESSED_ATTENTION_KEYS):
        _warn_about_compressed_attention(getattr(config.attention_config.backend, "name", ""))


def _find_mps_socket(environment: Mapping[str, str]) -> Path | None:
    """Return the MPS control socket. CUDA uses MPS whenever it exists, without being asked to."""
    control = Path(environment.get(MPS_PIPE_DIR_ENV) or DEFAULT_MPS_PIPE_DIR, "control")
    return control if os.path.exists(control) else None


def _warn_about_compressed_attention(backend: str) -> None:
    """Warn about DeepSeek-V4's attention on FlashInfer, where the top-k of NaN scores gives invalid cache indices that
    are then dereferenced (vLLM issue 49896)."""
    by_default = current_platform.is_device_capability_family(NO_FLASHMLA_CAPABILITY)
    if backend.startswith("FLASHINFER_MLA_SPARSE_DSV4") or by_default:
        log.warning(
            "survivors_may_end",
            reason="with FlashInfer attention for this model, a prefill in an aborted step may cause an illegal memory "
            "access",
            hint="these GPUs have no other backend: drill with long prompts"
            if by_default
            else "remove --attention-backend",
        )


def force_fp8_quant_kernel(compilation: CompilationConfig) -> None:
    """Keep vLLM's default block-FP8 quantization kernel, which skips NaN.

    Its fallback would compute NaN scales from the garbage activations of an aborted step.
    """
    if DISABLE_FP8_QUANT_OP in compilation.custom_ops and current_platform.has_device_capability(BLACKWELL_CAPABILITY):
        compilation.custom_ops = [op for op in compilation.custom_ops if op != DISABLE_FP8_QUANT_OP]
        reason = "on these GPUs an aborted step could otherwise crash the surviving ranks in DeepGEMM"
        warn_replaced(f"--compilation-config custom_ops {DISABLE_FP8_QUANT_OP}", "auto", reason)


def keep_hybrid_kv_cache_for_conv(config: VllmConfig) -> None:
    """Keep the hybrid KV cache manager for models that store convolution inputs as a short sliding window.

    The window tells the scheduler to delay a prefix hit until those inputs are written. Without the manager, it would
    look like full attention.
    """
    scheduler = config.scheduler_config
    has_conv = getattr(config.model_config.hf_text_config, "sconv_kernel_size", None)
    has_early_hits = config.cache_config.enable_prefix_caching and patches.is_needed("scheduler.unwritten_blocks")
    if has_conv and has_early_hits and scheduler.disable_hybrid_kv_cache_manager:
        scheduler.disable_hybrid_kv_cache_manager = False
        reason = "requests that share a prefix in one step could otherwise read unwritten convolution inputs"
        warn_replaced("--disable-hybrid-kv-cache-manager", "--no-disable-hybrid-kv-cache-manager", reason)


def replay_whole_context(config: VllmConfig) -> None:
    """Make a prefill compute what decoding did, in models whose last layers share the KV of earlier ones.

    Even a single rank resumes requests, after its restart.
    """
    if getattr(config.model_config.hf_text_config, "kv_source_layer_ids", ()):
        reason = "some layers would see only the end of a resumed request"
        disable_default(config.cache_config, "swa_bounded_replay", reason)


def disable_default(section: object, option: str, reason: str) -> None:
    """Turn off an option that vLLM turns on by itself, which therefore deserves no warning."""
    if getattr(section, option):
        setattr(section, option, False)
        log.info("flag_replaced", flag=to_flag(option), instead=to_flag(f"no_{option}"), reason=reason)
