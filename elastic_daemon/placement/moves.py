"""Changes to a placement that runs: repair after a loss, evacuation before one, respread after either, or a gain."""

from __future__ import annotations

from collections.abc import Iterable
from itertools import compress
from operator import itemgetter

import numpy as np

from elastic_daemon.placement.balance import balance, tokens_per_expert
from elastic_daemon.placement.model import (
    EMPTY,
    Excesses,
    HostCopies,
    Hosts,
    IntArray,
    Load,
    Placement,
    PlacementError,
    RepairPlan,
    SlotLoad,
    Source,
    copies,
    placed,
    require_slots,
    stacked,
)
from elastic_daemon.placement.order import plan_between
from elastic_daemon.placement.spread import clear_duplicates, fill_empty, raise_copies, spread_over_hosts
from elastic_daemon.placement.tables import Tables

Index = int | IntArray


def repair(placement: Placement, survivors: Iterable[int], host_copies: HostCopies | None = None) -> RepairPlan:
    """The fewest loads after which `survivors` hold every expert: one for each (layer, expert) that none of them has.

    No load when tables alone suffice. A lost expert replaces the expert with most copies (before that, a duplicate
    within its rank or nothing), never a last copy, on the rank with fewest loads so far. Source is HOST for pairs in
    `host_copies`, else CHECKPOINT. Raises NotEnoughSlots when the survivors' slots are fewer than E, PlacementError
    for a survivor that the placement does not know.
    """
    kept = set(survivors)
    require_slots(placement.experts, len(kept), placement.slots_per_rank)
    edit = _Edit(placement.restricted(kept))
    while (lost := edit.copies[:, :-1] == 0).any():
        layers = np.flatnonzero(lost.any(axis=1))
        edit.load(layers, lost[layers].argmax(axis=1))
    _even_out(edit)
    return edit.plan(host_copies)


def evacuate(placement: Placement, leaving: Iterable[int]) -> RepairPlan:
    """The fewest loads after which the ranks that stay hold every expert. The leaving ones keep what they hold.

    As `repair`, but the source is PEER: a leaving rank, which still lives. CHECKPOINT only for what nobody holds.
    Raises NotEnoughSlots when the slots of those that stay are fewer than E.
    """
    plan = repair(placement, set(placement.ranks) - set(leaving))
    held = copies(placement)
    loads = (load._replace(source=Source.PEER) if held[load.layer, load.expert] else load for load in plan.loads)
    return RepairPlan(placement.with_columns(plan.placement.columns), tuple(loads))


