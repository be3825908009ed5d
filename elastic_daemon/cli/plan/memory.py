"""What a redundancy level leaves for requests on the GPUs, and what it needs in host memory."""

from dataclasses import dataclass
from typing import Final

from elastic_daemon.checkpoint.size.compressed_kv_cache import CompressedKvCacheSize
from elastic_daemon.checkpoint.size.estimate import ModelSize
from elastic_daemon.checkpoint.size.kv_cache import KvCacheSize
from elastic_daemon.checkpoint.size.moe_workspace import DEFAULT_BATCHED_TOKENS, MAX_WORKSPACE_FRACTION, MoeWorkspace
from elastic_daemon.cli.plan.layout import Layout
from elastic_daemon.cli.plan.redundancy import GIB, RedundancyOption
from elastic_daemon.node.kv_pool.sizing import count_dead_ranks

RESERVED_BYTES, MAX_RESERVED_FRACTION = 3 * GIB, 0.05
"""Assumed per GPU for other activations, CUDA graphs and NCCL, whose groups take about 1 GiB each."""

PROCESS_BYTES: Final = 4 * GIB
"""Host memory for each GPU's process, and once for the daemon's others."""

FREE_HOST_FRACTION: Final = 0.1
"""A node makes expert copies only while this much of its memory stays free."""


@dataclass(frozen=True)
class Workload:
    """The sizes that requests depend on. None means unknown, or for `batched_tokens` that the plan chooses it."""

    workspace: MoeWorkspace | None
    kv_cache: KvCacheSize | CompressedKvCacheSize | None
    has_16_bit_kv: bool
    max_model_len: int | None
    batched_tokens: int | None
    min_batched_tokens: int
    steps_in_flight: int


@dataclass(frozen=True)
class RankCapacity:
    """Bytes are per GPU. `requests` of `max_model_len` fit in a rank's KV cache, as in vLLM's own startup log."""

    batched_tokens: int
    is_batch_reduced: bool
    workspace_bytes: float
    kv_cache_bytes: float
    requests: float | None
    max_model_len: int | None

    @property
    def fits(self) -> bool:
        return self.kv_cache_bytes > 0 and (self.requests is None or self.requests >= 1)

    def count_tokens(self, ranks: int) -> int | None:
        return None if self.requests is None else ranks * int(self.requests * (self.max_model_len or 0))

    def count_requests(self, ranks: int) -> int | None:
        return None if self.requests is None else ranks * int(self.requests)  # a request cannot span ranks


def choose_batched_tokens(left_bytes: float, gpu_bytes: float, workload: Workload) -> int:
    """Return the user's step size, or else the largest one about which the daemon does not warn."""
    default, workspace = default_batched_tokens(gpu_bytes), workload.workspace
    reduced = workspace.reduce_tokens_to_fit(default, MAX_WORKSPACE_FRACTION * left_bytes) if workspace else None
    return workload.batched_tokens or max(reduced or default, workload.min_batched_tokens)


def default_batched_tokens(gpu_bytes: float) -> int:
    return next(tokens for gib, tokens in DEFAULT_BATCHED_TOKENS.items() if gpu_bytes >= gib * GIB)


def estimate_capacity(
    left_bytes: float, gpu_bytes: float, workload: Workload, length: int | None, step_tokens: int
) -> RankCapacity:
    """`left_bytes` is what the weights leave on a GPU, and `length` is the context."""
    workspace_bytes = workload.workspace.bytes_for(step_tokens) if workload.workspace else 0
    cache_bytes = max(0.0, left_bytes - workspace_bytes - min(RESERVED_BYTES, MAX_RESERVED_FRACTION * gpu_bytes))
    in_flight = workload.steps_in_flight * step_tokens
    requests = cache_bytes / workload.kv_cache.bytes_for(length, in_flight) if workload.kv_cache and length else None
    is_reduced = workload.batched_tokens is None and step_tokens < default_batched_tokens(gpu_bytes)
    return RankCapacity(step_tokens, is_reduced, workspace_bytes, cache_bytes, requests, length)


@dataclass(frozen=True)
class KvPoolEstimate:
    """The KV pool's host memory. A node has a segment for each of its ranks, and for those that have just died."""

    bytes_per_rank: int
    bytes_per_node: int
    segments_per_node: int
    useful_bytes_per_rank: int


def estimate_kv_pool(rank_bytes: int, layout: Layout, losses: int, cache_bytes: float) -> KvPoolEstimate:
    segments = layout.largest_node + count_dead_ranks(layout.largest_node, losses)
    return KvPoolEstimate(rank_bytes, rank_bytes * segments, segments, int(cache_bytes * layout.shards))


@dataclass(frozen=True)
class HostMemory:
    """Per node. With less than `recommended_bytes`, a recovery may read experts from storage while clients wait."""

    required_bytes: int
    recommended_bytes: int
    checkpoint_bytes: int
    expert_copy_bytes: int


def estimate_host_memory(model: ModelSize, layout: Layout, option: RedundancyOption, pool_bytes: int) -> HostMemory:
    node, checkpoint = layout.largest_node, model.bytes_with(model.experts)
    required = (node * layout.shards + 1) * PROCESS_BYTES + pool_bytes
    unreplicated = max(0, model.experts - option.redundant_experts) if node > 1 else 0
    copies = unreplicated * model.layers * model.expert_bytes * node / layout.ranks
    recommended = (required + checkpoint + copies) / (1 - FREE_HOST_FRACTION)
    return HostMemory(required, int(recommended), int(checkpoint), int(copies))
