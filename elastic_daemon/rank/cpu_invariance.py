"""`VLLM_BATCH_INVARIANT=1` on CPU, where vLLM has nothing for it: a token is computed alike in every step.

A request that moves to another rank is among other requests there, and what it has decoded is computed as a prompt.
Some kernels round by such things. Three functions are replaced for that, and `tests/contract` fails when they change:

- `cpu_unquantized_gemm`: oneDNN chooses the order of its sums by the number of rows. It gets blocks of one size.
- `CPUAttentionMetadataBuilder.build`: attention takes keys in tiles, whose size depends on the number of queries. It
  gets each token as a request of its own that decodes.
- torch's sigmoid has other code for the last numbers of a tensor, which in a router are those of the last tokens.
"""

from __future__ import annotations

import os
import warnings

import torch
from vllm.config import VllmConfig
from vllm.model_executor.layers import utils
from vllm.v1.attention.backend import CommonAttentionMetadata
from vllm.v1.attention.backends.cpu_attn import CPUAttentionMetadata, CPUAttentionMetadataBuilder

from elastic_daemon.rank.groups.partial_sums import partial_sums
from elastic_daemon.vllm_compat.batch_invariance import VARIABLE

ROWS = 16
"""Of a block. Fewer would read the weights more often for a prompt, more would slow down a few streams."""

_OPERATORS = torch.library.Library("aten", "IMPL")
_stock_multiply = utils.cpu_unquantized_gemm
_stock_build = CPUAttentionMetadataBuilder.build


def install(config: VllmConfig) -> None:
    """Before the model is made."""
    os.environ[VARIABLE] = "0"  # or vLLM would refuse its kernels for CPUs, and take some for GPUs
    # How work is shared out among threads, and what torch compiles, depends on the size of a step too.
    os.environ["VLLM_CPU_ATTN_SPLIT_KV"] = "0"
    torch.set_num_threads(1)
    torch.compiler.set_stance("force_eager")
    utils.cpu_unquantized_gemm = multiply_in_blocks
    CPUAttentionMetadataBuilder.build = build_token_by_token
    with warnings.catch_warnings(action="ignore"):  # that torch has one already
        _OPERATORS.impl("sigmoid", sigmoid, "CPU")
    partial_sums.wanted = config.parallel_config.enable_eplb  # else all experts are here for good


def multiply_in_blocks(
    layer: torch.nn.Module, x: torch.Tensor, weight: torch.Tensor, bias: torch.Tensor | None = None
) -> torch.Tensor:
    rows = x.reshape(-1, x.shape[-1])
    padded = torch.nn.functional.pad(rows, (0, 0, 0, -len(rows) % ROWS))
    products = torch.cat([_stock_multiply(layer, block, weight, bias) for block in padded.split(ROWS)])
    return products[: len(rows)].view(*x.shape[:-1], products.shape[1])


def sigmoid(x: torch.Tensor) -> torch.Tensor:
    wide = x.to(torch.promote_types(x.dtype, torch.float32))
    return wide.neg().exp().add(1).reciprocal().to(torch.result_type(x, 1.0))


def build_token_by_token(
    self: CPUAttentionMetadataBuilder,
    common_prefix_len: int,
    common_attn_metadata: CommonAttentionMetadata,
    fast_build: bool = False,
) -> CPUAttentionMetadata:
    step = common_attn_metadata
    if step.causal is True and step.max_query_len > 1:
        starts = step.query_start_loc
        request = torch.repeat_interleave(starts.diff())
        tokens = torch.arange(len(request) + 1, dtype=starts.dtype)
        later = starts[request + 1] - tokens[1:]  # of its request in this step, which a token does not see
        step = step.replace(
            num_reqs=len(request),
            max_query_len=1,
            query_start_loc=tokens,
            seq_lens=step.seq_lens[request] - later,
            block_table_tensor=step.block_table_tensor[request],
        )
    return _stock_build(self, common_prefix_len, step, fast_build)
