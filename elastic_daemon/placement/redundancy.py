"""Copies: enough of each expert, on distinct ranks, and where hosts are known not all on one of them."""

from __future__ import annotations

from typing import Final

import numpy as np

from elastic_daemon.placement.model import EMPTY, FloatArray, IntArray
from elastic_daemon.placement.tables import BoolArray, PlacementTables

MAX_COST: Final = np.iinfo(np.int64).max

FIRST_PASS_RANKS: Final = 8
"""Ranks that are looked at first for a copy on another host: nearly always one of them will do."""


def clear_duplicates(tables: PlacementTables) -> None:
    """Empty slots whose expert is in another slot of the same rank: they add nothing. Not where S > E."""
    if tables.table.shape[2] > tables.copies.shape[1]:
        return
    while len(layers := np.flatnonzero((tables.held > 1).any(axis=(1, 2)))):
        rank, expert = np.divmod(
            (tables.held[layers] > 1).reshape(len(layers), -1).argmax(axis=1), tables.held.shape[2]
        )
        slot = (tables.table[layers, rank] == expert[:, None]).argmax(axis=1)
        tables.put(layers, rank, slot, np.full(len(layers), EMPTY))


def add_copies(tables: PlacementTables, min_copies: int) -> None:
    """Until every expert is on `goal` ranks: rarest first, then those with least choice of ranks."""
    while len(layers := np.flatnonzero((tables.copies < min_copies).any(axis=1))):
        copies, ranks = tables.copies[layers], tables.table.shape[1]
        spare = tables.eviction_scores(layers, min_copies=min_copies)  # never all zero here: N * S >= goal * E
        able = (spare > 0).any(axis=2).astype(np.float32)
        taken: FloatArray = np.einsum("ln,lne->le", able, tables.presence(layers), optimize=True)
        openings = able.sum(axis=1, keepdims=True) - taken  # ranks that can take each expert, [layers, E]
        open_ = (copies < min_copies) & (openings > 0)
        key = np.where(open_, copies * (ranks + 1) + openings, np.inf)
        some = open_.any(axis=1)
        for index in np.flatnonzero(~some).tolist():
            _free_slot_for_copy(tables, int(layers[index]), spare[index], min_copies)
        if some.any():
            _add_one_copy(tables, layers[some], key[some].argmin(axis=1), spare[some])


def _add_one_copy(tables: PlacementTables, layers: IntArray, experts: IntArray, spare: IntArray) -> None:
    """One more copy in each layer: over the sparsest slot, on a new host, away from the expert's other partners."""
    shared = tables.count_shared_experts(layers, experts)
    shared += (shared.max() + 1) * (tables.copies_per_node[layers[:, None], tables.node, experts[:, None]] > 0)
    turns = tables.rank_preference(layers)
    cost = shared * (turns.max() + 1) + turns
    cost[tables.present[layers, :, experts] > 0] = np.inf
    best = np.where(np.isfinite(cost)[:, :, None], spare, 0)
    sparsest = best == best.max(axis=(1, 2), keepdims=True)
    choice = np.where(sparsest, cost[:, :, None], np.inf).reshape(len(layers), -1).argmin(axis=1)
    rank, slot = np.divmod(choice, spare.shape[2])
    tables.put(layers, rank, slot, experts)


def _free_slot_for_copy(tables: PlacementTables, layer: int, spare: IntArray, min_copies: int) -> None:
    """Only ranks that hold it already have a slot to spare: move an expert there from a rank that does not hold it.

    One can move: that rank's S experts are distinct, the other has at most S - 1 besides its spare slot.
    """
    held = tables.held[layer]
    expert = int(np.flatnonzero(tables.copies[layer] < min_copies)[0])
    index, slot = divmod(int(spare.argmax()), spare.shape[1])
    donor = int(np.where(held[:, expert] > 0, MAX_COST, tables.writes_per_rank).argmin())
    donated = int((held[index, tables.table[layer, donor]] == 0).argmax())
    here = np.array([layer])
    tables.put(here, np.array([index]), np.array([slot]), tables.table[here, donor, donated])
    tables.put(here, np.array([donor]), np.array([donated]), np.array([expert]))


def fill_empty_slots(tables: PlacementTables, load: FloatArray | None) -> None:
    """Every empty slot gets what its rank lacks: the expert with most `load` per copy, without load the rarest.

    Not one that would then be on this host alone, if there is another; among equals one from ranks that this rank
    shares least with.
    """
    while len(layers := np.flatnonzero((tables.table == EMPTY).any(axis=(1, 2)))):
        first = (tables.table[layers] == EMPTY).reshape(len(layers), -1).argmax(axis=1)
        rank, slot = np.divmod(first, tables.table.shape[2])
        present = tables.presence(layers)
        own = tables.present[layers, rank]
        together = np.matmul(present, own[:, :, None])
        shared = np.matmul(together.transpose(0, 2, 1), present)[:, 0]
        if load is None:
            want = -tables.copies[layers].astype(np.float64)
        else:
            want = load[layers] / np.maximum(tables.slots[layers], 1)
        alone = (tables.node_span[layers] == 1) & (tables.copies_per_node[layers, tables.node[rank]] > 0)
        avoid = tables.held[layers, rank] * 2 + alone
        want = np.where(avoid == avoid.min(axis=1, keepdims=True), want, -np.inf)
        best = want == want.max(axis=1, keepdims=True)
        tables.put(layers, rank, slot, np.where(best, shared, np.inf).argmin(axis=1))


