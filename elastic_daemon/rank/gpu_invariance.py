"""`VLLM_BATCH_INVARIANT=1` on GPUs: what vLLM's kernels for it leave open.

They compute a token alike among any other requests. But a request that moves has its output computed as a prompt, and
latent attention has two formulas: it expands the keys for a prompt, and the query for tokens that it decodes. These
round differently. So prompts take the second one too, where its kernel can do that.
"""

from __future__ import annotations

from contextlib import AbstractContextManager

import structlog
import torch
from vllm import envs
from vllm.config import VllmConfig
from vllm.model_executor.determinism import batch_invariant
from vllm.model_executor.layers.attention.attention import Attention
from vllm.model_executor.layers.attention.mla_attention import MLAAttention, QueryLenSupport
from vllm.model_executor.layers.mamba.abstract import MambaBase

from elastic_daemon.errors import ConfigError
from elastic_daemon.vllm_compat.batch_invariance import VARIABLE, flash_attention_varies
from elastic_daemon.vllm_compat.changed import changed

log = structlog.get_logger(__name__)

FLASH_ATTENTION_OF_HOPPER = 3


def nccl_unpinned() -> AbstractContextManager[None]:
    """While vLLM enters this mode. It would hold NCCL to one channel, so that sums have a fixed order: all tokens and
    experts would then travel at a small part of their speed. Sums of ranks are exact here, in any order."""
    return changed(batch_invariant, pin_nccl_env=lambda _: None)


def settle(config: VllmConfig, model: torch.nn.Module) -> None:
    """Before the model gets its weights. Raises ConfigError for layers that vLLM has no such kernels for."""
    if not envs.VLLM_BATCH_INVARIANT:  # a rank on CPU has switched it off by now
        return
    layers = list(model.modules())
    for backend in {layer.mamba_type.get_class() for layer in layers if isinstance(layer, MambaBase)}:
        if not backend.supports_batch_invariance():
            raise ConfigError(
                f"{VARIABLE}=1: vLLM has no kernels for these recurrent layers ({backend.get_name()}) that round "
                "alike in all steps; unset it, and a fault may change tokens in close draws"
            )
    for backend in {layer.attn_backend for layer in layers if isinstance(layer, MLAAttention)}:
        builder = backend.get_builder_cls()
        if builder.query_len_support is QueryLenSupport.VARLEN:
            builder.reorder_batch_threshold = config.scheduler_config.max_num_batched_tokens
        else:
            log.warning("tokens_may_differ", reason=f"{backend.get_name()} rounds prompts in another way than output")
    for what in {_variation(layer) for layer in layers if isinstance(layer, Attention)} - {""}:
        reason = f"with {what}, FlashAttention may round prompts in another way than output; TRITON_ATTN does not"
        log.warning("tokens_may_differ", reason=reason)
    for layer in layers:
        if getattr(layer, "_use_min_latency_gemm", False):  # DeepSeek's kernel for steps of up to 16 tokens
            layer._use_min_latency_gemm = False


def _variation(layer: Attention) -> str:
    if getattr(layer.impl, "vllm_flash_attn_version", None) != FLASH_ATTENTION_OF_HOPPER:
        return ""
    return flash_attention_varies(layer.head_size, layer.sliding_window, layer.kv_cache_dtype)
