"""Hypothesis strategies for placements, and the invariants of every plan."""

import itertools
from collections.abc import Iterable, Mapping

import numpy as np
from hypothesis import settings
from hypothesis import strategies as st

from elastic_daemon.controller.placement import EMPTY, Placement, RepairPlan, Source, initial, minimum_ranks

no_deadline = settings(deadline=None)


def placement_of(experts: int, *layers: Mapping[int, list[int]]) -> Placement:
    """Build a placement from one {rank: slots} mapping per layer."""
    return Placement(experts, {rank: np.array([layer[rank] for layer in layers]) for rank in layers[0]})


def holders(placement: Placement, layer: int, expert: int) -> set[int]:
    return {rank for rank, expert_map in placement.expert_maps.items() if expert in expert_map[layer]}


def pairs(placement: Placement) -> Iterable[tuple[int, int]]:
    return itertools.product(range(placement.layers), range(placement.experts))


@st.composite
def fresh(draw: st.DrawFn, max_slots_over: int = 2) -> Placement:
    """Draw an `initial` placement of any valid size, with non-contiguous rank ids."""
    experts = draw(st.integers(1, 14))
    ranks = draw(st.lists(st.integers(0, 9), min_size=1, max_size=6, unique=True))
    slots = draw(st.integers(-(-experts // len(ranks)), experts + max_slots_over))
    return initial(experts, draw(st.integers(1, 3)), ranks, slots)


@st.composite
def arbitrary(draw: st.DrawFn) -> Placement:
    """Draw any placement with enough slots, including empty slots, duplicates and missing experts."""
    experts = draw(st.integers(1, 10))
    ranks = draw(st.lists(st.integers(0, 9), min_size=1, max_size=5, unique=True))
    slots = draw(st.integers(-(-experts // len(ranks)), experts + 1))
    layers = draw(st.integers(1, 2))
    expert_map = st.lists(
        st.lists(st.integers(EMPTY, experts - 1), min_size=slots, max_size=slots), min_size=layers, max_size=layers
    )
    return Placement(experts, {rank: np.array(draw(expert_map)) for rank in ranks})


@st.composite
def with_survivors(draw: st.DrawFn) -> tuple[Placement, list[int]]:
    """Draw a placement, and enough of its ranks in any order."""
    placement = draw(st.one_of(fresh(), arbitrary()))
    order = draw(st.permutations(placement.ranks))
    need = minimum_ranks(placement.experts, placement.slots_per_rank)
    return placement, list(order[: draw(st.integers(need, len(order)))])


@st.composite
def with_members(draw: st.DrawFn) -> tuple[Placement, list[int]]:
    """Draw a placement, and enough ranks for a respread, which may include new ones."""
    placement, survivors = draw(with_survivors())
    new_ranks = [rank for rank in range(12) if rank not in placement.ranks]
    return placement, survivors + draw(st.lists(st.sampled_from(new_ranks), max_size=3, unique=True))


def check_steps(start: Placement, plan: RepairPlan) -> None:
    """Replay a plan, checking that no load overwrites a last copy, and that a peer holds what it sends."""
    current, before = start, start
    layer = -1
    for load in plan.loads:
        assert load.layer >= layer
        if load.layer > layer:
            layer, before = load.layer, current
        if load.evicts != EMPTY:
            assert len(holders(current, load.layer, load.evicts)) > 1 or (
                np.count_nonzero(current.expert_maps[load.rank][load.layer] == load.evicts) > 1
            )
        sources = holders(before, load.layer, load.expert)
        assert (load.source is Source.PEER) == bool(sources)
        current = current.after([load])
        assert load.evicts == EMPTY or holders(current, load.layer, load.evicts)
    assert current == plan.placement
    for load in plan.loads:  # no new duplicates within a rank
        count = np.count_nonzero(current.expert_maps[load.rank][load.layer] == load.expert)
        previous_count = np.count_nonzero(start.expert_maps[load.rank][load.layer] == load.expert)
        assert count <= max(int(previous_count), 1) or start.slots_per_rank > start.experts
