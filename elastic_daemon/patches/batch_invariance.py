"""Completes `VLLM_BATCH_INVARIANT=1`, so that a replayed request produces the same tokens.

A replayed request shares its batch with other requests, and its earlier output is recomputed as a prefill. Several
kernels round differently in those cases. vLLM has no batch-invariant mode on CPU, and leaves gaps on GPUs.

The zygote imports this module, so vLLM modules that only workers need are imported inside the functions.
"""

import functools
import os
import warnings
from collections.abc import Callable
from contextlib import AbstractContextManager
from typing import Any

import torch
from vllm.config import VllmConfig
from vllm.model_executor.determinism import batch_invariant
from vllm.model_executor.layers import utils
from vllm.model_executor.layers.attention.mla_attention import MLACommonMetadataBuilder
from vllm.multimodal import utils as multimodal_utils
from vllm.v1.attention.backend import CommonAttentionMetadata

from elastic_daemon import patches
from elastic_daemon.patches.exact_sums import partial_sums

BLOCK_ROWS = 16
"""Rows per CPU matrix product. Fewer would read the weights more often in a prefill; more would slow small batches."""

_libraries: list[torch.library.Library] = []
"""Keeps the operator overrides alive: torch removes them when their library is collected."""


def install_on_cpu(config: VllmConfig) -> None:
    """Call it after `cpu.install` and before the model is built."""
    from vllm.v1.attention.backends.cpu_attn import CPUAttentionMetadataBuilder

    os.environ["VLLM_BATCH_INVARIANT"] = "0"  # otherwise vLLM rejects its CPU kernels and selects some GPU ones
    # The split of work among threads and the code that torch compiles also depend on the batch size.
    os.environ["VLLM_CPU_ATTN_SPLIT_KV"] = "0"
    torch.set_num_threads(1)
    torch.compiler.set_stance("force_eager")
    patches.wrap("invariance.cpu_gemm", utils, cpu_unquantized_gemm=blocked_gemm)
    patches.wrap("invariance.cpu_attention", CPUAttentionMetadataBuilder, build=_token_by_token)
    patches.wrap("invariance.cpu_attention", MLACommonMetadataBuilder, build=_token_by_token)
    if patches.claim("invariance.cpu_operators"):
        _libraries.append(aten := torch.library.Library("aten", "IMPL"))
        with warnings.catch_warnings(action="ignore"):  # torch warns that a kernel is overridden
            aten.impl("sigmoid", sigmoid, "CPU")
            aten.impl("bmm.out", blocked_bmm, "CPU")
    partial_sums.exact = config.parallel_config.enable_eplb  # without EPLB, experts never move
    encode_items_separately()


def blocked_gemm(original: Callable[..., torch.Tensor]) -> Callable[..., torch.Tensor]:
    def gemm(
        layer: torch.nn.Module, x: torch.Tensor, weight: torch.Tensor, bias: torch.Tensor | None = None
    ) -> torch.Tensor:
        rows = x.reshape(-1, x.shape[-1])
        padded = torch.nn.functional.pad(rows, (0, 0, 0, -len(rows) % BLOCK_ROWS))
        products = torch.cat([original(layer, block, weight, bias) for block in padded.split(BLOCK_ROWS)])
        return products[: len(rows)].view(*x.shape[:-1], products.shape[1])

    return gemm


def blocked_bmm(x: torch.Tensor, weights: torch.Tensor, *, out: torch.Tensor) -> torch.Tensor:
    """Multiply `x` [heads, tokens, width] in blocks of `BLOCK_ROWS` tokens."""
    tokens = x.shape[1]
    blocks = torch.nn.functional.pad(x, (0, 0, 0, -tokens % BLOCK_ROWS)).split(BLOCK_ROWS, dim=1)
    products = torch.cat([torch.bmm(block.contiguous(), weights) for block in blocks], dim=1)[:, :tokens]
    return (out if out.shape == products.shape else out.resize_as_(products)).copy_(products)


def sigmoid(x: torch.Tensor) -> torch.Tensor:
    wide = x.to(torch.promote_types(x.dtype, torch.float32))
    return wide.neg().exp().add(1).reciprocal().to(torch.result_type(x, 1.0))


def _token_by_token(original: Callable[..., Any]) -> Callable[..., Any]:
    def build(
        self: Any, common_prefix_len: int, common_attn_metadata: CommonAttentionMetadata, fast_build: bool = False
    ) -> Any:
        return original(self, common_prefix_len, _as_decodes(common_attn_metadata), fast_build)

    return build


def _as_decodes(batch: CommonAttentionMetadata) -> CommonAttentionMetadata:
    """Describe each token of the batch as a decode request of its own."""
    if batch.causal is not True or batch.max_query_len == 1:
        return batch
    starts = batch.query_start_loc
    request = torch.repeat_interleave(starts.diff())
    tokens = torch.arange(len(request) + 1, dtype=starts.dtype)
    later = starts[request + 1] - tokens[1:]  # later tokens of the same request, which a token must not attend to
    return batch.replace(
        num_reqs=len(request),
        max_query_len=1,
        query_start_loc=tokens,
        query_start_loc_cpu=tokens,
        seq_lens=batch.seq_lens[request] - later,
        block_table_tensor=batch.block_table_tensor[request],
    )


def encode_items_separately() -> None:
    """Run the multimodal encoder once per image or audio clip."""
    from vllm.v1.worker.gpu.mm.encoder_runner import EncoderRunner

    patches.wrap("invariance.encoder", EncoderRunner, execute_mm_encoder=_unbatched)
    if patches.is_needed("invariance.encoder_v1"):
        from vllm.v1.worker.gpu_model_runner import GPUModelRunner

        patches.wrap("invariance.encoder_v1", GPUModelRunner, _execute_mm_encoder=_unbatched)


def _unbatched(original: Callable[..., Any]) -> Callable[..., Any]:
    @functools.wraps(original)
    def encode(*args: Any, **kwargs: Any) -> Any:
        # Only during this call: memory profiling in model runner V1 requires a single batch.
        with patches.applied("invariance.encoder", multimodal_utils, _can_batch_mm_items=lambda *_: False):
            return original(*args, **kwargs)

    return encode


def nccl_channels_unpinned() -> AbstractContextManager[None]:
    """Keep NCCL's default channels while vLLM enters batch-invariant mode."""
    return patches.applied("invariance.nccl_channels", batch_invariant, pin_nccl_env=lambda _: None)
