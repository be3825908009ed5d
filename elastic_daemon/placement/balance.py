"""Load: how evenly a placement spreads it, and few moves that spread it better.

Tokens count for the copies that `serving` sends them to, as ranks do.

When enough tokens are counted for experts to move by them.

A few answers want other experts than the next few. Whoever followed each window would move most layers each time, and
at a load at which a step is too small to gain by it.
"""

from __future__ import annotations

from typing import Final

import numpy as np

from elastic_daemon.placement.model import (
    FloatArray,
    Imbalances,
    IntArray,
    Load,
    Placement,
    PlacementError,
    stack_expert_maps,
)
from elastic_daemon.placement.replica_choice import choose_replicas, load_imbalance, max_load_per_copy
from elastic_daemon.placement.tables import BoolArray, PlacementTables

REBALANCE_TOKENS: Final = 300_000
"""Tokens that a rank has computed in a layer, on average."""


class LoadAccumulator:
    """Adds up the loads of an epoch's windows. A load is balanced when it has twice the tokens of the one before, or
    `enough` in a layer. All ranks add the same loads, and so decide alike."""

    def __init__(self, threshold: int, previous: IntArray | None = None) -> None:
        """`before`: the last load of an earlier epoch."""
        self._threshold = threshold
        self._previous_tokens = 0 if previous is None else _tokens_per_layer(previous)
        self._load: IntArray | None = None

    def add(self, window: IntArray) -> IntArray | None:
        """The load to balance by, [layers, E] as `window`; None while it has too few tokens."""
        load = window if self._load is None else self._load + window
        if (tokens := _tokens_per_layer(load)) < max(1, min(2 * self._previous_tokens, self._threshold)):
            self._load = load
            return None
        self._load, self._previous_tokens = None, tokens
        return load


def _tokens_per_layer(load: IntArray) -> int:
    return int(load.sum()) // len(load)


IMBALANCE_TOLERANCE: Final = 0.05
"""A layer whose hottest rank has at most this much more than the mean stays as it is."""

MIN_LAYER_GAIN: Final = 0.03
"""A layer changes only if that takes at least this share of the mean rank load off its hottest rank."""

MIN_SWAP_GAIN: Final = 0.005
"""Two experts trade places only where that takes this share of the mean rank load off the hottest rank."""

MIN_REASSIGN_GAIN: Final = 0.1
"""A copy changes from one expert to another only where the load per copy of the first was this much higher than that of
the other becomes."""

SINGLE_COPY_SWAP_PENALTY: Final = 0.005
"""A trade of two single copies has to take that much more off: on the way one of them waits in a slot to spare, which
costs a load or two more."""

FIRST_PASS_PARTNERS: Final = 8
"""Trades of the hottest rank are first looked for among that many coldest heat, then among all."""


def validate_load(load: Load, layers: int, experts: int) -> FloatArray:
    """`load` as [layers, E]. Raises PlacementError if that is not its shape, or a number is negative or no number."""
    tokens = np.asarray(load, dtype=np.float64)
    if tokens.shape != (layers, experts):
        raise PlacementError(f"load must be [layers, experts] = {[layers, experts]}, got {list(tokens.shape)}")
    if not (np.isfinite(tokens).all() and (tokens >= 0).all()):
        raise PlacementError("load must be finite and not negative")
    return tokens


def balancedness(placement: Placement, load: Load) -> float:
    """Mean rank load over the highest, each summed over layers first, as vLLM reports it. 1.0 without load."""
    return rank_balancedness(
        rank_loads(stack_expert_maps(placement), validate_load(load, placement.layers, placement.experts))
    )


def rank_balancedness(loads: FloatArray) -> float:
    """The `balancedness` of the tokens of ranks, [layers, N]."""
    highest = loads.max(axis=1).sum()
    return float(loads.mean(axis=1).sum() / highest) if highest > 0 else 1.0


def rank_loads(table: IntArray, load: FloatArray) -> FloatArray:
    """Tokens that each rank of a table [layers, N, S] computes, [layers, N]."""
    loads: FloatArray = _slot_loads(table, load).sum(axis=2)
    return loads


def _slot_loads(table: IntArray, load: FloatArray) -> FloatArray:
    return choose_replicas(table.reshape(len(table), -1), table.shape[1], load).slot_loads(load, table.shape)


