"""The redundancy passes of a respread: enough copies of each expert, on distinct ranks and on several nodes."""

from typing import Final

import numpy as np

from elastic_daemon.controller.placement.model import EMPTY, FloatArray, IntArray
from elastic_daemon.controller.placement.tables import BoolArray, PlacementTables

MAX_COST: Final = np.iinfo(np.int64).max

FIRST_PASS_RANKS: Final = 8
"""How many ranks are tried first for a copy on another node. One of them nearly always works."""


def clear_duplicates(tables: PlacementTables) -> None:
    """Empty the slots whose expert is also in another slot of the same rank, unless S > E."""
    if tables.table.shape[2] > tables.copies.shape[1]:
        return
    while len(layers := np.flatnonzero((tables.held > 1).any(axis=(1, 2)))):
        duplicates = (tables.held[layers] > 1).reshape(len(layers), -1)
        rank, expert = np.divmod(duplicates.argmax(axis=1), tables.held.shape[2])
        slot = (tables.table[layers, rank] == expert[:, None]).argmax(axis=1)
        tables.put(layers, rank, slot, np.full(len(layers), EMPTY))


def add_copies(tables: PlacementTables, min_copies: int) -> None:
    """Put every expert on `min_copies` ranks: the rarest first, then those with the fewest candidate ranks."""
    while len(layers := np.flatnonzero((tables.copies < min_copies).any(axis=1))):
        copies, ranks = tables.copies[layers], tables.table.shape[1]
        scores = tables.eviction_scores(layers, min_copies)  # never all zero, because N * S >= min_copies * E
        has_spare = (scores > 0).any(axis=2).astype(np.float32)
        holding: FloatArray = np.einsum("ln,lne->le", has_spare, tables.presence(layers), optimize=True)
        candidates = has_spare.sum(axis=1, keepdims=True) - holding  # ranks that can take each expert, [layers, E]
        placeable = (copies < min_copies) & (candidates > 0)
        key = np.where(placeable, copies * (ranks + 1) + candidates, np.inf)
        can_add = placeable.any(axis=1)
        for index in np.flatnonzero(~can_add).tolist():
            _free_slot_for_copy(tables, int(layers[index]), scores[index], min_copies)
        if can_add.any():
            _add_one_copy(tables, layers[can_add], key[can_add].argmin(axis=1), scores[can_add])


def _add_one_copy(tables: PlacementTables, layers: IntArray, experts: IntArray, scores: IntArray) -> None:
    """Add one copy per layer. Prefer expendable slots, then new nodes, then ranks unlike the expert's holders."""
    shared = tables.count_shared_experts(layers, experts)
    shared += (shared.max() + 1) * (tables.copies_per_node[layers[:, None], tables.node, experts[:, None]] > 0)
    preference = tables.rank_preference(layers)
    cost = shared * (preference.max() + 1) + preference
    cost[tables.present[layers, :, experts] > 0] = np.inf
    eligible = np.where(np.isfinite(cost)[:, :, None], scores, 0)
    is_best = eligible == eligible.max(axis=(1, 2), keepdims=True)
    choice = np.where(is_best, cost[:, :, None], np.inf).reshape(len(layers), -1).argmin(axis=1)
    rank, slot = np.divmod(choice, scores.shape[2])
    tables.put(layers, rank, slot, experts)


def _free_slot_for_copy(tables: PlacementTables, layer: int, scores: IntArray, min_copies: int) -> None:
    """Add a copy of an expert when only its holders have spare slots, by moving another expert into one of those.

    The donor always has an expert that can move: its S experts are distinct, and the receiver keeps at most S - 1.
    """
    held = tables.held[layer]
    expert = int(np.flatnonzero(tables.copies[layer] < min_copies)[0])
    index, slot = divmod(int(scores.argmax()), scores.shape[1])
    donor = int(np.where(held[:, expert] > 0, MAX_COST, tables.writes_per_rank).argmin())
    donor_slot = int((held[index, tables.table[layer, donor]] == 0).argmax())
    layers = np.array([layer])
    tables.put(layers, np.array([index]), np.array([slot]), tables.table[layers, donor, donor_slot])
    tables.put(layers, np.array([donor]), np.array([donor_slot]), np.array([expert]))


