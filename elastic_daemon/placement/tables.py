"""Tables under change, all layers in step: layers are independent, so one numpy operation does a move in each.

Ranks are dense indices in here. Index arrays that go together have one entry per layer that takes part, and name no
layer twice.
"""

from __future__ import annotations

import numpy as np
import numpy.typing as npt

from elastic_daemon.placement.model import (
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
    """What is where, and what follows from it.

    `table` [layers, N, S]: the expert in each slot. `held` [layers, N, E]: slots of a rank that hold an expert.
    `present` [layers, N, E]: 1.0 where that is not 0; products are faster in float. `copies` [layers, E]: ranks that
    hold an expert, `slots` [layers, E]: slots that do. `copies_per_node` [layers, H, E]: ranks of a host that do,
    `spans` [layers, E]: hosts that do; `host` [N]: the host of each rank. `received` [N]: how many
    slots of a rank were overwritten.
    """

    def __init__(self, start: Placement, hosts: Hosts | None = None) -> None:
        self.start = start
        self.table = stack_expert_maps(start)
        self.held = count_held_slots(start)
        self.present = (self.held > 0).astype(np.float32)
        self.copies: IntArray = (self.held > 0).sum(axis=1)
        self.slots: IntArray = self.held.sum(axis=1)
        names = [(hosts or {}).get(rank, "") for rank in start.ranks]
        self.node: IntArray = np.unique(names, return_inverse=True)[1]
        self.num_nodes = int(self.node.max()) + 1
        same = (self.node == np.arange(self.num_nodes)[:, None]).astype(np.float32)  # [H, N]
        self.copies_per_node: IntArray = (same @ self.present).astype(np.int64)
        self.node_span: IntArray = (self.copies_per_node > 0).sum(axis=1)
        self.writes_per_rank = np.zeros(len(start.ranks), dtype=np.int64)

    def put(self, layers: IntArray, ranks: IntArray, slots: IntArray, experts: IntArray) -> None:
        """Overwrite one slot in each of `layers`; EMPTY empties it."""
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
        left = self.held[layers, ranks, experts] + delta
        self.held[layers, ranks, experts] = left
        edge = left == max(delta, 0)  # the first to come, or the last to go
        if not edge.all():
            layers, ranks, experts = layers[edge], ranks[edge], experts[edge]
        self.present[layers, ranks, experts] = max(delta, 0)
        self.copies[layers, experts] += delta
        left = self.copies_per_node[layers, self.node[ranks], experts] + delta
        self.copies_per_node[layers, self.node[ranks], experts] = left
        self.node_span[layers, experts] += np.where(left == max(delta, 0), delta, 0)

    def presence(self, layers: IntArray) -> npt.NDArray[np.float32]:
        """`present` of these layers; without copying when they are all."""
        return self.present if len(layers) == len(self.present) else self.present[layers]

    def eviction_scores(self, layers: IntArray, min_copies: int) -> IntArray:
        """How readily each slot [len(layers), N, S] may be overwritten; 0 where that would leave less than `keep`."""
        table = self.table[layers]
        _, ranks, experts = self.held.shape
        # Flat indices: several times as fast. Where the slot is empty they are of anything.
        number = self.copies.take(layers[:, None, None] * experts + table)
        held = self.held.take((layers[:, None, None] * ranks + np.arange(ranks)[:, None]) * experts + table)
        spare = np.where(number > min_copies, number, 0)
        spare[held > 1] = ranks + 1  # a duplicate within its rank
        spare[table == EMPTY] = ranks + 2
        return spare

    def count_shared_experts(self, layers: IntArray, experts: IntArray) -> FloatArray:
        """How many experts each rank shares with those that hold the layer's one of `experts`, [len(layers), N]."""
        present = self.presence(layers)
        holders = self.present[layers, :, experts]
        together = np.matmul(holders[:, None, :], present)
        return np.matmul(present, together.transpose(0, 2, 1))[:, :, 0].astype(np.float64)

    def rank_preference(self, layers: IntArray) -> IntArray:
        """Rank order of preference, [len(layers), N]: fewest overwritten first, then another first in each layer."""
        ranks = len(self.writes_per_rank)
        return self.writes_per_rank * ranks + (np.arange(ranks) - layers[:, None]) % ranks

    def single_node_experts(self) -> BoolArray:
        """Experts [layers, E] with several copies, all on one host."""
        return (self.copies > 1) & (self.node_span == 1)

    def move_leaves_one_node(
        self, layers: IntArray, experts: IntArray, src_node: IntArray, dst_node: IntArray
    ) -> BoolArray:
        """Whether a copy that goes from host `here` to host `there` leaves an expert of two hosts on one.

        Arguments broadcast; layers may repeat.
        """
        both, last_here = self.node_span[layers, experts] == 2, self.copies_per_node[layers, src_node, experts] == 1
        leaves: BoolArray = (
            both & last_here & (self.copies_per_node[layers, dst_node, experts] > 0) & (src_node != dst_node)
        )
        return leaves

    def drop_leaves_one_node(self, layers: IntArray, experts: IntArray, ranks: IntArray) -> BoolArray:
        """Whether several copies would be left on one host without the one on `ranks`. Arguments broadcast."""
        both, last_here = (
            self.node_span[layers, experts] == 2,
            self.copies_per_node[layers, self.node[ranks], experts] == 1,
        )
        leaves: BoolArray = both & last_here & (self.copies[layers, experts] > 2)
        return leaves

    def placement(self) -> Placement:
        return Placement(self.start.experts, {rank: self.table[:, i] for i, rank in enumerate(self.start.ranks)})
