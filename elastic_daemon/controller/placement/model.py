"""The placement and plan types, and functions that compute their capacity and redundancy."""

from __future__ import annotations

import copy
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass
from enum import StrEnum
from functools import lru_cache
from itertools import chain
from typing import Final, NamedTuple

import numpy as np
import numpy.typing as npt

IntArray = npt.NDArray[np.int64]
FloatArray = npt.NDArray[np.float64]
BoolArray = npt.NDArray[np.bool_]
Load = npt.ArrayLike  # tokens per expert, [layers, E]
Imbalances = npt.ArrayLike  # the fraction by which the busiest rank exceeds the mean load, [layers]
Hosts = Mapping[int, str]  # rank -> node name
HostCopies = Collection[tuple[int, int]]  # (layer, expert) pairs that also have a copy in host memory
NodeCopies = Mapping[str, HostCopies]  # by node name; only the ranks of that node can read them

EMPTY: Final = -1


class PlacementError(ValueError):
    """The input describes no valid placement."""


class NotEnoughSlots(PlacementError):
    """The ranks cannot hold every expert. `needed` and `available` count the slots per layer over all ranks."""

    def __init__(self, needed: int, available: int, ranks: int) -> None:
        self.needed = needed
        self.available = available
        subject = "1 rank has" if ranks == 1 else f"{ranks} ranks have"
        detail = f"{subject} only {available}" if ranks else "no rank is left"
        super().__init__(f"{needed} experts need {needed} slots per layer, but {detail}")


@dataclass(frozen=True, eq=False)
class Placement:
    """The expert in every slot of every rank. It is immutable, and compared by value.

    `experts` is E, and `expert_maps` has the [layers, S] map of each rank. Raises PlacementError unless all maps
    have the same shape, and contain only `EMPTY` and ids from 0 to E - 1.
    """

    experts: int
    expert_maps: Mapping[int, IntArray]

    def __post_init__(self) -> None:
        require_positive(experts=self.experts)
        expert_maps = {int(rank): self._validate(rank, self.expert_maps[rank]) for rank in self.expert_maps}
        self._set_expert_maps(expert_maps)

    def _validate(self, rank: int, expert_map: npt.ArrayLike) -> IntArray:
        frozen = _freeze_expert_map(rank, expert_map)
        if frozen.min() < EMPTY or frozen.max() >= self.experts:
            raise PlacementError(f"rank {rank} holds expert ids outside {EMPTY}..{self.experts - 1}")
        return frozen

    def _set_expert_maps(self, validated: Mapping[int, IntArray]) -> None:
        shapes = {expert_map.shape for expert_map in validated.values()}
        if len(shapes) != 1:
            raise PlacementError(f"expert maps must have one shape [layers, slots], got {sorted(shapes) or 'no ranks'}")
        object.__setattr__(self, "expert_maps", {rank: validated[rank] for rank in sorted(validated)})

    def _derive(self, validated: Mapping[int, IntArray]) -> Placement:
        """Return a placement that shares these maps. Each rank reports a move, so none may cost a copy of all."""
        placement = copy.copy(self)
        placement._set_expert_maps(validated)
        return placement

    @property
    def ranks(self) -> tuple[int, ...]:
        """The rank ids in ascending order, which is the communicator's order."""
        return tuple(self.expert_maps)

    @property
    def layers(self) -> int:
        return int(self._shape[0])

    @property
    def slots_per_rank(self) -> int:
        return int(self._shape[1])

    @property
    def _shape(self) -> tuple[int, ...]:
        return next(iter(self.expert_maps.values())).shape

    def physical_to_logical(self) -> IntArray:
        """Return vLLM's table from physical to logical expert id (or `EMPTY`), [layers, N * S]."""
        return np.concatenate(list(self.expert_maps.values()), axis=1)

    def restricted(self, ranks: Iterable[int]) -> Placement:
        """Return the placement of only these ranks. Raise PlacementError if one is unknown, or none is given."""
        kept = set(ranks)
        if unknown := sorted(kept - set(self.ranks)):
            raise PlacementError(f"ranks {unknown} are not in the placement, which has {list(self.ranks)}")
        return self._derive({int(rank): self.expert_maps[rank] for rank in kept})

    def without(self, ranks: Iterable[int]) -> Placement:
        """Return the placement without these ranks, ignoring unknown ones. Raise PlacementError if none remains."""
        return self.restricted(set(self.ranks) - set(ranks))

    def with_expert_maps(self, expert_maps: Mapping[int, IntArray]) -> Placement:
        """Return the placement with these expert maps added or replaced."""
        validated = {int(rank): self._validate(rank, expert_map) for rank, expert_map in expert_maps.items()}
        return self._derive({**self.expert_maps, **validated})

    def empty_expert_map(self) -> IntArray:
        """Return an expert map with only empty slots, [layers, S]."""
        return np.full(self._shape, EMPTY, dtype=np.int64)

    def after(self, loads: Iterable[SlotLoad]) -> Placement:
        """Return the placement after executing these loads in order, such as the finished part of a plan.

        Raise PlacementError if a slot does not hold the expert that its load evicts.
        """
        expert_maps = {rank: expert_map.copy() for rank, expert_map in self.expert_maps.items()}
        for load in loads:
            actual = expert_maps[load.rank][load.layer, load.slot] if load.rank in expert_maps else None
            if actual != load.evicts:
                raise PlacementError(f"{load} does not match the placement, whose slot holds {actual}")
            expert_maps[load.rank][load.layer, load.slot] = load.expert
        return Placement(self.experts, expert_maps)

    def __eq__(self, other: object) -> bool:
        if not isinstance(other, Placement):
            return NotImplemented
        same_keys = self.experts == other.experts and self.ranks == other.ranks
        return same_keys and all(
            np.array_equal(self.expert_maps[rank], other.expert_maps[rank]) for rank in self.expert_maps
        )

    def __hash__(self) -> int:
        return hash((self.experts, self.ranks, self.physical_to_logical().tobytes()))