def fill_empty_slots(tables: PlacementTables, load: FloatArray | None) -> None:
    """Fill each empty slot with an expert that its rank lacks: the one with the most load per copy, else the rarest.

    An expert that would then be on a single node is avoided. Ties go to the one whose holders overlap least with the
    rank.
    """
    while len(layers := np.flatnonzero((tables.table == EMPTY).any(axis=(1, 2)))):
        first = (tables.table[layers] == EMPTY).reshape(len(layers), -1).argmax(axis=1)
        rank, slot = np.divmod(first, tables.table.shape[2])
        present = tables.presence(layers)
        own = tables.present[layers, rank]
        together = np.matmul(present, own[:, :, None])
        shared = np.matmul(together.transpose(0, 2, 1), present)[:, 0]
        if load is None:
            priority = -tables.copies[layers].astype(np.float64)
        else:
            priority = load[layers] / np.maximum(tables.slots[layers], 1)
        single_node = (tables.node_span[layers] == 1) & (tables.copies_per_node[layers, tables.node[rank]] > 0)
        penalty = tables.held[layers, rank] * 2 + single_node
        priority = np.where(penalty == penalty.min(axis=1, keepdims=True), priority, -np.inf)
        best = priority == priority.max(axis=1, keepdims=True)
        tables.put(layers, rank, slot, np.where(best, shared, np.inf).argmin(axis=1))


def spread_across_nodes(tables: PlacementTables, min_copies: int) -> None:
    """Give each expert whose copies are all on one node a copy on another node, where possible.

    The expert replaces a copy beyond `min_copies`, or swaps places with a copy there. With `min_copies` >= 2, this
    always succeeds if the other nodes have E slots: some expert then has two copies there, and can give one up.
    """
    if tables.num_nodes == 1:
        return
    failed = np.zeros(tables.copies.shape, dtype=bool)
    while len(layers := np.flatnonzero((todo := tables.single_node_experts() & ~failed).any(axis=1))):
        experts = todo[layers].argmax(axis=1)
        done = _place_on_other_node(tables, layers, experts, FIRST_PASS_RANKS, min_copies)
        if not done.all():
            layers, experts = layers[~done], experts[~done]
            failed[layers, experts] = ~_place_on_other_node(tables, layers, experts, len(tables.node), min_copies)


def _place_on_other_node(
    tables: PlacementTables, layers: IntArray, experts: IntArray, num_candidates: int, min_copies: int
) -> BoolArray:
    """Try the `num_candidates` preferred ranks on other nodes for each layer's expert. Return where that succeeded."""
    preference = tables.rank_preference(layers)
    same_node = tables.copies_per_node[layers[:, None], tables.node, experts[:, None]] > 0
    ranks = np.argsort(preference + (preference.max() + 1) * same_node, axis=1)[:, :num_candidates]
    droppable, swappable = _remote_slots(tables, layers, experts, ranks, min_copies)
    can_drop = droppable.any(axis=(1, 2)) & (min_copies > 1)  # otherwise another expert could lose its second copy
    can_swap = swappable.any(axis=(1, 2)) & ~can_drop
    size = swappable.shape[1] * swappable.shape[2]
    for selected, slots, place in ((can_drop, droppable, PlacementTables.put), (can_swap, swappable, _swap_slots)):
        index, slot = np.divmod(slots[selected].reshape(-1, size).argmax(axis=1), slots.shape[2])
        place(tables, layers[selected], ranks[selected, index], slot, experts[selected])
    return np.asarray(can_drop | can_swap)


def _remote_slots(
    tables: PlacementTables, layers: IntArray, experts: IntArray, ranks: IntArray, min_copies: int
) -> tuple[BoolArray, BoolArray]:
    """Return which slots of `ranks` on other nodes can be overwritten, and which swapped: [len(layers), ranks, S]."""
    at, rank = layers[:, None, None], ranks[:, :, None]
    table = tables.table[layers[:, None], ranks]
    own_node = (tables.copies_per_node[layers, :, experts] > 0).argmax(axis=1)[:, None, None]
    is_remote = tables.node[rank] != own_node
    droppable = (tables.copies[at, table] > min_copies) & ~tables.drop_leaves_one_node(at, table, rank)
    droppable |= tables.held[at, rank, table] > 1
    holders = tables.present[layers, :, experts]
    overlap = np.matmul(holders[:, None, :], tables.presence(layers))[:, 0]  # how many holders have each other expert
    swappable = overlap[np.arange(len(layers))[:, None, None], table] < holders.sum(axis=1)[:, None, None]
    swappable &= ~tables.move_leaves_one_node(at, table, tables.node[rank], own_node)
    return is_remote & droppable, is_remote & swappable


def _swap_slots(tables: PlacementTables, layers: IntArray, ranks: IntArray, slots: IntArray, experts: IntArray) -> None:
    """Move one copy of each expert into the given slot, and that slot's expert to the vacated one."""
    displaced = tables.table[layers, ranks, slots]
    can_give = (tables.present[layers, :, experts] > 0) & (tables.present[layers, :, displaced] == 0)
    source = np.where(can_give, tables.rank_preference(layers), MAX_COST).argmin(axis=1)
    source_slot = (tables.table[layers, source] == experts[:, None]).argmax(axis=1)
    tables.put(layers, ranks, slots, experts)
    tables.put(layers, source, source_slot, displaced)