def respread(
    placement: Placement,
    ranks: Iterable[int],
    host_copies: HostCopies | None = None,
    load: Load | None = None,
    hosts: Hosts | None = None,
    excesses: Excesses | None = None,
) -> RepairPlan:
    """Loads after which `expert_safety` on `ranks` is as high as slots allow: min(N, N * S // E) copies of everything.

    Ranks that the placement does not know start empty; no slot stays empty, or holds what its rank has already. Few
    moves: a copy moves only where it raises the minimum, fills a slot, comes to a second host or is worth it for
    balance.

    `load` [layers, E]: tokens per expert; slots beyond the guaranteed copies go to the hottest experts, and the
    hottest rank of each layer is relieved (`balance`). None: nothing is known, and nothing moves for balance.
    `excesses`: those of this load by the routes that ranks use; a layer has to become better than that.
    `hosts`: the host of each rank, all on one without it; no expert with several copies has them all on one host, if
    that is possible, so that with two copies of everything the loss of a whole host needs no disk read.

    Executed in order, no load overwrites the last live copy of an expert, so that the group can serve in between; see
    `plan_between` for what else holds of the order. Source is PEER for what a live rank has. Raises NotEnoughSlots
    when N * S < E, PlacementError for a load of another shape.
    """
    members = set(ranks)
    require_slots(placement.experts, len(members), placement.slots_per_rank)
    tokens = None if load is None else tokens_per_expert(load, placement.layers, placement.experts)
    new = members - set(placement.ranks)
    start = placement.with_columns({rank: placement.empty_column() for rank in new}).restricted(members)
    tables = Tables(start, hosts)
    goal = min(len(members), len(members) * placement.slots_per_rank // placement.experts)
    clear_duplicates(tables)
    raise_copies(tables, goal)
    fill_empty(tables, tokens)
    spread_over_hosts(tables, goal)
    target = tables.table if tokens is None else balance(tables, tokens, goal, excesses)
    return plan_between(start, target, host_copies)


def rebalance(
    load: Load, physical_to_logical: IntArray, ranks: int, hosts: Hosts | None = None, excesses: Excesses | None = None
) -> IntArray:
    """The table [layers, N * S] to change to, for `load` [layers, E]: `respread` over N dense ranks.

    To be used as the policy of vLLM's expert load balancer. Raises PlacementError if the table cannot be split over
    `ranks`.
    """
    tokens, table = np.asarray(load), np.asarray(physical_to_logical)
    if table.ndim != 2 or tokens.ndim != 2 or ranks < 1 or table.shape[1] % ranks:
        raise PlacementError(f"{list(table.shape)} slots and load {list(tokens.shape)} do not fit {ranks} ranks")
    placement = placed(table, tokens.shape[1], ranks)
    return respread(
        placement, placement.ranks, load=tokens, hosts=hosts, excesses=excesses
    ).placement.physical_to_logical()


def _even_out(edit: _Edit) -> None:
    """Move loads from busy ranks to less busy ones that hold another copy of what was evicted.

    Sound for repairs only: their loads read from no rank, so none depends on the place of another.
    """
    received, moved = edit.received, True
    while moved:  # ends: each move lowers the sum of squared loads
        moved, fewest = False, min(received)
        for number, (layer, index, slot, expert, evicts) in enumerate(edit.loads):
            if received[index] - fewest < 2 or evicts == EMPTY or edit.held[layer, index, evicts]:
                continue  # in the last two cases it cost no copy here, and would there
            other = min(np.flatnonzero(edit.held[layer, :, evicts]).tolist(), key=received.__getitem__)
            if received[index] - received[other] < 2:
                continue
            place = int((edit.table[layer, other] == evicts).argmax())
            edit.put(layer, index, slot, evicts)
            edit.put(layer, other, place, expert)
            received[index] -= 1
            received[other] += 1
            edit.loads[number] = layer, other, place, expert, evicts
            moved = True


class _Edit:
    """A placement under repair, and the loads so far. Ranks are dense indices in here.

    Clients wait for it, and a large model loses thousands of experts: so all layers are repaired side by side.
    """

    def __init__(self, start: Placement) -> None:
        self.start = start
        self.table = stacked(start)  # [layers, N, S]
        layers, ranks, _ = self.table.shape
        # The next two have one more expert, the last, which stands for EMPTY.
        self.held = np.zeros((layers, ranks, start.experts + 1), dtype=np.int16)  # slots of each rank that hold each
        np.add.at(self.held, (np.arange(layers)[:, None, None], np.arange(ranks)[:, None], self.table), np.int16(1))
        self.copies: IntArray = (self.held > 0).sum(axis=1)  # [layers, E + 1]
        self.received = [0] * ranks  # loads per rank
        self.loads: list[tuple[int, int, int, int, int]] = []  # layer, rank, slot, expert, what it evicts

    def load(self, layers: IntArray, experts: IntArray) -> None:
        """Bring an expert that nobody has to each of these layers, into the slot that is missed least; among equals, to
        the rank with fewest loads so far."""
        table, (_, ranks, width) = self.table[layers], self.held.shape
        # Flat indices: several times as fast. Where the slot is empty they are of anything.
        spare = self.copies.take(table + layers[:, None, None] * width)
        rows = (layers[:, None] * ranks + np.arange(ranks)) * width
        spare[self.held.take(table + rows[:, :, None]) > 1] = ranks + 1  # a duplicate within its rank
        spare[table == EMPTY] = ranks + 2
        best, chosen = spare.max(axis=2), []
        for equals in (best == best.max(axis=1, keepdims=True)).tolist():
            chosen.append(min(compress(range(ranks), equals), key=self.received.__getitem__))
            self.received[chosen[-1]] += 1
        slots = spare[np.arange(len(layers)), chosen].argmax(axis=1)
        evicts = self.put(layers, np.array(chosen), slots, experts)
        self.loads += zip(layers.tolist(), chosen, slots.tolist(), experts.tolist(), evicts.tolist(), strict=True)

    def put(self, layer: Index, index: Index, slot: Index, expert: Index) -> IntArray:
        """Change the tables alone, in each layer once at most; returns what the slots held."""
        before: IntArray = self.table[layer, index, slot]
        self.table[layer, index, slot] = expert
        self.held[layer, index, before] -= 1
        self.copies[layer, before] -= self.held[layer, index, before] == 0
        self.copies[layer, expert] += self.held[layer, index, expert] == 0
        self.held[layer, index, expert] += 1
        return before

    def plan(self, host_copies: HostCopies | None) -> RepairPlan:
        ranks, copied = self.start.ranks, frozenset(host_copies or ())
        loads = (
            SlotLoad(
                ranks[index],
                layer,
                slot,
                expert,
                evicts,
                Source.HOST if (layer, expert) in copied else Source.CHECKPOINT,
            )
            for layer, index, slot, expert, evicts in sorted(self.loads, key=itemgetter(0, 3))
        )
        columns = {rank: self.table[:, index] for index, rank in enumerate(ranks)}
        return RepairPlan(Placement(self.start.experts, columns), tuple(loads))