def balance_layers(
    tables: PlacementTables, load: FloatArray, min_copies: int, imbalances: Imbalances | None = None
) -> IntArray:
    """The table [layers, N, S] with a cooler hottest rank in each layer that is out of balance. No slot is empty.

    First hot experts get copies of cold ones that have more than `goal`, which costs one load each; then experts of
    the hottest rank trade places with colder ones. Every copy stays the only one on its rank, and no expert comes to
    have several copies on one host alone. `tables` is used up.
    """
    before, now = tables.table.copy(), load_imbalance(rank_loads(tables.table, load))
    if imbalances is not None:
        now = np.minimum(now, imbalances)
    layers = np.flatnonzero(now > IMBALANCE_TOLERANCE)
    if not len(layers):
        return before
    _reassign_copies(tables, load, layers, min_copies)
    _swap_experts(tables, _slot_loads(tables.table, load), layers)
    worth = load_imbalance(rank_loads(tables.table, load)) < now - MIN_LAYER_GAIN
    return np.where(worth[:, None, None], tables.table, before)


def _reassign_copies(tables: PlacementTables, load: FloatArray, layers: IntArray, min_copies: int) -> None:
    """In each step the expert with most load per copy takes the copy of which least is missed, on the coldest rank.

    That rank is guessed as if all copies served: which ones do changes with each step.
    """
    heat: FloatArray = np.einsum("lne,le->ln", tables.held, load / tables.slots, optimize=True)
    most = max_load_per_copy(load, heat.shape[1])
    done = tables.copies >= heat.shape[1]
    while True:
        share = np.where(done[layers], -1.0, load[layers] / tables.slots[layers])
        hot, hottest = share.argmax(axis=1), share.max(axis=1)
        wanting = hottest > most[layers]
        layers, hot, hottest = layers[wanting], hot[wanting], hottest[wanting]
        if not len(layers):
            return
        cold, least, can = _find_coldest_expert(tables, load, layers, hot, min_copies)
        rank = np.where(can, heat[layers], np.inf).argmin(axis=1)
        worth = can.any(axis=1) & (hottest > (1 + MIN_REASSIGN_GAIN) * least)
        done[layers[~worth], hot[~worth]] = True
        if worth.any():
            _reassign_copy(tables, load, heat, layers[worth], hot[worth], cold[worth], rank[worth])
            now = layers[worth]
            done[now] |= tables.copies[now] >= heat.shape[1]


def _find_coldest_expert(
    tables: PlacementTables, load: FloatArray, layers: IntArray, hot: IntArray, min_copies: int
) -> tuple[IntArray, FloatArray, BoolArray]:
    """The expert of each layer that has least load per copy with one copy less, that load, and on which ranks [N] `hot`
    can have its copy.
    """
    spare = tables.copies[layers] > min_copies
    missed = np.where(spare, load[layers] / np.maximum(tables.slots[layers] - 1, 1), np.inf)
    missed[np.arange(len(layers)), hot] = np.inf
    cold = missed.argmin(axis=1)
    can = _can_reassign(tables, layers, hot, cold)
    if len(stuck := np.flatnonzero(~can.any(axis=1))):  # the hot expert is wherever the coldest is: one that is not
        where = layers[stuck]
        lacks = 1 - tables.present[where, :, hot[stuck]]
        elsewhere = np.matmul(lacks[:, None, :], tables.presence(where))[:, 0] > 0
        missed[stuck] = np.where(elsewhere, missed[stuck], np.inf)
        cold[stuck] = missed[stuck].argmin(axis=1)
        can[stuck] = _can_reassign(tables, where, hot[stuck], cold[stuck])
    return cold, missed[np.arange(len(layers)), cold], can


def _can_reassign(tables: PlacementTables, layers: IntArray, hot: IntArray, cold: IntArray) -> BoolArray:
    """Ranks [len(layers), N] on which `hot` can take the place of `cold`."""
    can: BoolArray = (tables.present[layers, :, cold] > 0) & (tables.present[layers, :, hot] == 0)
    if tables.num_nodes > 1:
        at, rank = layers[:, None], np.arange(can.shape[1])
        can &= ~tables.drop_leaves_one_node(at, cold[:, None], rank)
        one_host = tables.node_span[layers, hot] == 1
        can &= ~(one_host[:, None] & (tables.copies_per_node[at, tables.node, hot[:, None]] > 0))
    return can


def _reassign_copy(
    tables: PlacementTables,
    load: FloatArray,
    rank_load: FloatArray,
    layers: IntArray,
    hot: IntArray,
    cold: IntArray,
    rank: IntArray,
) -> None:
    slot = (tables.table[layers, rank] == cold[:, None]).argmax(axis=1)
    both = np.stack([hot, cold])
    before = load[layers, both] / tables.slots[layers, both]
    held = tables.held[layers, :, both]  # [2, len(layers), N]
    tables.put(layers, rank, slot, hot)
    after = load[layers, both] / tables.slots[layers, both]
    rank_load[layers] += (tables.held[layers, :, both] * after[:, :, None] - held * before[:, :, None]).sum(axis=0)