class Source(StrEnum):
    """The sources of an expert's weights, fastest first."""

    PEER = "peer"  # a live rank, which `plan_transfers` chooses
    HOST = "host"  # host memory
    CHECKPOINT = "checkpoint"


class SlotLoad(NamedTuple):
    """A load of `expert` into one slot, replacing `evicts` (an expert id or `EMPTY`)."""

    rank: int
    layer: int
    slot: int
    expert: int
    evicts: int
    source: Source


@dataclass(frozen=True)
class RepairPlan:
    """The loads to execute, in order, and the resulting placement."""

    placement: Placement
    loads: tuple[SlotLoad, ...]


def slots_per_rank(experts: int, ranks: int, survive_losses: int) -> int:
    """Return the slots per layer with which any `ranks - survive_losses` ranks can hold every expert."""
    require_positive(experts=experts, ranks=ranks)
    if not 0 <= survive_losses < ranks:
        raise PlacementError(f"{ranks} ranks can survive 0 to {ranks - 1} losses, not {survive_losses}")
    return -(-experts // (ranks - survive_losses))


def evenly_shared(slots: int, shards: int) -> int:
    """Round `slots` up to a multiple of the TP size `shards`."""
    return -(-slots // shards) * shards


def minimum_ranks(experts: int, slots: int) -> int:
    """Return the smallest number of ranks with `slots` slots each that can hold every expert."""
    require_positive(experts=experts, slots=slots)
    return -(-experts // slots)


def survivable_losses(experts: int, ranks: int, slots: int) -> int:
    """Return how many ranks can fail while every expert still has a slot, or -1 if there are too few already."""
    return max(ranks - minimum_ranks(experts, slots), -1)


def copies(placement: Placement) -> IntArray:
    """Return the number of distinct ranks that hold each expert, [layers, E]."""
    return count_holders(stack_expert_maps(placement), placement.experts)


def count_holders(table: IntArray, experts: int) -> IntArray:
    """Return how many ranks of `table` [layers, N, S] hold each expert, [layers, E]."""
    layers, table = len(table), np.sort(table, axis=2)
    counts = table != EMPTY
    counts[:, :, 1:] &= table[:, :, 1:] != table[:, :, :-1]  # a rank counts once
    ids = table + np.arange(layers)[:, None, None] * experts
    return np.bincount(ids[counts], minlength=layers * experts).reshape(layers, experts)


def missing(placement: Placement) -> tuple[tuple[int, int], ...]:
    """Return the (layer, expert) pairs that no rank holds, in ascending order."""
    return tuple((int(layer), int(expert)) for layer, expert in np.argwhere(copies(placement) == 0))


def single_copies(placement: Placement) -> list[tuple[int, int, int, int]]:
    """Return (rank, layer, first slot, expert) for each expert that only one rank holds, by layer and expert."""
    table, ranks = stack_expert_maps(placement), np.array(placement.ranks)
    is_single = copies(placement)[np.arange(placement.layers)[:, None, None], table] == 1
    layer, index, slot = np.nonzero(is_single & (table != EMPTY))
    expert = table[layer, index, slot]
    _, first = np.unique(layer * placement.experts + expert, return_index=True)
    return list(zip(*(part[first].tolist() for part in (ranks[index], layer, slot, expert)), strict=True))


def expert_safety(
    placement: Placement, host_copies: HostCopies | NodeCopies | None = None, hosts: Hosts | None = None
) -> int:
    """Return how many ranks, in any combination, can fail without a checkpoint read, or -1 if one is needed already.

    A host copy that every rank can read survives any loss. One that only some can read needs a spare slot on its node,
    so it counts for a single loss, if there is such a slot. The result is then a lower bound. It is at most N - 1.
    The other arguments are as in `readable_copies`.
    """
    table, nodes = stack_expert_maps(placement), indices_by_node(placement, hosts)
    holders = count_holders(table, placement.experts)
    stored = [stored_on(node, placement, host_copies) for node in nodes]
    fewest = int(np.where(np.all(stored, axis=0), len(placement.ranks), holders).min())
    if fewest == 1 and holders.all():
        by_node = zip(nodes.values(), stored, strict=True)
        if all(_node_covers_any_loss(table[:, ranks], holders, in_host) for ranks, in_host in by_node):
            return 1
    return fewest - 1


def _node_covers_any_loss(table: IntArray, holders: IntArray, stored: BoolArray) -> bool:
    """Return True if the other ranks of a node can load from host memory what only one of them holds.

    `table` has the node's ranks, and `holders` counts those of all nodes.
    """
    _, ranks, slots = table.shape
    only_here = count_holders(table, holders.shape[1]) == holders
    if (only_here & (holders == 1) & ~stored).any():
        return False
    return bool(only_here.sum(axis=1).max() <= (ranks - 1) * slots)  # each of these keeps one slot on the node


def readable_copies(
    placement: Placement, host_copies: HostCopies | NodeCopies | None, hosts: Hosts | None = None
) -> BoolArray:
    """Return whether each rank can read a host copy of each expert, [layers, N, E].

    Copies that are not given by node are on every node. A rank that is not in `hosts` is on the node "".
    """
    readable = np.zeros((placement.layers, len(placement.ranks), placement.experts), dtype=bool)
    for node, ranks in indices_by_node(placement, hosts).items():
        readable[:, ranks] = stored_on(node, placement, host_copies)[:, None]
    return readable


def stored_on(node: str, placement: Placement, host_copies: HostCopies | NodeCopies | None) -> BoolArray:
    """Return whether a node has a host copy of each expert, [layers, E]."""
    pairs = host_copies.get(node) if isinstance(host_copies, Mapping) else host_copies
    return _to_mask(frozenset(pairs or ()), (placement.layers, placement.experts))


@lru_cache(maxsize=128)  # a node has thousands of copies, and they do not change during a recovery
def _to_mask(pairs: frozenset[tuple[int, int]], shape: tuple[int, int]) -> BoolArray:
    layers, experts = np.fromiter(chain.from_iterable(pairs), dtype=np.int64).reshape(-1, 2).T
    mask = np.zeros(shape, dtype=bool)
    mask[layers, experts] = True
    mask.flags.writeable = False
    return mask


def indices_by_node(placement: Placement, hosts: Hosts | None) -> dict[str, list[int]]:
    """Return the dense indices of each node's ranks."""
    indices: dict[str, list[int]] = {}
    for index, rank in enumerate(placement.ranks):
        indices.setdefault((hosts or {}).get(rank, ""), []).append(index)
    return indices


def placement_from_table(table: IntArray, experts: int, ranks: int) -> Placement:
    """Convert vLLM's table [layers, N * S] to a placement on ranks 0 to N - 1."""
    return Placement(experts, dict(enumerate(np.split(table, ranks, axis=1))))


def stack_expert_maps(placement: Placement) -> IntArray:
    """Return a writable copy of all expert maps, [layers, N, S]."""
    return np.stack(list(placement.expert_maps.values()), axis=1)


def count_held_slots(placement: Placement) -> IntArray:
    """Return how many slots of each rank hold each expert, [layers, N, E]."""
    table = stack_expert_maps(placement)
    held = np.zeros((*table.shape[:2], placement.experts), dtype=np.int64)
    layer, rank, slot = np.nonzero(table != EMPTY)
    np.add.at(held, (layer, rank, table[layer, rank, slot]), 1)
    return held


def require_slots(experts: int, ranks: int, slots: int) -> None:
    if ranks * slots < experts:
        raise NotEnoughSlots(experts, ranks * slots, ranks)


def require_positive(**values: int) -> None:
    for name, value in values.items():
        if value < 1:
            raise PlacementError(f"{name} must be at least 1, got {value}")


def _freeze_expert_map(rank: int, expert_map: npt.ArrayLike) -> IntArray:
    """Return a read-only copy of an expert map, which must be a non-empty 2-D array of integers."""
    try:
        array = np.array(expert_map)
    except ValueError as error:  # rows of different lengths
        raise PlacementError(f"rank {rank}: {error}") from error
    if rank < 0 or array.ndim != 2 or array.size == 0 or array.dtype.kind not in "iu":
        raise PlacementError(f"rank {rank}: expected integers [layers, slots], got {array.dtype} {list(array.shape)}")
    array = array.astype(np.int64)
    array.flags.writeable = False
    return array
