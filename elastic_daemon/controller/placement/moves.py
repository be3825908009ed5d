"""Plans that change a running placement: repair after a loss, evacuation before a departure, and respread."""

from collections import Counter, deque
from collections.abc import Collection, Iterable, Mapping
from itertools import compress
from operator import itemgetter

import numpy as np

from elastic_daemon.controller.placement.balance import balance_layers, validate_load
from elastic_daemon.controller.placement.model import (
    EMPTY,
    BoolArray,
    HostCopies,
    Hosts,
    Imbalances,
    IntArray,
    Load,
    NodeCopies,
    Placement,
    PlacementError,
    RepairPlan,
    SlotLoad,
    Source,
    copies,
    count_holders,
    placement_from_table,
    readable_copies,
    require_slots,
    stack_expert_maps,
)
from elastic_daemon.controller.placement.redundancy import (
    add_copies,
    clear_duplicates,
    fill_empty_slots,
    spread_across_nodes,
)
from elastic_daemon.controller.placement.tables import PlacementTables

Index = int | IntArray


def repair(
    placement: Placement,
    survivors: Iterable[int],
    host_copies: HostCopies | NodeCopies | None = None,
    hosts: Hosts | None = None,
) -> RepairPlan:
    """Plan the fewest loads after which `survivors` hold every expert: one for each missing (layer, expert).

    A missing expert takes an empty slot, else a duplicate within a rank, else a slot of the expert with the most
    copies, but never a last copy. Loads are spread over the ranks. Their source is `HOST` if the rank can read one of
    the `host_copies`, else `CHECKPOINT`. If these are given by node, and `hosts` has each rank's node, an expert goes
    to a node with its copy while that node has such slots.

    Raise NotEnoughSlots if the survivors have fewer than E slots, or PlacementError if one is not in the placement.
    """
    kept = set(survivors)
    require_slots(placement.experts, len(kept), placement.slots_per_rank)
    start = placement.restricted(kept)
    planner = _RepairPlanner(start, readable_copies(start, host_copies, hosts))
    for allowed in (planner.readable, np.ones_like(planner.readable)):  # loads from host memory choose first
        lost = (planner.copies[:, :-1] == 0) & allowed.any(axis=1)
        while lost.any():
            layers = np.flatnonzero(lost.any(axis=1))
            experts = lost[layers].argmax(axis=1)
            lost[layers, experts] = False
            planner.place_missing(layers, experts, allowed[layers, :, experts])
    planner.balance_loads()
    return planner.to_plan()


def reload_slots(
    plan: RepairPlan,
    damaged: Mapping[int, Collection[tuple[int, int]]],
    host_copies: HostCopies | NodeCopies | None = None,
    hosts: Hosts | None = None,
) -> RepairPlan:
    """Add a load for each `damaged` (layer, slot) of a rank, unless the plan already overwrites it or it is empty."""
    placement = plan.placement
    slots = {(rank, *slot) for rank in placement.ranks for slot in damaged.get(rank, ())}
    if not slots:
        return plan
    readable = dict(zip(placement.ranks, readable_copies(placement, host_copies, hosts).swapaxes(0, 1), strict=True))
    reloads = []
    for rank, layer, slot in sorted(slots - {(load.rank, load.layer, load.slot) for load in plan.loads}):
        if (expert := int(placement.expert_maps[rank][layer, slot])) != EMPTY:
            source = Source.HOST if readable[rank][layer, expert] else Source.CHECKPOINT
            reloads.append(SlotLoad(rank, layer, slot, expert, expert, source))
    return RepairPlan(placement, (*plan.loads, *reloads))


def evacuate(placement: Placement, leaving: Iterable[int]) -> RepairPlan:
    """Plan the fewest loads after which the remaining ranks hold every expert. The leaving ranks are unchanged.

    This is `repair`, except that the source is `PEER` for every expert that a rank still holds.
    """
    plan = repair(placement, set(placement.ranks) - set(leaving))
    held = copies(placement)
    loads = (load._replace(source=Source.PEER) if held[load.layer, load.expert] else load for load in plan.loads)
    return RepairPlan(placement.with_expert_maps(plan.placement.expert_maps), tuple(loads))


