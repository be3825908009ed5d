"""Which copies of an expert its tokens go to, and what each slot then has to do.

A rank reads the weights of each expert that it computes, which takes most of a step with few tokens. So one copy of an
expert serves, and the others wait for a loss, unless it has more tokens than `max_load_per_copy`.
"""

from __future__ import annotations

from typing import Final, NamedTuple

import numpy as np

from elastic_daemon.placement.model import EMPTY, FloatArray, IntArray
from elastic_daemon.placement.tables import BoolArray

MIN_SPLIT_SHARE: Final = 0.3
"""Up to this share of the mean rank load, an expert's tokens can be evened out by other experts."""

HOT_EXPERT_FACTOR: Final = 1.5
"""Up to so many times the mean, an expert is as all others: where a rank serves few, it would read all its slots."""

IMBALANCE_EPSILON: Final = 1e-9
"""Excesses that differ by less are equal: ranks on all kinds of processors have to choose the same routes."""


class ReplicaRoutes(NamedTuple):
    """`copies`: the slots of the copies that serve, [layers, experts, copies], and -1 in what is left over. `number`:
    how many do, [layers, experts]."""

    slots: IntArray
    counts: IntArray

    def slot_loads(self, load: IntArray | FloatArray, shape: tuple[int, ...]) -> FloatArray:
        """Tokens that each slot computes, in the `shape` [layers, N, S]."""
        layer, expert, copy = np.unravel_index(np.flatnonzero(self.slots >= 0), self.slots.shape)
        loads = np.zeros(shape)
        flat = loads.reshape(len(loads), -1)
        flat[layer, self.slots[layer, expert, copy]] = load[layer, expert] / self.counts[layer, expert]
        return loads

    def with_layers(self, layers: BoolArray, other: ReplicaRoutes) -> ReplicaRoutes:
        """With the routes of `other` in these layers."""
        copies = np.full((*self.counts.shape, max(self.slots.shape[2], other.slots.shape[2])), -1)
        for routes, where in ((self, ~layers), (other, layers)):
            copies[where, :, : routes.slots.shape[2]] = routes.slots[where]
        return ReplicaRoutes(copies, np.where(layers[:, None], other.counts, self.counts))


def max_load_per_copy(load: FloatArray, ranks: int) -> FloatArray:
    """The most tokens of an expert that go to one copy, [layers]. Never more than a rank has on average."""
    of_a_rank = load.sum(axis=1) / ranks
    most: FloatArray = np.clip(HOT_EXPERT_FACTOR * load.mean(axis=1), MIN_SPLIT_SHARE * of_a_rank, of_a_rank)
    return most


def choose_replicas(table: IntArray, ranks: int, load: IntArray | FloatArray) -> ReplicaRoutes:
    """For a table [layers, N * S] of what the slots hold. `load`: tokens of each expert, [layers, experts].

    Clients wait for it in each recovery.
    """
    layers, physical = table.shape
    held = _SlotIndex(table, load.shape[1])
    wanted = load.astype(np.float64) + 1  # also those that nobody has asked for yet
    open_ = (held.count > 1) & (wanted <= max_load_per_copy(wanted, ranks)[:, None])
    number = np.where(open_, 1, held.count)
    copies = np.full((*load.shape, max(1, number.max())), -1)

    layer, expert, copy, slot = held.select(~open_)
    copies[layer, expert, copy] = slot
    busy = np.zeros((layers, ranks))
    np.add.at(busy, (layer, slot // (physical // ranks)), wanted[layer, expert] / number[layer, expert])

    # The others go to the least busy of their holders: those with most tokens first, and all layers side by side.
    each, places = np.arange(layers), open_.sum(axis=1).max(initial=0)
    order = np.argsort(np.where(open_, -wanted, np.inf), axis=1, kind="stable")
    place_of = np.argsort(order, axis=1)
    layer, expert, copy, slot = held.select(open_)
    slots = np.full((places, layers, copy.max(initial=0) + 1), -1)
    slots[place_of[layer, expert], layer, copy] = slot
    holders, none = slots // (physical // ranks), np.where(slots < 0, np.inf, 0.0)
    brings = np.take_along_axis(np.where(open_, wanted, 0.0), order, axis=1).T
    chosen = np.zeros((places, layers), dtype=np.int64)
    for place in range(places):
        least = chosen[place] = (busy[each[:, None], holders[place]] + none[place]).argmin(axis=1)
        busy[each, holders[place][each, least]] += brings[place]
    layer, expert = np.nonzero(open_)
    at = place_of[layer, expert], layer
    copies[layer, expert, 0] = slots[(*at, chosen[at])]
    return ReplicaRoutes(copies, number)


class _SlotIndex:
    """The slots of a table [layers, N * S] by their experts. `count`: of each, [layers, experts]."""

    def __init__(self, table: IntArray, experts: int) -> None:
        self._layer, slot = np.nonzero(table != EMPTY)
        key = self._layer * experts + table[self._layer, slot]
        order = np.argsort(key, kind="stable")  # which leaves layers as they are
        count = np.bincount(key, minlength=len(table) * experts)
        self._expert, self._slot = key[order] % experts, slot[order]
        self._copy = np.arange(len(key)) - (np.cumsum(count) - count)[key[order]]
        self.count: IntArray = count.reshape(-1, experts)

    def select(self, experts: BoolArray) -> tuple[IntArray, IntArray, IntArray, IntArray]:
        """Layer, expert, number among its copies and slot of each copy of these [layers, experts]."""
        some = experts[self._layer, self._expert]
        return self._layer[some], self._expert[some], self._copy[some], self._slot[some]


def reroute(current: ReplicaRoutes, table: IntArray, ranks: int, load: IntArray) -> tuple[ReplicaRoutes, FloatArray]:
    """For each layer the better of the routes in use and those of `serving`, and the `excess` that is left.

    Experts were placed for the routes in use. A load that differs a little may be routed quite otherwise, and worse.
    """
    fresh = choose_replicas(table, ranks, load)
    shape = len(table), ranks, table.shape[1] // ranks
    old, new = (load_imbalance(routes.slot_loads(load, shape).sum(axis=2)) for routes in (current, fresh))
    better = new < old + IMBALANCE_EPSILON
    return current.with_layers(better, fresh), np.where(better, new, old)


def load_imbalance(rank_loads: FloatArray) -> FloatArray:
    """What the hottest rank of each layer has over the mean, as a share of that. 0 without load."""
    mean = rank_loads.mean(axis=1)
    share: FloatArray = (rank_loads.max(axis=1) - mean) / np.where(mean > 0, mean, 1)
    return share
