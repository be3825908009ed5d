"""Load balancing: measuring how evenly a placement spreads tokens, and improving that with few moves.

Tokens are attributed to the replicas that `choose_replicas` selects, as on the ranks.
"""

from typing import Final

import numpy as np

from elastic_daemon.controller.placement.model import (
    FloatArray,
    Imbalances,
    IntArray,
    Load,
    Placement,
    PlacementError,
    stack_expert_maps,
)
from elastic_daemon.controller.placement.replica_choice import choose_replicas, load_imbalance, max_load_per_copy
from elastic_daemon.controller.placement.tables import BoolArray, PlacementTables

REBALANCE_TOKENS: Final = 300_000
"""The mean number of tokens per rank and layer that always justifies a rebalance."""

IMBALANCE_TOLERANCE: Final = 0.05
"""A layer is left alone if its busiest rank exceeds the mean load by at most this fraction."""

MIN_LAYER_GAIN: Final = 0.03
"""A layer changes only if that relieves its busiest rank by this fraction of the mean rank load."""

MIN_SWAP_GAIN: Final = 0.005
"""Two experts swap places only if that relieves the busiest rank by this fraction of the mean rank load."""

MIN_REASSIGN_GAIN: Final = 0.1
"""A hot expert takes a cold one's slot only if its load per copy exceeds the cold one's new load by this fraction."""

SINGLE_COPY_SWAP_PENALTY: Final = 0.005
"""The extra gain required to swap two single copies. One must wait in a spare slot, which costs a load or two."""

FIRST_PASS_PARTNERS: Final = 8
"""Swaps are first searched among this many of the least busy ranks, then among all."""


class LoadAccumulator:
    """Sums load windows until they have twice the tokens of the previous sum, or `threshold` per layer.

    A few requests use different experts than the next few, so following each window would move most layers every time,
    at a load too low to benefit. All ranks add the same windows, and therefore decide alike.
    """

    def __init__(self, threshold: int, previous: IntArray | None = None) -> None:
        self._threshold = threshold
        self._previous_tokens = 0 if previous is None else _tokens_per_layer(previous)  # from an earlier epoch
        self._load: IntArray | None = None

    def add(self, window: IntArray) -> IntArray | None:
        """Add a window [layers, E], and return the sum once it has enough tokens for a rebalance."""
        load = window if self._load is None else self._load + window
        if (tokens := _tokens_per_layer(load)) < max(1, min(2 * self._previous_tokens, self._threshold)):
            self._load = load
            return None
        self._load, self._previous_tokens = None, tokens
        return load


def _tokens_per_layer(load: IntArray) -> int:
    return int(load.sum()) // len(load)


def validate_load(load: Load, layers: int, experts: int) -> FloatArray:
    """Return `load` as a float array [layers, E], or raise PlacementError."""
    tokens = np.asarray(load, dtype=np.float64)
    if tokens.shape != (layers, experts):
        raise PlacementError(f"load must be [layers, experts] = {[layers, experts]}, got {list(tokens.shape)}")
    if not (np.isfinite(tokens).all() and (tokens >= 0).all()):
        raise PlacementError("load must be finite and not negative")
    return tokens


def balancedness(placement: Placement, load: Load) -> float:
    """Return vLLM's metric: the mean rank load over the maximum, each summed over layers. It is 1.0 without load."""
    tokens = validate_load(load, placement.layers, placement.experts)
    return rank_balancedness(rank_loads(stack_expert_maps(placement), tokens))


def rank_balancedness(loads: FloatArray) -> float:
    """Return the `balancedness` of per-rank loads, [layers, N]."""
    highest = loads.max(axis=1).sum()
    return float(loads.mean(axis=1).sum() / highest) if highest > 0 else 1.0


def rank_loads(table: IntArray, load: FloatArray) -> FloatArray:
    """Return the tokens that each rank of a table [layers, N, S] computes, [layers, N]."""
    return np.asarray(_slot_loads(table, load).sum(axis=2))


def _slot_loads(table: IntArray, load: FloatArray) -> FloatArray:
    return choose_replicas(table.reshape(len(table), -1), table.shape[1], load).slot_loads(load, table.shape)


def balance_layers(
    tables: PlacementTables, load: FloatArray, min_copies: int, imbalances: Imbalances | None = None
) -> IntArray:
    """Return a table [layers, N, S] that relieves the busiest rank of each unbalanced layer. No slot may be empty.

    First, hot experts take over the copies that cold ones have beyond `min_copies`, at one load each. Then the busiest
    rank swaps experts with less busy ones. No move creates a duplicate on a rank, or confines an expert's copies to one
    node. `tables` is modified, and must not be used afterwards.
    """
    before, imbalance = tables.table.copy(), load_imbalance(rank_loads(tables.table, load))
    if imbalances is not None:
        imbalance = np.minimum(imbalance, imbalances)
    layers = np.flatnonzero(imbalance > IMBALANCE_TOLERANCE)
    if not len(layers):
        return before
    _reassign_copies(tables, load, layers, min_copies)
    _swap_experts(tables, _slot_loads(tables.table, load), layers)
    improved = load_imbalance(rank_loads(tables.table, load)) < imbalance - MIN_LAYER_GAIN
    return np.where(improved[:, None, None], tables.table, before)


