"""What vLLM's CPU backend lacks for expert parallelism with load balancing.

Two named functions of vLLM are replaced, both without effect on other devices; `tests/contract` fails when vLLM changes
them:

- `base_router.eplb_map_to_physical_and_record` is the identity where Triton is missing: logical ids would be taken for
  physical ones.
- `CPUUnquantizedExperts.apply` ignores `expert_map`: ids of experts on other ranks would index past the local weights.
"""

from __future__ import annotations

from typing import Any

import torch
from vllm.model_executor.layers.fused_moe.experts.cpu_moe import CPUUnquantizedExperts
from vllm.model_executor.layers.fused_moe.router import base_router

from elastic_daemon.rank.groups.partial_sums import partial_sums

_KNUTH_MULTIPLIER = 2654435769
"""floor(2^32 / golden ratio): spreads consecutive tokens over replicas, as vLLM's Triton kernel does."""

_stock_apply = CPUUnquantizedExperts.apply


def map_to_physical_and_record(
    topk_ids: torch.Tensor,
    expert_load_view: torch.Tensor,
    logical_to_physical_map: torch.Tensor,
    logical_replica_count: torch.Tensor,
    record_enabled: torch.Tensor,
    num_unpadded_tokens: torch.Tensor | None = None,
) -> torch.Tensor:
    """Choose a replica for each token and expert, and count the load.

    Shapes: topk_ids [tokens, k]; expert_load_view [physical]; logical_to_physical_map [logical, max copies];
    logical_replica_count [logical]. Returns physical ids, [tokens, k] of the dtype of `topk_ids`. An id of no expert,
    such as -1 where a token has none, becomes -1 and is not counted.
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


def apply_local_experts(self: CPUUnquantizedExperts, **arguments: Any) -> None:
    """`CPUUnquantizedExperts.apply` for a rank that holds some of the experts: others contribute zero.

    The kernel gets a row for each token and expert of this rank. So it computes no more than these, and adds nothing.
    """
    expert_map, output, slots = arguments["expert_map"], arguments["output"], arguments["topk_ids"]
    if expert_map is None and not partial_sums.wanted:
        _stock_apply(self, **arguments)
        return
    if expert_map is not None:
        slots = expert_map[slots].where(slots >= 0, -1).to(slots.dtype)  # an id of -1 was taken for the last expert
    tokens, choices = (slots >= 0).nonzero(as_tuple=True)
    sums = torch.zeros(output.shape, dtype=torch.float64 if partial_sums.wanted else torch.float32)
    if len(tokens):
        rows = {
            "output": output.new_empty((len(tokens), output.shape[1])),
            "hidden_states": arguments["hidden_states"][tokens],
            "topk_weights": arguments["topk_weights"][tokens, choices, None],
            "topk_ids": slots[tokens, choices, None],
        }
        _stock_apply(self, **arguments | rows)
        sums.index_add_(0, tokens, rows["output"].to(sums.dtype))
    output.copy_(sums)
    if partial_sums.wanted:
        partial_sums.leave(output, sums)


def enable_expert_parallelism() -> None:
    """Install both replacements in this process. Idempotent."""
    base_router.eplb_map_to_physical_and_record = map_to_physical_and_record
    CPUUnquantizedExperts.apply = apply_local_experts