def respread(
    placement: Placement,
    ranks: Iterable[int],
    host_copies: HostCopies | None = None,
    load: Load | None = None,
    hosts: Hosts | None = None,
    excesses: Imbalances | None = None,
) -> RepairPlan:
    """Plan the loads that maximize `expert_safety` on `ranks`, with min(N, N * S // E) copies of every expert.

    New ranks start empty. Afterwards no slot is empty, and a rank holds duplicates only if S > E. A copy moves only to
    raise the minimum, fill a slot, reach a second node or improve the balance. The group can serve between the loads;
    see `plan_transition`.

    Args:
        load: Tokens per expert, [layers, E]. Extra slots go to the hottest experts, and each layer's busiest rank is
            relieved. Without it, nothing moves for balance.
        hosts: Each rank's node. An expert's copies then span at least two nodes if possible, so that with two copies
            of everything, the loss of a node needs no checkpoint read.
        excesses: Each layer's imbalance under the routes in use, which a change must improve on.

    Raises:
        NotEnoughSlots: N * S < E.
        PlacementError: `load` is invalid.
    """
    members = set(ranks)
    require_slots(placement.experts, len(members), placement.slots_per_rank)
    tokens = None if load is None else validate_load(load, placement.layers, placement.experts)
    new = members - set(placement.ranks)
    start = placement.with_expert_maps({rank: placement.empty_expert_map() for rank in new}).restricted(members)
    tables = PlacementTables(start, hosts)
    min_copies = min(len(members), len(members) * placement.slots_per_rank // placement.experts)
    clear_duplicates(tables)
    add_copies(tables, min_copies)
    fill_empty_slots(tables, tokens)
    spread_across_nodes(tables, min_copies)
    target = tables.table if tokens is None else balance_layers(tables, tokens, min_copies, excesses)
    return plan_transition(start, target, host_copies)


def rebalance(
    load: Load,
    physical_to_logical: IntArray,
    ranks: int,
    hosts: Hosts | None = None,
    excesses: Imbalances | None = None,
) -> IntArray:
    """Run `respread` on vLLM's table [layers, N * S], and return the new table. This is the policy for vLLM's EPLB.

    Raise PlacementError if the table cannot be split over `ranks`.
    """
    tokens, table = np.asarray(load), np.asarray(physical_to_logical)
    if table.ndim != 2 or tokens.ndim != 2 or ranks < 1 or table.shape[1] % ranks:
        raise PlacementError(f"{list(table.shape)} slots and load {list(tokens.shape)} do not fit {ranks} ranks")
    placement = placement_from_table(table, tokens.shape[1], ranks)
    plan = respread(placement, placement.ranks, load=tokens, hosts=hosts, excesses=excesses)
    return plan.placement.physical_to_logical()


def plan_transition(start: Placement, target: IntArray, host_copies: HostCopies | None = None) -> RepairPlan:
    """Plan the loads that change `start` into `target` [layers, N, S], layer by layer.

    An expert that stays on its rank keeps its slot. Executed in order, no load overwrites an expert's last live copy.
    A `PEER` source holds the expert when the layer begins, so a layer can also be executed as one exchange. If single
    copies trade places in a cycle, one of them waits in a spare slot. Without a spare slot, the cycle is not executed.
    """
    in_host = frozenset(host_copies or ())
    slots = start.slots_per_rank
    old = stack_expert_maps(start)
    rows = zip(old.reshape(len(old), -1).tolist(), target.reshape(len(old), -1).tolist(), strict=True)
    loads: list[SlotLoad] = []
    table = []
    for layer, (before, after) in enumerate(rows):
        _pin_unmoved_experts(before, after, slots)
        order = _LayerLoadOrder(before, after, slots)
        order.run()
        held = set(before)
        for at, expert, evicts in order.loads:
            source = Source.PEER if expert in held else Source.HOST if (layer, expert) in in_host else Source.CHECKPOINT
            loads.append(SlotLoad(start.ranks[at // slots], layer, at % slots, expert, evicts, source))
        table.append(order.current)
    return RepairPlan(_with_table(start, np.array(table, dtype=np.int64).reshape(old.shape)), tuple(loads))


def _with_table(placement: Placement, table: IntArray) -> Placement:
    return Placement(placement.experts, {rank: table[:, index] for index, rank in enumerate(placement.ranks)})


def _pin_unmoved_experts(before: list[int], after: list[int], slots: int) -> None:
    """Reorder `after` within each rank, so that an expert that stays on the rank keeps its slot."""
    for first in range(0, len(before), slots):
        if before[first : first + slots] == after[first : first + slots]:
            continue
        for at in range(first, first + slots):
            expert = before[at]
            if after[at] != expert != EMPTY:
                other = next((i for i in range(first, first + slots) if after[i] == expert != before[i]), None)
                if other is not None:
                    after[other], after[at] = after[at], expert


class _LayerLoadOrder:
    """Orders one layer's loads so that none overwrites a last copy. Slots are physical expert ids here."""

    def __init__(self, before: list[int], after: list[int], slots: int) -> None:
        self.before = before
        self.after = after
        self.current = list(before)
        self.slots = slots  # per rank
        self.live_copies = Counter(before)
        self.blocked: dict[int, list[int]] = {}  # by expert: the pending slots that hold its last copy
        self.ready = deque(at for at, (old, new) in enumerate(zip(before, after, strict=True)) if old != new)
        self.settled: list[int] | None = None  # finished slots whose expert has another copy
        self.loads: list[tuple[int, int, int]] = []  # (slot, expert, evicted expert)

    def run(self) -> None:
        self._run_ready()
        while self.blocked:  # a cycle: each blocked slot holds the only copy of an expert that another one needs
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
        """Give the expert a second copy in a spare slot. Return False if there is none."""
        (destination,) = (at for slots in self.blocked.values() for at in slots if self.after[at] == expert)
        if self.settled is None:
            pairs = enumerate(zip(self.current, self.after, strict=True))
            self.settled = [at for at, (held, new) in pairs if held == new != EMPTY and self.live_copies[held] > 1]
        spare = [
            at for at in self.settled if self.live_copies[self.current[at]] > 1 and self.current[at] == self.after[at]
        ]
        if not spare:
            return False
        rank = destination // self.slots
        same_rank = [at for at in spare if at // self.slots == rank and self.current[at] == self.before[at]]
        at = (same_rank or spare)[0]
        displaced = self.current[at]
        self._load(at, expert)
        if same_rank:  # the expert is now on its target rank, so the two slots can swap roles
            self.after[at], self.after[destination] = expert, displaced
            self.settled.remove(at)
        else:
            self._run_ready()
            self._load(at, displaced)
        return True


class _RepairPlanner:
    """A placement under repair, with dense rank indices.

    Clients wait for the plan, and a large model loses thousands of experts, so it works on all layers at once.
    """

    def __init__(self, start: Placement, readable: BoolArray) -> None:
        self.start = start
        self.readable = readable  # see `readable_copies`
        self.table = stack_expert_maps(start)  # [layers, N, S]
        layers, ranks, _ = self.table.shape
        # As in `PlacementTables`, but with an extra last expert that counts the `EMPTY` slots.
        self.held = np.zeros((layers, ranks, start.experts + 1), dtype=np.int16)
        np.add.at(self.held, (np.arange(layers)[:, None, None], np.arange(ranks)[:, None], self.table), np.int16(1))
        self.copies = count_holders(self.table % (start.experts + 1), start.experts + 1)  # [layers, E + 1]
        self.loads_per_rank = [0] * ranks
        self.loads: list[tuple[int, int, int, int, int]] = []  # (layer, rank, slot, expert, evicted expert)

    def place_missing(self, layers: IntArray, experts: IntArray, allowed: BoolArray) -> None:
        """Put one expert per layer into the most expendable slot of the `allowed` ranks, [layers, N], if they have any.

        Ties go to the rank with the fewest loads.
        """
        table, (_, ranks, width) = self.table[layers], self.held.shape
        # Flat indices are several times faster. Empty slots yield arbitrary values, which are overwritten below.
        scores = self.copies.take(table + layers[:, None, None] * width)
        rows = (layers[:, None] * ranks + np.arange(ranks)) * width
        scores[self.held.take(table + rows[:, :, None]) > 1] = ranks + 1  # a duplicate within its rank
        scores[table == EMPTY] = ranks + 2
        scores[~allowed] = 0
        fits = scores.max(axis=(1, 2)) > 1  # 1 is a last copy
        if not fits.any():
            return
        layers, experts, scores = layers[fits], experts[fits], scores[fits]
        best, chosen = scores.max(axis=2), []
        for is_best in (best == best.max(axis=1, keepdims=True)).tolist():
            chosen.append(min(compress(range(ranks), is_best), key=self.loads_per_rank.__getitem__))
            self.loads_per_rank[chosen[-1]] += 1
        slots = scores[np.arange(len(layers)), chosen].argmax(axis=1)
        evicts = self.put(layers, np.array(chosen), slots, experts)
        self.loads += zip(layers.tolist(), chosen, slots.tolist(), experts.tolist(), evicts.tolist(), strict=True)

    def balance_loads(self) -> None:
        """Move loads from busy ranks to less busy ones that hold another copy of the evicted expert.

        This is only valid for a repair, whose loads read from no rank and are therefore independent.
        """
        counts, moved = self.loads_per_rank, True
        while moved:  # terminates, because each move lowers the sum of the squared counts
            moved, fewest = False, min(counts)
            for position, (layer, index, slot, expert, evicts) in enumerate(self.loads):
                if counts[index] - fewest < 2 or evicts == EMPTY or self.held[layer, index, evicts]:
                    continue  # in the last two cases, the load costs no copy here, but would on another rank
                others = self.held[layer, :, evicts].nonzero()[0].tolist()
                if self.readable[layer, index, expert]:  # a load from host memory must remain one
                    others = [other for other in others if self.readable[layer, other, expert]]
                other = min(others, key=counts.__getitem__, default=index)
                if counts[index] - counts[other] < 2:
                    continue
                other_slot = int((self.table[layer, other] == evicts).argmax())
                self.put(layer, index, slot, evicts)
                self.put(layer, other, other_slot, expert)
                counts[index] -= 1
                counts[other] += 1
                self.loads[position] = layer, other, other_slot, expert, evicts
                moved = True

    def put(self, layer: Index, index: Index, slot: Index, expert: Index) -> IntArray:
        """Overwrite at most one slot per layer without recording a load, and return the previous contents."""
        before: IntArray = self.table[layer, index, slot]
        self.table[layer, index, slot] = expert
        self.held[layer, index, before] -= 1
        self.copies[layer, before] -= self.held[layer, index, before] == 0
        self.copies[layer, expert] += self.held[layer, index, expert] == 0
        self.held[layer, index, expert] += 1
        return before

    def to_plan(self) -> RepairPlan:
        ranks = self.start.ranks
        loads = []
        for layer, index, slot, expert, evicts in sorted(self.loads, key=itemgetter(0, 3)):
            source = Source.HOST if self.readable[layer, index, expert] else Source.CHECKPOINT
            loads.append(SlotLoad(ranks[index], layer, slot, expert, evicts, source))
        return RepairPlan(_with_table(self.start, self.table), tuple(loads))
