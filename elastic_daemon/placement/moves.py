"""Changes to a placement that runs: repair after a loss, evacuation before one, respread after either, or a gain.

From one table to another: which loads, in which order, from where.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Iterable
from itertools import compress
from operator import itemgetter

import numpy as np

from elastic_daemon.placement.balance import balance_layers, validate_load
from elastic_daemon.placement.model import (
    EMPTY,
    HostCopies,
    Hosts,
    Imbalances,
    IntArray,
    Load,
    Placement,
    PlacementError,
    RepairPlan,
    SlotLoad,
    Source,
    copies,
    placement_from_table,
    require_slots,
    stack_expert_maps,
)
from elastic_daemon.placement.redundancy import add_copies, clear_duplicates, fill_empty_slots, spread_across_nodes
from elastic_daemon.placement.tables import PlacementTables


def plan_transition(start: Placement, target: IntArray, host_copies: HostCopies | None = None) -> RepairPlan:
    """Loads that change `start` into `target` [layers, N, S], layer by layer.

    What stays on a rank keeps its slot. Executed in order, no load overwrites the last live copy of an expert. A peer
    holds what it sends when its layer begins, so that a layer can also be executed as one exchange. Where slots trade
    single copies in a circle, one of these waits in a slot to spare meanwhile; where there is none, the circle stays
    as it was.
    """
    copied = frozenset(host_copies or ())
    slots = start.slots_per_rank
    old = stack_expert_maps(start)
    rows = zip(old.reshape(len(old), -1).tolist(), target.reshape(len(old), -1).tolist(), strict=True)
    loads: list[SlotLoad] = []
    table = []
    for layer, (before, after) in enumerate(rows):
        _pin_unmoved_experts(before, after, slots)
        steps = _LayerLoadOrder(before, after, slots)
        steps.run()
        held = set(before)
        for at, expert, evicts in steps.loads:
            source = Source.PEER if expert in held else Source.HOST if (layer, expert) in copied else Source.CHECKPOINT
            loads.append(SlotLoad(start.ranks[at // slots], layer, at % slots, expert, evicts, source))
        table.append(steps.current)
    columns = np.array(table, dtype=np.int64).reshape(old.shape)
    ranks = {rank: columns[:, index] for index, rank in enumerate(start.ranks)}
    return RepairPlan(Placement(start.experts, ranks), tuple(loads))


def _pin_unmoved_experts(before: list[int], after: list[int], slots: int) -> None:
    """Sort what each rank holds afterwards, so that an expert that stays there stays in its slot."""
    for first in range(0, len(before), slots):
        if before[first : first + slots] == after[first : first + slots]:
            continue
        for at in range(first, first + slots):
            expert = before[at]
            while after[at] != expert and expert != EMPTY:  # each exchange settles `at`, or there is none
                found = next((i for i in range(first, first + slots) if after[i] == expert != before[i]), None)
                if found is None:
                    break
                after[found], after[at] = after[at], expert


class _LayerLoadOrder:
    """The order within one layer. Slots are numbered over all ranks: dense index * S + slot."""

    def __init__(self, before: list[int], after: list[int], slots: int) -> None:
        self.before = before
        self.after = after
        self.current = list(before)
        self.slots = slots  # of one rank
        self.live_copies = Counter(before)
        self.blocked: dict[int, list[int]] = {}  # slots that hold the last copy of an expert, by it
        self.ready = deque(at for at, (old, new) in enumerate(zip(before, after, strict=True)) if old != new)
        self.settled: list[int] | None = None  # slots that hold what they are to hold, and no last copy
        self.loads: list[tuple[int, int, int]] = []  # (slot, expert, what it overwrites)

    def run(self) -> None:
        self._run_ready()
        while self.blocked:  # all of these hold the only copy of what another of these is to hold
            at = next(iter(self.blocked.values()))[0]
            if not self._break_cycle(self.before[at]):
                return
            self._run_ready()

    def _run_ready(self) -> None:
        while self.ready:
            at = self.ready.popleft()
            old = self.current[at]
            if old != EMPTY and self.live_copies[old] == 1:
                self.blocked.setdefault(old, []).append(at)
            else:
                self._load(at, self.after[at])

    def _load(self, at: int, expert: int) -> None:
        old, self.current[at] = self.current[at], expert
        self.live_copies[old] -= 1
        self.live_copies[expert] += 1
        self.loads.append((at, expert, old))
        self.ready.extend(self.blocked.pop(expert, ()))

    def _break_cycle(self, expert: int) -> bool:
        """Give `single` a second copy. False: no slot can be spared for it."""
        (goes_to,) = (at for slots in self.blocked.values() for at in slots if self.after[at] == expert)
        if self.settled is None:
            rows = enumerate(zip(self.current, self.after, strict=True))
            self.settled = [at for at, (now, new) in rows if now == new != EMPTY and self.live_copies[now] > 1]
        spare = [
            at for at in self.settled if self.live_copies[self.current[at]] > 1 and self.current[at] == self.after[at]
        ]
        if not spare:
            return False
        rank = goes_to // self.slots
        beside = [at for at in spare if at // self.slots == rank and self.current[at] == self.before[at]]
        at = (beside or spare)[0]
        held = self.current[at]
        if beside:  # it goes to that rank in any case, so it can stay: the two slots change roles
            self.after[at], self.after[goes_to] = expert, held
            self.settled.remove(at)
            self._load(at, expert)
        else:
            self._load(at, expert)
            self._run_ready()
            self._load(at, held)
        return True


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
    edit = _RepairPlanner(placement.restricted(kept))
    while (lost := edit.copies[:, :-1] == 0).any():
        layers = np.flatnonzero(lost.any(axis=1))
        edit.place_missing(layers, lost[layers].argmax(axis=1))
    _balance_repair_loads(edit)
    return edit.to_plan(host_copies)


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
    excesses: Imbalances | None = None,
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
    `plan_transition` for what else holds of the order. Source is PEER for what a live rank has. Raises NotEnoughSlots
    when N * S < E, PlacementError for a load of another shape.
    """
    members = set(ranks)
    require_slots(placement.experts, len(members), placement.slots_per_rank)
    tokens = None if load is None else validate_load(load, placement.layers, placement.experts)
    new = members - set(placement.ranks)
    start = placement.with_columns({rank: placement.empty_column() for rank in new}).restricted(members)
    tables = PlacementTables(start, hosts)
    goal = min(len(members), len(members) * placement.slots_per_rank // placement.experts)
    clear_duplicates(tables)
    add_copies(tables, goal)
    fill_empty_slots(tables, tokens)
    spread_across_nodes(tables, goal)
    target = tables.table if tokens is None else balance_layers(tables, tokens, goal, excesses)
    return plan_transition(start, target, host_copies)


def rebalance(
    load: Load,
    physical_to_logical: IntArray,
    ranks: int,
    hosts: Hosts | None = None,
    excesses: Imbalances | None = None,
) -> IntArray:
    """The table [layers, N * S] to change to, for `load` [layers, E]: `respread` over N dense ranks.

    To be used as the policy of vLLM's expert load balancer. Raises PlacementError if the table cannot be split over
    `ranks`.
    """
    tokens, table = np.asarray(load), np.asarray(physical_to_logical)
    if table.ndim != 2 or tokens.ndim != 2 or ranks < 1 or table.shape[1] % ranks:
        raise PlacementError(f"{list(table.shape)} slots and load {list(tokens.shape)} do not fit {ranks} ranks")
    placement = placement_from_table(table, tokens.shape[1], ranks)
    return respread(
        placement, placement.ranks, load=tokens, hosts=hosts, excesses=excesses
    ).placement.physical_to_logical()


def _balance_repair_loads(planner: _RepairPlanner) -> None:
    """Move loads from busy ranks to less busy ones that hold another copy of what was evicted.

    Sound for repairs only: their loads read from no rank, so none depends on the place of another.
    """
    received, moved = planner.loads_per_rank, True
    while moved:  # ends: each move lowers the sum of squared loads
        moved, fewest = False, min(received)
        for number, (layer, index, slot, expert, evicts) in enumerate(planner.loads):
            if received[index] - fewest < 2 or evicts == EMPTY or planner.held[layer, index, evicts]:
                continue  # in the last two cases it cost no copy here, and would there
            other = min(np.flatnonzero(planner.held[layer, :, evicts]).tolist(), key=received.__getitem__)
            if received[index] - received[other] < 2:
                continue
            place = int((planner.table[layer, other] == evicts).argmax())
            planner.put(layer, index, slot, evicts)
            planner.put(layer, other, place, expert)
            received[index] -= 1
            received[other] += 1
            planner.loads[number] = layer, other, place, expert, evicts
            moved = True


class _RepairPlanner:
    """A placement under repair, and the loads so far. Ranks are dense indices in here.

    Clients wait for it, and a large model loses thousands of experts: so all layers are repaired side by side.
    """

    def __init__(self, start: Placement) -> None:
        self.start = start
        self.table = stack_expert_maps(start)  # [layers, N, S]
        layers, ranks, _ = self.table.shape
        # The next two have one more expert, the last, which stands for EMPTY.
        self.held = np.zeros((layers, ranks, start.experts + 1), dtype=np.int16)  # slots of each rank that hold each
        np.add.at(self.held, (np.arange(layers)[:, None, None], np.arange(ranks)[:, None], self.table), np.int16(1))
        self.copies: IntArray = (self.held > 0).sum(axis=1)  # [layers, E + 1]
        self.loads_per_rank = [0] * ranks  # loads per rank
        self.loads: list[tuple[int, int, int, int, int]] = []  # layer, rank, slot, expert, what it evicts

    def place_missing(self, layers: IntArray, experts: IntArray) -> None:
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
            chosen.append(min(compress(range(ranks), equals), key=self.loads_per_rank.__getitem__))
            self.loads_per_rank[chosen[-1]] += 1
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

    def to_plan(self, host_copies: HostCopies | None) -> RepairPlan:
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
