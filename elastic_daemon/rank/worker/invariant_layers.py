"""Checks the layers of a GPU rank's model for `VLLM_BATCH_INVARIANT=1`, and selects their invariant code paths."""

import structlog
import torch
from vllm import envs
from vllm.config import VllmConfig
from vllm.model_executor.layers.attention.attention import Attention
from vllm.model_executor.layers.attention.mla_attention import MLAAttention, QueryLenSupport
from vllm.model_executor.layers.mamba.abstract import MambaBase

from elastic_daemon import patches
from elastic_daemon.errors import ConfigError
from elastic_daemon.vllm_compat.config.batch_invariance import BATCH_INVARIANT_ENV, flash_attention_variance_cause

log = structlog.get_logger(__name__)

HOPPER_FLASH_ATTENTION_VERSION = 3


def prepare_gpu_model(config: VllmConfig, model: torch.nn.Module) -> None:
    """Select invariant code paths before the weights are loaded. Raise ConfigError for layers that have none."""
    if not envs.VLLM_BATCH_INVARIANT:  # a CPU rank has turned it off by now
        return
    layers = list(model.modules())
    for backend in {layer.mamba_type.get_class() for layer in layers if isinstance(layer, MambaBase)}:
        if not backend.supports_batch_invariance():
            raise ConfigError(
                f"{BATCH_INVARIANT_ENV}=1: vLLM has no batch-invariant kernels for these recurrent layers "
                f"({backend.get_name()}). "
                "Unset the variable; a fault may then change tokens at near-ties."
            )
    for backend in {layer.attn_backend for layer in layers if isinstance(layer, MLAAttention)}:
        builder = backend.get_builder_cls()
        if builder.query_len_support is QueryLenSupport.VARLEN:
            max_tokens = config.scheduler_config.max_num_batched_tokens
            patches.apply("invariance.mla_prefill", builder, reorder_batch_threshold=max_tokens)
        else:
            log.warning("tokens_may_differ", reason=f"{backend.get_name()} rounds differently in prefill and decode")
    for cause in {_flash_attention_variance(layer) for layer in layers if isinstance(layer, Attention)} - {""}:
        reason = f"with {cause}, FlashAttention may round differently in prefill and decode; TRITON_ATTN does not"
        log.warning("tokens_may_differ", reason=reason)
    for layer in layers:
        if getattr(layer, "_use_min_latency_gemm", False):
            patches.apply("invariance.min_latency_gemm", layer, _use_min_latency_gemm=False)


def _flash_attention_variance(layer: Attention) -> str:
    """Name the trait that makes this layer's tiling depend on the batch, or return an empty string."""
    if getattr(layer.impl, "vllm_flash_attn_version", None) != HOPPER_FLASH_ATTENTION_VERSION:
        return ""
    return flash_attention_variance_cause(layer.head_size, layer.sliding_window, layer.kv_cache_dtype)