def _reassign_copies(tables: PlacementTables, load: FloatArray, layers: IntArray, min_copies: int) -> None:
    """Repeatedly give the expert with the most load per copy the least needed copy, on the least busy rank.

    Rank loads are estimated as if all copies served, because the serving ones change with each move.
    """
    rank_load: FloatArray = np.einsum("lne,le->ln", tables.held, load / tables.slots, optimize=True)
    num_ranks = rank_load.shape[1]
    limit = max_load_per_copy(load, num_ranks)
    done = tables.copies >= num_ranks
    while True:
        per_copy = np.where(done[layers], -1.0, load[layers] / tables.slots[layers])
        hot, hot_load = per_copy.argmax(axis=1), per_copy.max(axis=1)
        overloaded = hot_load > limit[layers]
        layers, hot, hot_load = layers[overloaded], hot[overloaded], hot_load[overloaded]
        if not len(layers):
            return
        cold, cold_load, allowed = _find_coldest_expert(tables, load, layers, hot, min_copies)
        rank = np.where(allowed, rank_load[layers], np.inf).argmin(axis=1)
        accept = allowed.any(axis=1) & (hot_load > (1 + MIN_REASSIGN_GAIN) * cold_load)
        done[layers[~accept], hot[~accept]] = True
        if accept.any():
            changed, hot, cold, rank = layers[accept], hot[accept], cold[accept], rank[accept]
            pair = np.stack([hot, cold])
            before = _load_by_rank(tables, load, changed, pair)
            tables.put(changed, rank, (tables.table[changed, rank] == cold[:, None]).argmax(axis=1), hot)
            rank_load[changed] += (_load_by_rank(tables, load, changed, pair) - before).sum(axis=0)
            done[changed] |= tables.copies[changed] >= num_ranks


def _load_by_rank(tables: PlacementTables, load: FloatArray, layers: IntArray, experts: IntArray) -> FloatArray:
    """Return each rank's share of the load of `experts` [K, len(layers)] if all copies serve: [K, len(layers), N]."""
    per_slot = load[layers, experts] / tables.slots[layers, experts]
    return np.asarray(tables.held[layers, :, experts] * per_slot[:, :, None])


def _find_coldest_expert(
    tables: PlacementTables, load: FloatArray, layers: IntArray, hot: IntArray, min_copies: int
) -> tuple[IntArray, FloatArray, BoolArray]:
    """Return the expert that best spares a copy, its new load per copy, and the ranks where `hot` can replace it."""
    has_spare = tables.copies[layers] > min_copies
    new_load = np.where(has_spare, load[layers] / np.maximum(tables.slots[layers] - 1, 1), np.inf)
    new_load[np.arange(len(layers)), hot] = np.inf
    cold = new_load.argmin(axis=1)
    allowed = _can_reassign(tables, layers, hot, cold)
    if len(stuck := np.flatnonzero(~allowed.any(axis=1))):  # retry with the experts on ranks that lack the hot one
        stuck_layers = layers[stuck]
        lacks_hot = 1 - tables.present[stuck_layers, :, hot[stuck]]
        reachable = np.matmul(lacks_hot[:, None, :], tables.presence(stuck_layers))[:, 0] > 0
        new_load[stuck] = np.where(reachable, new_load[stuck], np.inf)
        cold[stuck] = new_load[stuck].argmin(axis=1)
        allowed[stuck] = _can_reassign(tables, stuck_layers, hot[stuck], cold[stuck])
    return cold, new_load[np.arange(len(layers)), cold], allowed


def _can_reassign(tables: PlacementTables, layers: IntArray, hot: IntArray, cold: IntArray) -> BoolArray:
    """Return the ranks on which `hot` can replace `cold`, [len(layers), N]."""
    allowed: BoolArray = (tables.present[layers, :, cold] > 0) & (tables.present[layers, :, hot] == 0)
    if tables.num_nodes > 1:
        at, rank = layers[:, None], np.arange(allowed.shape[1])
        allowed &= ~tables.drop_leaves_one_node(at, cold[:, None], rank)
        single_node = tables.node_span[layers, hot] == 1
        allowed &= ~(single_node[:, None] & (tables.copies_per_node[at, tables.node, hot[:, None]] > 0))
    return allowed