def spread_across_nodes(tables: PlacementTables, min_copies: int) -> None:
    """Until no expert has several copies on one host only, or none of those can be helped.

    A confined expert replaces a copy beyond `goal` on another host, or trades places with a copy there. With two
    copies of everything (goal >= 2) that always succeeds if the hosts other than its own have E slots: some expert
    then has two copies there, and either trades one, or has more than `goal`.
    """
    if tables.num_nodes == 1:
        return
    helpless = np.zeros(tables.copies.shape, dtype=bool)
    while len(layers := np.flatnonzero((todo := tables.single_node_experts() & ~helpless).any(axis=1))):
        experts = todo[layers].argmax(axis=1)
        few = _rank_candidates(tables, layers, experts, FIRST_PASS_RANKS)
        done = _place_on_other_node(tables, layers, experts, few, min_copies)
        if not done.all():
            layers, experts = layers[~done], experts[~done]
            away = _rank_candidates(tables, layers, experts, len(tables.node))
            helpless[layers, experts] = ~_place_on_other_node(tables, layers, experts, away, min_copies)


def _rank_candidates(tables: PlacementTables, layers: IntArray, experts: IntArray, count: int) -> IntArray:
    """The first so many ranks in turn, those on other hosts before all others, [len(layers), number]."""
    turns = tables.rank_preference(layers)
    key = turns + (turns.max() + 1) * (tables.copies_per_node[layers[:, None], tables.node, experts[:, None]] > 0)
    return np.argsort(key, axis=1)[:, :count]


def _place_on_other_node(
    tables: PlacementTables, layers: IntArray, experts: IntArray, ranks: IntArray, min_copies: int
) -> BoolArray:
    """Give confined experts a copy on one of `ranks` [len(layers), any number]; says where that was possible."""
    drop, trade = _remote_slots(tables, layers, experts, ranks, min_copies)
    can_drop = drop.any(axis=(1, 2)) & (min_copies > 1)  # with less, what is dropped is a second copy
    can_trade = trade.any(axis=(1, 2)) & ~can_drop
    size = trade.shape[1] * trade.shape[2]
    for can, where, place in ((can_drop, drop, _overwrite_slot), (can_trade, trade, _swap_slots)):
        index, slot = np.divmod(where[can].reshape(-1, size).argmax(axis=1), where.shape[2])
        place(tables, layers[can], experts[can], ranks[can, index], slot)
    return np.asarray(can_drop | can_trade)


def _remote_slots(
    tables: PlacementTables, layers: IntArray, experts: IntArray, ranks: IntArray, min_copies: int
) -> tuple[BoolArray, BoolArray]:
    """Slots of `ranks` [len(layers), ranks, S] on other hosts: those that can be overwritten, or trade places."""
    at, rank = layers[:, None, None], ranks[:, :, None]
    table = tables.table[layers[:, None], ranks]
    here = (tables.copies_per_node[layers, :, experts] > 0).argmax(axis=1)[:, None, None]
    away = tables.node[rank] != here
    can_go = (tables.copies[at, table] > min_copies) & ~tables.drop_leaves_one_node(at, table, rank)
    can_go |= tables.held[at, rank, table] > 1
    holders = tables.present[layers, :, experts]
    beside = np.matmul(holders[:, None, :], tables.presence(layers))[:, 0]  # holders of the expert that hold others
    can_come = beside[np.arange(len(layers))[:, None, None], table] < holders.sum(axis=1)[:, None, None]
    can_come &= ~tables.move_leaves_one_node(at, table, tables.node[rank], here)
    return away & can_go, away & can_come


def _overwrite_slot(
    tables: PlacementTables, layers: IntArray, experts: IntArray, rank: IntArray, slot: IntArray
) -> None:
    tables.put(layers, rank, slot, experts)


def _swap_slots(tables: PlacementTables, layers: IntArray, experts: IntArray, rank: IntArray, slot: IntArray) -> None:
    other = tables.table[layers, rank, slot]
    can_give = (tables.present[layers, :, experts] > 0) & (tables.present[layers, :, other] == 0)
    source = np.where(can_give, tables.rank_preference(layers), MAX_COST).argmin(axis=1)
    own = (tables.table[layers, source] == experts[:, None]).argmax(axis=1)
    tables.put(layers, rank, slot, experts)
    tables.put(layers, source, own, other)
