"""What a redundancy level needs in host memory."""

from dataclasses import dataclass
from typing import Final

from elastic_daemon.checkpoint.size.estimate import ModelSize
from elastic_daemon.cli.plan.layout import Layout
from elastic_daemon.cli.plan.redundancy import GIB, RedundancyOption
from elastic_daemon.node.kv_pool.sizing import count_dead_ranks

PROCESS_BYTES: Final = 4 * GIB
"""Host memory for each GPU's process, and once for the daemon's others."""

FREE_HOST_FRACTION: Final = 0.1
"""A node makes expert copies only while this much of its memory stays free."""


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
