"""Respread gives all experts as many copies as the slots allow."""

import itertools

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from elastic_daemon.controller.placement import (
    EMPTY,
    NotEnoughSlots,
    Placement,
    SlotLoad,
    Source,
    copies,
    expert_safety,
    initial,
    minimum_ranks,
    missing,
    repair,
    respread,
    slots_per_rank,
    survivable_losses,
)
from tests.unit.controller.placement.placements import check_steps, fresh, no_deadline, placement_of, with_members


@pytest.mark.long
@no_deadline
@given(with_members())
def test_respread_reaches_the_best_safety_step_by_step(case: tuple[Placement, list[int]]) -> None:
    placement, members = case
    new_ranks = set(members) - set(placement.ranks)
    start = placement.with_expert_maps(dict.fromkeys(new_ranks, placement.empty_expert_map())).restricted(members)
    plan = respread(placement, members)
    check_steps(start, plan)
    min_copies = min(len(members), len(members) * placement.slots_per_rank // placement.experts)
    assert expert_safety(plan.placement) == min_copies - 1
    assert plan.placement.ranks == tuple(sorted(members))
    assert EMPTY not in plan.placement.physical_to_logical()
    assert respread(placement, reversed(members)) == plan
    assert respread(plan.placement, members).loads == ()
    # Few moves: at most two per missing copy, and one per empty or duplicate slot.
    lacking = int(np.maximum(min_copies - copies(start), 0).sum())
    empty = int((start.physical_to_logical() == EMPTY).sum())
    duplicates = start.physical_to_logical().size - empty - int(copies(start).sum())
    assert len(plan.loads) <= 2 * lacking + empty + duplicates
    from_disk = {(load.layer, load.expert) for load in plan.loads if load.source is not Source.PEER}
    assert sorted(from_disk) == list(missing(start))


@pytest.mark.long
@no_deadline
@given(fresh(max_slots_over=0), st.data())
def test_safety_is_restored_after_repeated_losses_and_replacements(placement: Placement, data: st.DataObject) -> None:
    all_ranks, safety = placement.ranks, expert_safety(placement)
    need = minimum_ranks(placement.experts, placement.slots_per_rank)
    for _ in range(data.draw(st.integers(1, 4))):
        survivors = data.draw(st.permutations(all_ranks))[: data.draw(st.integers(need, len(all_ranks)))]
        repaired = repair(placement, survivors).placement
        shrunk = respread(repaired, survivors)
        lacking = np.maximum(expert_safety(shrunk.placement) + 1 - copies(repaired), 0)
        assert len(shrunk.loads) == lacking.sum()  # on these tables, every move gains a copy
        grown = respread(shrunk.placement, all_ranks)
        assert all(load.source is Source.PEER for load in shrunk.loads + grown.loads)
        placement = grown.placement
        assert expert_safety(placement) == safety


def test_respread_moves_an_expert_aside_when_the_free_slot_is_on_the_wrong_rank() -> None:
    # Expert 0 needs a second rank, but the only spare slot is its own duplicate on rank 0.
    plan = respread(placement_of(3, {0: [0, 0], 1: [1, 2], 2: [1, 2]}), [0, 1, 2])
    assert plan.loads == (
        SlotLoad(rank=0, layer=0, slot=0, expert=1, evicts=0, source=Source.PEER),
        SlotLoad(rank=1, layer=0, slot=0, expert=0, evicts=1, source=Source.PEER),
    )
    assert expert_safety(plan.placement) == 1


def test_respread_fills_empty_slots_with_the_rarest_experts() -> None:
    # Expert 0 has two copies already; 1 and 2 come from different ranks, so that rank 3 mirrors neither.
    placement = placement_of(5, {0: [0, 1], 1: [2, 3], 2: [4, 0]})
    assert respread(placement, range(4)).placement.expert_maps[3].tolist() == [[1, 2]]
    # Experts 0 and 1 are the rarest, but a duplicate on rank 0 would add no safety.
    placement = placement_of(4, {0: [0, 1, EMPTY], 1: [2, 3, 0], 2: [2, 3, 0], 3: [2, 3, 1], 4: [2, 3, 1]})
    assert respread(placement, range(5)).placement.expert_maps[0].tolist() == [[0, 1, 2]]


def test_joining_rank_with_its_planned_experts_needs_no_transfer() -> None:
    survivors = initial(experts=16, layers=3, ranks=range(4), slots=8).without([2])
    expert_map = respread(survivors, range(4)).placement.expert_maps[2]
    assert respread(survivors.with_expert_maps({2: expert_map}), range(4)).loads == ()


def test_joining_ranks_do_not_mirror_old_ones() -> None:
    """After two of four ranks are replaced, each old rank shares half its experts with each new one."""
    placement = initial(experts=16, layers=2, ranks=range(4), slots=8)
    survivors = repair(placement, [1, 2]).placement
    grown = respread(survivors, range(4)).placement
    for layer in range(2):
        for old, new in itertools.product((1, 2), (0, 3)):
            assert len(set(grown.expert_maps[old][layer]) & set(grown.expert_maps[new][layer])) == 4


def test_the_bundled_model_loses_two_ranks_and_gets_them_back() -> None:
    slots = slots_per_rank(experts=16, ranks=4, survive_losses=2)
    placement = initial(16, 6, range(4), slots)
    assert (slots, expert_safety(placement), survivable_losses(16, 4, slots)) == (8, 1, 2)
    first = repair(placement, [0, 1, 3])
    assert first.loads == ()  # the survivors already hold every expert
    assert expert_safety(first.placement) == 0
    second = repair(first.placement, [1, 3])
    assert len(second.loads) == len(missing(placement.restricted([1, 3]))) > 0
    assert survivable_losses(16, 2, slots) == 0
    with pytest.raises(NotEnoughSlots, match=r"\b16\b.*\b16\b.*\b1\b.*\b8\b"):
        repair(second.placement, [3])
    assert expert_safety(respread(second.placement, range(4)).placement) == 1
