"""`VLLM_BATCH_INVARIANT=1` on CPU, where vLLM has nothing for it: a token is computed alike in every step.

A request that moves to another rank is among other requests there, and what it has decoded is computed as a prompt.
Some kernels round by such things. These functions are replaced for that, and `tests/contract` fails when they change:

- `cpu_unquantized_gemm`: oneDNN chooses the order of its sums by the number of rows. It gets blocks of one size.
- `CPUAttentionMetadataBuilder.build`: attention takes keys in tiles, whose size depends on the number of queries. It
  gets each token as a request of its own that decodes.
- `MLACommonMetadataBuilder.build`: so does latent attention, which has another formula for prompts. The one for
  decoding multiplies with torch's `bmm`, which gets blocks too.
- torch's sigmoid has other code for the last numbers of a tensor, which in a router are those of the last tokens.
"""

from __future__ import annotations

import os
import warnings
from collections.abc import Callable
from typing import Any

import torch
from vllm.config import VllmConfig
from vllm.model_executor.layers import utils
from vllm.model_executor.layers.attention.mla_attention import MLACommonMetadataBuilder
from vllm.v1.attention.backend import CommonAttentionMetadata
from vllm.v1.attention.backends.cpu_attn import CPUAttentionMetadataBuilder

from elastic_daemon.rank.cpu_linear import multiply
from elastic_daemon.rank.groups.partial_sums import partial_sums
from elastic_daemon.vllm_compat.batch_invariance import VARIABLE

ROWS = 16
"""Of a block. Fewer would read the weights more often for a prompt, more would slow down a few streams."""

_OPERATORS = torch.library.Library("aten", "IMPL")


def install(config: VllmConfig) -> None:
    """Before the model is made."""
    os.environ[VARIABLE] = "0"  # or vLLM would refuse its kernels for CPUs, and take some for GPUs
    # How work is shared out among threads, and what torch compiles, depends on the size of a step too.
    os.environ["VLLM_CPU_ATTN_SPLIT_KV"] = "0"
    torch.set_num_threads(1)
    torch.compiler.set_stance("force_eager")
    utils.cpu_unquantized_gemm = multiply_in_blocks
    for builder in (CPUAttentionMetadataBuilder, MLACommonMetadataBuilder):
        builder.build = _token_by_token(builder.build)
    with warnings.catch_warnings(action="ignore"):  # that torch has them already
        _OPERATORS.impl("sigmoid", sigmoid, "CPU")
        _OPERATORS.impl("bmm.out", multiply_heads_in_blocks, "CPU")
    partial_sums.wanted = config.parallel_config.enable_eplb  # else all experts are here for good


def multiply_in_blocks(
    layer: torch.nn.Module, x: torch.Tensor, weight: torch.Tensor, bias: torch.Tensor | None = None
) -> torch.Tensor:
    rows = x.reshape(-1, x.shape[-1])
    padded = torch.nn.functional.pad(rows, (0, 0, 0, -len(rows) % ROWS))
    products = torch.cat([multiply(layer, block, weight, bias) for block in padded.split(ROWS)])
    return products[: len(rows)].view(*x.shape[:-1], products.shape[1])


def multiply_heads_in_blocks(x: torch.Tensor, weights: torch.Tensor, *, out: torch.Tensor) -> torch.Tensor:
    """`x`: [heads, tokens, width]."""
    tokens = x.shape[1]
    blocks = torch.nn.functional.pad(x, (0, 0, 0, -tokens % ROWS)).split(ROWS, dim=1)
    products = torch.cat([torch.bmm(block.contiguous(), weights) for block in blocks], dim=1)[:, :tokens]
    return (out if out.shape == products.shape else out.resize_as_(products)).copy_(products)


def sigmoid(x: torch.Tensor) -> torch.Tensor:
    wide = x.to(torch.promote_types(x.dtype, torch.float32))
    return wide.neg().exp().add(1).reciprocal().to(torch.result_type(x, 1.0))


def _token_by_token(stock_build: Callable[..., Any]) -> Callable[..., Any]:
    def build(
        self: Any, common_prefix_len: int, common_attn_metadata: CommonAttentionMetadata, fast_build: bool = False
    ) -> Any:
        return stock_build(self, common_prefix_len, _as_decodes(common_attn_metadata), fast_build)

    return build


def _as_decodes(step: CommonAttentionMetadata) -> CommonAttentionMetadata:
    if step.causal is not True or step.max_query_len == 1:
        return step
    starts = step.query_start_loc
    request = torch.repeat_interleave(starts.diff())
    tokens = torch.arange(len(request) + 1, dtype=starts.dtype)
    later = starts[request + 1] - tokens[1:]  # of its request in this step, which a token does not see
    return step.replace(
        num_reqs=len(request),
        max_query_len=1,
        query_start_loc=tokens,
        query_start_loc_cpu=tokens,
        seq_lens=step.seq_lens[request] - later,
        block_table_tensor=step.block_table_tensor[request],
    )
