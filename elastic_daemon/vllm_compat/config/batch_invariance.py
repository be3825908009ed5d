"""What `VLLM_BATCH_INVARIANT=1` asks of a configuration: a token is computed alike in every step and in every group."""

from __future__ import annotations

import structlog
from vllm import envs
from vllm.config import VllmConfig
from vllm.v1.attention.backends.registry import AttentionBackendEnum

from elastic_daemon.errors import ConfigError
from elastic_daemon.settings.resolve import to_flag
from elastic_daemon.vllm_compat import amx
from elastic_daemon.vllm_compat.by_version import VLLM

log = structlog.get_logger(__name__)

BATCH_INVARIANT_ENV = "VLLM_BATCH_INVARIANT"
INVARIANT_HEAD_SIZE = 128
DETERMINISTIC_INDUCTOR_CONFIG = {"deterministic": True, "benchmark_combo_kernel": False}
"""For torch's compiler. Else each rank finds by its own timing which norms share a kernel, and how that adds."""


def configure_batch_invariance(config: VllmConfig, device: str) -> None:
    """Raises ConfigError for what might give other tokens all the same. On GPUs ranks ask vLLM's kernels."""
    if not envs.VLLM_BATCH_INVARIANT:
        return
    if device == "cpu":
        _check_cpu_kernels(config)
        return
    if VLLM.batch_variant_layers:
        reason = (
            f"this vLLM chooses the kernels of some {VLLM.batch_variant_layers} by the size of a step; 0.35 does not"
        )
        log.warning("tokens_may_differ", reason=reason)
    pictures = config.model_config.multimodal_config
    if pictures is not None and pictures.mm_encoder_attn_dtype and not pictures.mm_encoder_fp8_scale_path:
        reason = "each rank scales its encoder's attention by the pictures before; give --mm-encoder-fp8-scale-path"
        log.warning("tokens_may_differ", reason=reason)
    if getattr(config.model_config.hf_text_config, "kv_source_layer_ids", ()):
        reason = (
            f"some layers would see only the end of an answer that moves, and {BATCH_INVARIANT_ENV} asks "
            "for equal tokens"
        )
        _disable_option(config.cache_config, "swa_bounded_replay", reason)
    _select_attention_backend(config)
    config.compilation_config.inductor_compile_config.update(DETERMINISTIC_INDUCTOR_CONFIG)
    reason = f"each rank would choose kernels by its own timing, and {BATCH_INVARIANT_ENV} asks for equal sums"
    _disable_option(config.kernel_config, "enable_flashinfer_autotune", reason)


def _disable_option(section: object, option: str, reason: str) -> None:
    if getattr(section, option):
        setattr(section, option, False)
        log.info("flag_replaced", flag=to_flag(option), instead=to_flag(f"no_{option}"), reason=reason)


def flash_attention_variance_cause(head_size: int, window: int | None, cache_dtype: str) -> str:
    """With what FlashAttention 3 may add a token's keys in other tiles in a prompt than in decoding. Empty: nothing.

    The output of a request that moves is a prompt. Tiles go by the longest query of a step (issues 51902 and 54035 of
    vLLM), and in a window they begin with that of their first query.
    """
    varying = {
        "a sliding window": bool(window),
        "a KV cache in FP8": cache_dtype.startswith("fp8"),
        f"heads of {head_size}": head_size != INVARIANT_HEAD_SIZE,
    }
    return next((what for what, given in varying.items() if given), "")


def _select_attention_backend(config: VllmConfig) -> None:
    """Triton's tiles lie in the same places in all steps. Ranks say it if a layer has FlashAttention all the same."""
    model, attention = config.model_config, config.attention_config
    if model.use_mla or attention.backend is not None:
        return
    cache = config.cache_config.cache_dtype
    if what := flash_attention_variance_cause(model.get_head_size(), model.get_sliding_window(), cache):
        attention.backend = AttentionBackendEnum.TRITON_ATTN
        log.info(
            "flag_replaced",
            flag="--attention-backend auto",
            instead=attention.backend.name,
            reason=f"with {what}, FlashAttention may round prompts in another way than output",
        )


def _check_cpu_kernels(config: VllmConfig) -> None:
    varying = {
        "recurrent layers": config.model_config.is_hybrid,
        "LoRA adapters": config.lora_config is not None,
    }
    if what := next((what for what, given in varying.items() if given), ""):
        raise ConfigError(
            f"{BATCH_INVARIANT_ENV}=1: on CPU the kernels for {what} are not proven to round alike in all "
            "steps; unset it, and "
            "take --dtype float32 to make changed tokens rare"
        )
    if amx.uses_amx_mla(config):
        raise ConfigError(
            f"{BATCH_INVARIANT_ENV}=1: latent attention with AMX is not proven to round alike in all steps; add "
            f"{amx.CPU_MLA_FLAG}"
        )
