"""Configure `VLLM_BATCH_INVARIANT=1`, so that a token's result depends on neither the batch nor the group."""

import structlog
from vllm import envs
from vllm.config import VllmConfig
from vllm.v1.attention.backends.registry import AttentionBackendEnum

from elastic_daemon.errors import ConfigError
from elastic_daemon.vllm_compat import amx
from elastic_daemon.vllm_compat.config.feature_overrides import disable_default

log = structlog.get_logger(__name__)

BATCH_INVARIANT_ENV = "VLLM_BATCH_INVARIANT"
INVARIANT_HEAD_SIZE = 128
DETERMINISTIC_INDUCTOR_CONFIG = {"deterministic": True, "benchmark_combo_kernel": False}
"""Otherwise each rank's compiler decides by timing which norms to fuse, which changes the order of summation."""


def configure_batch_invariance(config: VllmConfig, device: str) -> None:
    """Select invariant kernels. On CPU, raise ConfigError if there are none; GPU ranks check their kernels later."""
    if not envs.VLLM_BATCH_INVARIANT:
        return
    if device == "cpu":
        _check_cpu_kernels(config)
        return
    mm_config = config.model_config.multimodal_config
    if mm_config is not None and mm_config.mm_encoder_attn_dtype and not mm_config.mm_encoder_fp8_scale_path:
        reason = "each rank derives its encoder's FP8 scales from earlier images; set --mm-encoder-fp8-scale-path"
        log.warning("tokens_may_differ", reason=reason)
    _select_attention_backend(config)
    config.compilation_config.inductor_compile_config.update(DETERMINISTIC_INDUCTOR_CONFIG)
    reason = f"each rank would select kernels by timing, which breaks {BATCH_INVARIANT_ENV}"
    disable_default(config.kernel_config, "enable_flashinfer_autotune", reason)


def flash_attention_variance_cause(head_size: int, window: int | None, cache_dtype: str) -> str:
    """Return the feature that makes FlashAttention 3 tile prefill and decode differently, or "" if there is none.

    This matters because a replay prefills tokens that were first decoded. Tiles depend on the longest query of the step
    (vLLM issues 51902 and 54035), and with a sliding window they start at the window of their first query.
    """
    causes = {
        "a sliding window": bool(window),
        "an FP8 KV cache": cache_dtype.startswith("fp8"),
        f"head size {head_size}": head_size != INVARIANT_HEAD_SIZE,
    }
    return next((cause for cause, present in causes.items() if present), "")


def _select_attention_backend(config: VllmConfig) -> None:
    """Prefer Triton attention, whose tiles are fixed. Ranks log a warning if a layer still uses FlashAttention."""
    model, attention = config.model_config, config.attention_config
    if model.use_mla or attention.backend is not None:
        return
    cache = config.cache_config.cache_dtype
    if cause := flash_attention_variance_cause(model.get_head_size(), model.get_sliding_window(), cache):
        attention.backend = AttentionBackendEnum.TRITON_ATTN
        log.info(
            "flag_replaced",
            flag="--attention-backend auto",
            instead=attention.backend.name,
            reason=f"with {cause}, FlashAttention may round differently in prefill and decode",
        )


def _check_cpu_kernels(config: VllmConfig) -> None:
    if config.model_config.is_hybrid or config.lora_config is not None:
        feature = "recurrent layers" if config.model_config.is_hybrid else "LoRA adapters"
        raise ConfigError(
            f"{BATCH_INVARIANT_ENV}=1: the CPU kernels for {feature} are not known to be batch-invariant; unset it, "
            "and use --dtype float32 to make changed tokens rare"
        )
    if amx.uses_amx_mla(config):
        raise ConfigError(
            f"{BATCH_INVARIANT_ENV}=1: MLA with AMX is not known to be batch-invariant; add {amx.CPU_MLA_FLAG}"
        )
