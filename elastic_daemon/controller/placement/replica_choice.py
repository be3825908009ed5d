"""The choice of which replicas of each expert receive its tokens.

With few tokens, a step's time is dominated by reading the weights of each expert that a rank computes. Only one replica
of an expert therefore serves, and the others are standbys, unless its load exceeds `max_load_per_copy`.
"""

from __future__ import annotations

from typing import Final, NamedTuple

import numpy as np

from elastic_daemon.controller.placement.model import EMPTY, FloatArray, IntArray
from elastic_daemon.controller.placement.tables import BoolArray

MIN_SPLIT_SHARE: Final = 0.3
"""An expert with at most this fraction of the mean rank load is not split, because other experts can offset it."""

HOT_EXPERT_FACTOR: Final = 1.5
"""An expert with at most this multiple of the mean load is not split, or ranks with few experts would read them all."""

IMBALANCE_EPSILON: Final = 1e-9
"""Smaller differences are ignored, so that ranks on different CPU types choose the same routes."""


class ReplicaRoutes(NamedTuple):
    """The replicas that serve each expert."""

    slots: IntArray  # their physical ids, padded with -1: [layers, E, replicas]
    counts: IntArray  # [layers, E]

    def slot_loads(self, load: IntArray | FloatArray, shape: tuple[int, ...]) -> FloatArray:
        """Return the tokens that each slot computes, in the `shape` [layers, N, S]."""
        layer, expert, copy = np.unravel_index(np.flatnonzero(self.slots >= 0), self.slots.shape)
        loads = np.zeros(shape)
        flat = loads.reshape(len(loads), -1)
        flat[layer, self.slots[layer, expert, copy]] = load[layer, expert] / self.counts[layer, expert]
        return loads

    def with_layers(self, layers: BoolArray, other: ReplicaRoutes) -> ReplicaRoutes:
        """Return these routes, with those of `other` in the selected layers."""
        slots = np.full((*self.counts.shape, max(self.slots.shape[2], other.slots.shape[2])), -1)
        for routes, selected in ((self, ~layers), (other, layers)):
            slots[selected, :, : routes.slots.shape[2]] = routes.slots[selected]
        return ReplicaRoutes(slots, np.where(layers[:, None], other.counts, self.counts))


def max_load_per_copy(load: FloatArray, ranks: int) -> FloatArray:
    """Return the load above which an expert uses all its replicas, [layers]. It is at most the mean rank load."""
    per_rank = load.sum(axis=1) / ranks
    return np.asarray(np.clip(HOT_EXPERT_FACTOR * load.mean(axis=1), MIN_SPLIT_SHARE * per_rank, per_rank))


def choose_replicas(table: IntArray, ranks: int, load: IntArray | FloatArray) -> ReplicaRoutes:
    """Choose the serving replicas for a table [layers, N * S] and a load [layers, E]. Every recovery waits for this."""
    layers, slots_per_rank = len(table), table.shape[1] // ranks
    index = _SlotIndex(table, load.shape[1])
    weight = load.astype(np.float64) + 1  # experts without tokens must be spread too
    has_choice = (index.count > 1) & (weight <= max_load_per_copy(weight, ranks)[:, None])
    counts = np.where(has_choice, 1, index.count)
    serving = np.full((*load.shape, max(1, counts.max())), -1)

    # Experts with a single replica, and hot experts, use all their replicas.
    layer, expert, copy, slot = index.select(~has_choice)
    serving[layer, expert, copy] = slot
    rank_load = np.zeros((layers, ranks))
    np.add.at(rank_load, (layer, slot // slots_per_rank), weight[layer, expert] / counts[layer, expert])

    # The others go to their least busy holder, heaviest first. Each round places one expert in every layer.
    all_layers, rounds = np.arange(layers), has_choice.sum(axis=1).max(initial=0)
    order = np.argsort(np.where(has_choice, -weight, np.inf), axis=1, kind="stable")
    round_of = np.argsort(order, axis=1)
    layer, expert, copy, slot = index.select(has_choice)
    candidates = np.full((rounds, layers, copy.max(initial=0) + 1), -1)
    candidates[round_of[layer, expert], layer, copy] = slot
    holders, padding = candidates // slots_per_rank, np.where(candidates < 0, np.inf, 0.0)
    round_weight = np.take_along_axis(np.where(has_choice, weight, 0.0), order, axis=1).T
    chosen = np.zeros((rounds, layers), dtype=np.int64)
    for i in range(rounds):
        best = chosen[i] = (rank_load[all_layers[:, None], holders[i]] + padding[i]).argmin(axis=1)
        rank_load[all_layers, holders[i][all_layers, best]] += round_weight[i]
    layer, expert = np.nonzero(has_choice)
    at = round_of[layer, expert], layer
    serving[layer, expert, 0] = candidates[(*at, chosen[at])]
    return ReplicaRoutes(serving, counts)


class _SlotIndex:
    """The slots of a table [layers, N * S], grouped by expert."""

    def __init__(self, table: IntArray, experts: int) -> None:
        self._layer, slot = np.nonzero(table != EMPTY)
        key = self._layer * experts + table[self._layer, slot]
        order = np.argsort(key, kind="stable")  # only reorders within layers, so `_layer` stays valid
        count = np.bincount(key, minlength=len(table) * experts)
        self._expert, self._slot = key[order] % experts, slot[order]
        self._copy = np.arange(len(key)) - (np.cumsum(count) - count)[key[order]]
        self.count: IntArray = count.reshape(-1, experts)  # slots per expert, [layers, E]

    def select(self, experts: BoolArray) -> tuple[IntArray, IntArray, IntArray, IntArray]:
        """Return the layer, expert, replica index and slot of every replica of the experts in a mask [layers, E]."""
        mask = experts[self._layer, self._expert]
        return self._layer[mask], self._expert[mask], self._copy[mask], self._slot[mask]


def reroute(current: ReplicaRoutes, table: IntArray, ranks: int, load: IntArray) -> tuple[ReplicaRoutes, FloatArray]:
    """Return, for each layer, the better of the current routes and new ones, and the remaining imbalance.

    The experts were placed for the current routes. A slightly different load can yield very different, worse routes.
    """
    fresh = choose_replicas(table, ranks, load)
    shape = len(table), ranks, table.shape[1] // ranks
    old, new = (load_imbalance(routes.slot_loads(load, shape).sum(axis=2)) for routes in (current, fresh))
    better = new < old + IMBALANCE_EPSILON
    return current.with_layers(better, fresh), np.where(better, new, old)


def load_imbalance(rank_loads: FloatArray) -> FloatArray:
    """Return the fraction by which each layer's busiest rank exceeds the mean, or 0 without load."""
    mean = rank_loads.mean(axis=1)
    return np.asarray((rank_loads.max(axis=1) - mean) / np.where(mean > 0, mean, 1))
