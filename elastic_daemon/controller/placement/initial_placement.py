"""The placement that a new group starts with."""

from collections import Counter
from collections.abc import Sequence

import numpy as np

from elastic_daemon.controller.placement.model import (
    Hosts,
    IntArray,
    Placement,
    PlacementError,
    require_positive,
    require_slots,
)
from elastic_daemon.controller.placement.moves import respread


def initial(experts: int, layers: int, ranks: Sequence[int], slots: int, hosts: Hosts | None = None) -> Placement:
    """Return a placement that fills every slot, or raise NotEnoughSlots if N * S < E.

    The experts' copy counts differ by at most one, and a rank holds duplicates only if S > E. A rank shares its experts
    with many other ranks instead of one mirror. With `hosts`, copies are spread across nodes as in `respread`.
    """
    require_positive(experts=experts, layers=layers, slots=slots)
    members = sorted(set(ranks))
    if len(members) != len(ranks):
        raise PlacementError(f"ranks must be distinct, got {list(ranks)}")
    require_slots(experts, len(members), slots)
    pattern = _layer_pattern(experts, len(members), slots)
    # Each layer rotates the pattern by one rank and one expert, so that its irregularities (experts with an extra copy,
    # ranks that share an extra expert) fall on different experts and ranks.
    table = np.stack([np.sort((np.roll(pattern, layer, axis=0) + layer) % experts) for layer in range(layers)], axis=1)
    placement = Placement(experts, dict(zip(_interleave_by_node(members, hosts or {}), table, strict=True)))
    return respread(placement, members, hosts=hosts).placement if hosts else placement


def initial_light(experts: int, layers: int, ranks: Sequence[int], slots: int, rank: int, shards: int = 1) -> Placement:
    """Return a placement in which each shard of `rank` holds two experts, as the startup checks require.

    Its other slots repeat one of them, because empty ones would need cases of their own in kernels and checks. A
    respread replaces duplicates first. Raise NotEnoughSlots unless the other ranks can hold every expert.
    """
    shard, slot = np.divmod(np.arange(slots), slots // shards)
    own = np.tile((2 * shard + np.minimum(slot, 1)) % experts, (layers, 1))
    return initial(experts, layers, [other for other in ranks if other != rank], slots).with_expert_maps({rank: own})


def _interleave_by_node(members: Sequence[int], hosts: Hosts) -> list[int]:
    """Order the ranks round-robin by node, because neighbors are the first to share experts."""
    counts: Counter[str] = Counter()
    positions = {}
    for rank in members:
        node = hosts.get(rank, "")
        positions[rank] = counts[node]
        counts[node] += 1
    return sorted(members, key=positions.__getitem__)


def _layer_pattern(experts: int, ranks: int, slots: int) -> IntArray:
    """Return the placement of one layer, [N, S]."""
    if slots >= experts:  # every rank gets all experts, then duplicates that continue where the previous rank's ended
        return (np.arange(slots) + np.arange(ranks)[:, None] * (slots - experts)) % experts

    free = np.full(ranks, slots)
    shared = np.zeros((ranks, ranks), dtype=np.int64)  # number of experts that two ranks both hold
    held: list[list[int]] = [[] for _ in range(ranks)]

    def choose_holders(count: int) -> IntArray:
        # Take the ranks with the most free slots, so that later experts always find enough ranks. Among those, take the
        # one that shares the fewest experts with the holders so far.
        holders: list[int] = []
        for _ in range(count):
            key = free * (ranks * experts) - shared[holders].sum(axis=0)
            key[holders] = -1
            holders.append(int(key.argmax()))
        return np.array(holders)

    def place(expert: int, holders: IntArray) -> None:
        for rank in holders:
            held[rank].append(expert)
        free[holders] -= 1
        shared[np.ix_(holders, holders)] += 1

    quota = np.diff(np.arange(experts + 1) * (ranks * slots) // experts)  # copies of each expert, in total N * S
    rest: list[int] = []
    for count in np.unique(quota)[::-1].tolist():  # experts with more copies are harder to spread, so they go first
        group = np.flatnonzero(quota == count)
        # N experts use the same holders, rotated by 0..N-1, so that all ranks fill up and overlap equally.
        turns = len(group) // ranks
        for cycle in group[: turns * ranks].reshape(turns, ranks):
            holders = choose_holders(count)
            for turn, expert in enumerate(cycle.tolist()):
                place(expert, (holders + turn) % ranks)
        rest += group[turns * ranks :].tolist()
    for expert in rest:
        place(expert, choose_holders(quota[expert]))
    return np.array(held)
