"""A mutable placement with incrementally updated counts, for the planners.

Layers are independent, so one numpy operation makes a move in many layers at once. Index arrays that are passed
together have one entry per affected layer, and no layer twice. Ranks are dense indices.
"""

import numpy as np
import numpy.typing as npt

from elastic_daemon.controller.placement.model import (
    EMPTY,
    FloatArray,
    Hosts,
    IntArray,
    Placement,
    count_held_slots,
    stack_expert_maps,
)

BoolArray = npt.NDArray[np.bool_]


class PlacementTables:
    """A placement, and counts derived from it. H is the number of nodes."""

    def __init__(self, start: Placement, hosts: Hosts | None = None) -> None:
        self.table = stack_expert_maps(start)  # [layers, N, S]: the expert in each slot
        self.held = count_held_slots(start)  # [layers, N, E]: how many slots of a rank hold an expert
        self.present = (self.held > 0).astype(np.float32)  # [layers, N, E]; matrix products are faster in float
        self.copies: IntArray = (self.held > 0).sum(axis=1)  # [layers, E]: how many ranks hold an expert
        self.slots: IntArray = self.held.sum(axis=1)  # [layers, E]: how many slots hold an expert
        names = [(hosts or {}).get(rank, "") for rank in start.ranks]
        self.node: IntArray = np.unique(names, return_inverse=True)[1]  # [N]: each rank's node
        self.num_nodes = int(self.node.max()) + 1
        on_node = (self.node == np.arange(self.num_nodes)[:, None]).astype(np.float32)  # [H, N]
        self.copies_per_node: IntArray = (on_node @ self.present).astype(np.int64)  # [layers, H, E]
        self.node_span: IntArray = (self.copies_per_node > 0).sum(axis=1)  # [layers, E]: how many nodes hold an expert
        self.writes_per_rank = np.zeros(len(start.ranks), dtype=np.int64)  # [N]: slots overwritten so far

    def put(self, layers: IntArray, ranks: IntArray, slots: IntArray, experts: IntArray) -> None:
        """Overwrite one slot in each of `layers` with an expert or `EMPTY`."""
        before = self.table[layers, ranks, slots]
        self.table[layers, ranks, slots] = experts
        self._update_counts(layers, ranks, before, -1)
        self._update_counts(layers, ranks, experts, 1)
        np.add.at(self.writes_per_rank, ranks, 1)

    def _update_counts(self, layers: IntArray, ranks: IntArray, experts: IntArray, delta: int) -> None:
        real = experts != EMPTY
        if not real.all():
            layers, ranks, experts = layers[real], ranks[real], experts[real]
        self.slots[layers, experts] += delta
        count = self.held[layers, ranks, experts] + delta
        self.held[layers, ranks, experts] = count
        changed = count == max(delta, 0)  # the rank gained its first copy, or lost its last
        if not changed.all():
            layers, ranks, experts = layers[changed], ranks[changed], experts[changed]
        self.present[layers, ranks, experts] = max(delta, 0)
        self.copies[layers, experts] += delta
        count = self.copies_per_node[layers, self.node[ranks], experts] + delta
        self.copies_per_node[layers, self.node[ranks], experts] = count
        self.node_span[layers, experts] += np.where(count == max(delta, 0), delta, 0)

    def presence(self, layers: IntArray) -> npt.NDArray[np.float32]:
        """Return `present[layers]`, without a copy if all layers are selected."""
        return self.present if len(layers) == len(self.present) else self.present[layers]

    def eviction_scores(self, layers: IntArray, min_copies: int) -> IntArray:
        """Score how expendable each slot is, [len(layers), N, S]. A slot that is needed for `min_copies` gets 0."""
        table = self.table[layers]
        _, ranks, experts = self.held.shape
        # Flat indices are several times faster. Empty slots yield arbitrary values, which are overwritten below.
        copies = self.copies.take(layers[:, None, None] * experts + table)
        held = self.held.take((layers[:, None, None] * ranks + np.arange(ranks)[:, None]) * experts + table)
        scores = np.where(copies > min_copies, copies, 0)
        scores[held > 1] = ranks + 1  # a duplicate within its rank
        scores[table == EMPTY] = ranks + 2
        return scores

    def count_shared_experts(self, layers: IntArray, experts: IntArray) -> FloatArray:
        """Return how many experts each rank shares with the holders of each layer's expert, [len(layers), N]."""
        present = self.presence(layers)
        holders = self.present[layers, :, experts]
        together = np.matmul(holders[:, None, :], present)
        return np.matmul(present, together.transpose(0, 2, 1))[:, :, 0].astype(np.float64)

    def rank_preference(self, layers: IntArray) -> IntArray:
        """Return sort keys [len(layers), N] that prefer ranks with few writes. Tie-breaking rotates with the layer."""
        ranks = len(self.writes_per_rank)
        return self.writes_per_rank * ranks + (np.arange(ranks) - layers[:, None]) % ranks

    def single_node_experts(self) -> BoolArray:
        """Return the experts that have several copies, all on one node: [layers, E]."""
        return (self.copies > 1) & (self.node_span == 1)

    def move_leaves_one_node(
        self, layers: IntArray, experts: IntArray, src_node: IntArray, dst_node: IntArray
    ) -> BoolArray:
        """Return where moving a copy would reduce an expert from two nodes to one. Arguments broadcast freely."""
        two_nodes = self.node_span[layers, experts] == 2
        is_last = self.copies_per_node[layers, src_node, experts] == 1
        joins_others = (self.copies_per_node[layers, dst_node, experts] > 0) & (src_node != dst_node)
        return np.asarray(two_nodes & is_last & joins_others)

    def drop_leaves_one_node(self, layers: IntArray, experts: IntArray, ranks: IntArray) -> BoolArray:
        """Return where dropping a rank's copy would leave several copies, all on one node. Arguments broadcast."""
        two_nodes = self.node_span[layers, experts] == 2
        is_last = self.copies_per_node[layers, self.node[ranks], experts] == 1
        return np.asarray(two_nodes & is_last & (self.copies[layers, experts] > 2))
