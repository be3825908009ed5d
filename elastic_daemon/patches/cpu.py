"""Expert parallelism and kernel fixes for vLLM's CPU backend."""

import inspect
from collections.abc import Callable
from typing import Any

import torch
from vllm.model_executor.layers import utils, vocab_parallel_embedding
from vllm.model_executor.layers.fused_moe.experts.cpu_moe import CPUUnquantizedExperts
from vllm.model_executor.layers.fused_moe.router import base_router
from vllm.model_executor.layers.mamba.abstract import MambaBase
from vllm.model_executor.layers.mamba.mamba_mixer2 import MambaMixer2
from vllm.model_executor.layers.rotary_embedding.base import RotaryEmbedding

from elastic_daemon import patches
from elastic_daemon.patches.exact_sums import partial_sums

_KNUTH_MULTIPLIER = 2654435769
"""floor(2^32 / golden ratio). Spreads consecutive tokens over replicas, as vLLM's Triton kernel does."""


def install() -> None:
    """Apply the patches that every CPU rank needs. Call it before the model is built."""
    patches.apply("cpu.eplb_mapping", base_router, eplb_map_to_physical_and_record=map_to_physical_and_record)
    patches.wrap("cpu.local_experts", CPUUnquantizedExperts, apply=local_experts)
    patches.wrap("cpu.rotary", RotaryEmbedding, forward_cpu=rotary_per_head)
    patches.wrap("cpu.contiguous_gemm", utils, cpu_unquantized_gemm=contiguous_gemm)
    patches.wrap("cpu.eager_embedding_mask", vocab_parallel_embedding, get_masked_input_and_mask=inspect.unwrap)
    patches.wrap("cpu.mamba_cache_spec", MambaMixer2, get_kv_cache_spec=lambda _: MambaBase.get_kv_cache_spec)


def map_to_physical_and_record(
    topk_ids: torch.Tensor,
    expert_load_view: torch.Tensor,
    logical_to_physical_map: torch.Tensor,
    logical_replica_count: torch.Tensor,
    record_enabled: torch.Tensor,
    num_unpadded_tokens: torch.Tensor | None = None,
) -> torch.Tensor:
    """Choose a replica for each token and expert, record the load, and return the physical expert ids.

    Shapes: topk_ids [tokens, k]; expert_load_view [physical]; logical_to_physical_map [logical, max replicas];
    logical_replica_count [logical]. An invalid id, such as -1 for "no expert", maps to -1 and is not counted.
    """
    logical = topk_ids.long()
    valid = (logical >= 0) & (logical < logical_replica_count.shape[0])
    logical = logical.where(valid, 0)
    tokens = torch.arange(logical.shape[0]).unsqueeze(1)
    replica = (tokens * _KNUTH_MULTIPLIER & 0xFFFFFFFF) % logical_replica_count[logical].clamp(min=1)
    physical = logical_to_physical_map[logical, replica].where(valid, -1)
    if record_enabled:
        counted = physical if num_unpadded_tokens is None else physical[: int(num_unpadded_tokens)]
        expert_load_view += torch.bincount(counted[counted >= 0], minlength=expert_load_view.shape[0]).int()
    return physical.to(topk_ids.dtype)


def local_experts(original: Callable[..., None]) -> Callable[..., None]:
    """Give the kernel one row per token and local expert, and sum the rows here. Remote experts contribute zero."""

    def apply(self: CPUUnquantizedExperts, **kwargs: Any) -> None:
        expert_map, output, slots = kwargs["expert_map"], kwargs["output"], kwargs["topk_ids"]
        if expert_map is None and not partial_sums.exact:
            original(self, **kwargs)
            return
        if expert_map is not None:
            slots = expert_map[slots].where(slots >= 0, -1).to(slots.dtype)  # -1 has indexed the last expert
        tokens, choices = (slots >= 0).nonzero(as_tuple=True)
        sums = torch.zeros(output.shape, dtype=torch.float64 if partial_sums.exact else torch.float32)
        if len(tokens):
            rows = {
                "output": output.new_empty((len(tokens), output.shape[1])),
                "hidden_states": kwargs["hidden_states"][tokens],
                "topk_weights": kwargs["topk_weights"][tokens, choices, None],
                "topk_ids": slots[tokens, choices, None],
            }
            original(self, **kwargs | rows)
            sums.index_add_(0, tokens, rows["output"].to(sums.dtype))
        output.copy_(sums)
        if partial_sums.exact:
            partial_sums.put(output, sums)

    return apply


def rotary_per_head(original: Callable[..., Any]) -> Callable[..., Any]:
    """Use the native implementation for queries that have a head dimension."""

    def forward_cpu(
        self: RotaryEmbedding, positions: torch.Tensor, query: torch.Tensor, key: torch.Tensor | None = None
    ) -> tuple[torch.Tensor, torch.Tensor | None]:
        if query.dim() > positions.dim() + 1:
            return self.forward_native(positions, query, key)
        return original(self, positions, query, key)

    return forward_cpu


def contiguous_gemm(original: Callable[..., torch.Tensor]) -> Callable[..., torch.Tensor]:
    def gemm(
        layer: torch.nn.Module, x: torch.Tensor, weight: torch.Tensor, bias: torch.Tensor | None = None
    ) -> torch.Tensor:
        return original(layer, x if x.stride(-1) == 1 else x.contiguous(), weight, bias)

    return gemm