def _swap_experts(tables: PlacementTables, slot_load: FloatArray, layers: IntArray) -> None:
    """In each step one expert of the hottest rank trades places with one of a colder rank. `share`: the tokens of each
    slot, which go along.

    Ends: each trade leaves fewer ranks as hot as the hottest was.
    """
    heat, number = slot_load.sum(axis=2), slot_load.shape[1]
    # A trade of two single copies needs a slot for one of them to wait in.
    layers = layers[(tables.copies[layers] > 1).any(axis=1)]
    while len(layers) and number > 1:
        narrow = layers
        while len(narrow):
            narrow = narrow[_apply_best_swap(tables, slot_load, heat, narrow, min(FIRST_PASS_PARTNERS, number))]
        layers = layers[_apply_best_swap(tables, slot_load, heat, layers, number)]


def _apply_best_swap(
    tables: PlacementTables, slot_load: FloatArray, rank_load: FloatArray, layers: IntArray, num_partners: int
) -> BoolArray:
    """The best trade of each layer with one of its `coldest` ranks, if it is worth it; says in which layers it was."""
    partners = np.argpartition(rank_load[layers], num_partners - 1, axis=1)[:, :num_partners]
    hottest = rank_load[layers].argmax(axis=1)
    worst, (own, partner, other) = _find_best_swap(tables, slot_load, rank_load, layers, hottest, partners)
    worth: BoolArray = worst < rank_load[layers, hottest] - MIN_SWAP_GAIN * rank_load[layers].mean(axis=1)
    at, here, own, other = layers[worth], hottest[worth], own[worth], other[worth]
    there = partners[worth, partner[worth]]
    mine, theirs = tables.table[at, here, own], tables.table[at, there, other]
    tables.put(at, here, own, theirs)
    tables.put(at, there, other, mine)
    less = slot_load[at, here, own] - slot_load[at, there, other]
    slot_load[at, here, own] -= less
    slot_load[at, there, other] += less
    rank_load[at, here] -= less
    rank_load[at, there] += less
    return worth


def _find_best_swap(
    tables: PlacementTables,
    slot_load: FloatArray,
    rank_load: FloatArray,
    layers: IntArray,
    hottest: IntArray,
    partners: IntArray,
) -> tuple[FloatArray, tuple[IntArray, ...]]:
    """The load of the hotter of the two ranks after the best trade, `SINGLE_COPY_SWAP_PENALTY` added; (own slot,
    partner, other slot)."""
    at = layers[:, None]
    mine = tables.table[layers, hottest]  # [layers, S]
    theirs = tables.table[at, partners]  # [layers, partners, S]
    comes = tables.present[at[:, :, None], partners[:, None, :], mine[:, :, None]] == 0  # [layers, S, partners]
    goes = tables.present[at[:, :, None], hottest[:, None, None], theirs] == 0  # [layers, partners, S]
    if tables.num_nodes > 1:
        here, there = tables.node[hottest][:, None, None], tables.node[partners]
        comes &= ~tables.move_leaves_one_node(at[:, :, None], mine[:, :, None], here, there[:, None, :])
        goes &= ~tables.move_leaves_one_node(at[:, :, None], theirs, there[:, :, None], here)
    # There are millions of pairs of slots. So each side is worked out alone first, and pairs in single precision.
    given, taken = slot_load[layers, hottest][:, :, None], slot_load[at, partners]
    hot = _pairwise(
        np.add,
        np.where(comes, rank_load[layers, hottest][:, None, None] - given, np.inf),
        np.where(goes, taken, np.inf),
    )
    worst = np.maximum(hot, _pairwise(np.subtract, rank_load[at, partners][:, None] + given, taken), out=hot)
    detour = (tables.copies[at, mine] == 1) * (SINGLE_COPY_SWAP_PENALTY * rank_load[layers].mean(axis=1, keepdims=True))
    worst += _pairwise(np.multiply, detour[:, :, None], tables.copies[at[:, :, None], theirs] == 1)
    best = np.unravel_index(worst.reshape(len(layers), -1).argmin(axis=1), worst.shape[1:])
    return worst[(np.arange(len(layers)), *best)], best


def _pairwise(operation: np.ufunc, mine: FloatArray, theirs: FloatArray | BoolArray) -> FloatArray:
    """[layers, S, partners, S], of [layers, S, partners] and [layers, partners, S]."""
    return operation(mine.astype(np.float32)[:, :, :, None], theirs.astype(np.float32)[:, None])