def _swap_experts(tables: PlacementTables, slot_load: FloatArray, layers: IntArray) -> None:
    """Repeatedly swap an expert of the busiest rank with one of a less busy rank. Their `slot_load` moves along.

    This terminates, because each swap leaves fewer ranks at the previous maximum.
    """
    rank_load, num_ranks = slot_load.sum(axis=2), slot_load.shape[1]
    layers = layers[(tables.copies[layers] > 1).any(axis=1)]  # swapping two single copies needs a spare slot
    while len(layers) and num_ranks > 1:
        active = layers
        while len(active):
            active = active[_apply_best_swap(tables, slot_load, rank_load, active, min(FIRST_PASS_PARTNERS, num_ranks))]
        layers = layers[_apply_best_swap(tables, slot_load, rank_load, layers, num_ranks)]


def _apply_best_swap(
    tables: PlacementTables, slot_load: FloatArray, rank_load: FloatArray, layers: IntArray, num_partners: int
) -> BoolArray:
    """Apply each layer's best swap with one of its least busy ranks, if it gains enough. Return where it did."""
    partners = np.argpartition(rank_load[layers], num_partners - 1, axis=1)[:, :num_partners]
    busiest = rank_load[layers].argmax(axis=1)
    peak, (src_slot, partner, dst_slot) = _find_best_swap(tables, slot_load, rank_load, layers, busiest, partners)
    accept: BoolArray = peak < rank_load[layers, busiest] - MIN_SWAP_GAIN * rank_load[layers].mean(axis=1)
    at, src, src_slot, dst_slot = layers[accept], busiest[accept], src_slot[accept], dst_slot[accept]
    dst = partners[accept, partner[accept]]
    outgoing, incoming = tables.table[at, src, src_slot], tables.table[at, dst, dst_slot]
    tables.put(at, src, src_slot, incoming)
    tables.put(at, dst, dst_slot, outgoing)
    delta = slot_load[at, src, src_slot] - slot_load[at, dst, dst_slot]
    slot_load[at, src, src_slot] -= delta
    slot_load[at, dst, dst_slot] += delta
    rank_load[at, src] -= delta
    rank_load[at, dst] += delta
    return accept


def _find_best_swap(
    tables: PlacementTables,
    slot_load: FloatArray,
    rank_load: FloatArray,
    layers: IntArray,
    busiest: IntArray,
    partners: IntArray,
) -> tuple[FloatArray, tuple[IntArray, ...]]:
    """Return the best swap's resulting peak load, with any penalty, and its (own slot, partner, partner's slot)."""
    at = layers[:, None]
    outgoing = tables.table[layers, busiest]  # [layers, S]
    incoming = tables.table[at, partners]  # [layers, partners, S]
    can_give = tables.present[at[:, :, None], partners[:, None, :], outgoing[:, :, None]] == 0  # [layers, S, partners]
    can_take = tables.present[at[:, :, None], busiest[:, None, None], incoming] == 0  # [layers, partners, S]
    if tables.num_nodes > 1:
        src_node, dst_node = tables.node[busiest][:, None, None], tables.node[partners]
        can_give &= ~tables.move_leaves_one_node(at[:, :, None], outgoing[:, :, None], src_node, dst_node[:, None, :])
        can_take &= ~tables.move_leaves_one_node(at[:, :, None], incoming, dst_node[:, :, None], src_node)
    # There are millions of slot pairs, so each side is computed separately first, and the pairs in float32.
    given, taken = slot_load[layers, busiest][:, :, None], slot_load[at, partners]
    remaining = np.where(can_give, rank_load[layers, busiest][:, None, None] - given, np.inf)
    src_load = _pairwise(np.add, remaining, np.where(can_take, taken, np.inf))
    peak = np.maximum(src_load, _pairwise(np.subtract, rank_load[at, partners][:, None] + given, taken), out=src_load)
    penalty = SINGLE_COPY_SWAP_PENALTY * rank_load[layers].mean(axis=1, keepdims=True)
    penalty = (tables.copies[at, outgoing] == 1) * penalty
    peak += _pairwise(np.multiply, penalty[:, :, None], tables.copies[at[:, :, None], incoming] == 1)
    best = np.unravel_index(peak.reshape(len(layers), -1).argmin(axis=1), peak.shape[1:])
    return peak[(np.arange(len(layers)), *best)], best


def _pairwise(operation: np.ufunc, left: FloatArray, right: FloatArray | BoolArray) -> FloatArray:
    """Combine [layers, S, partners] and [layers, partners, S] into [layers, S, partners, S]."""
    return operation(left.astype(np.float32)[:, :, :, None], right.astype(np.float32)[:, None])
