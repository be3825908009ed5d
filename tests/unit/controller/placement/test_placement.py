"""The placement model, initial placement and repair, checked against brute force and small examples."""

import itertools
from collections import Counter

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from elastic_daemon.controller.placement import (
    EMPTY,
    NotEnoughSlots,
    Placement,
    PlacementError,
    SlotLoad,
    Source,
    copies,
    expert_safety,
    initial,
    minimum_ranks,
    missing,
    repair,
    single_copies,
    slots_per_rank,
    survivable_losses,
)
from tests.unit.controller.placement.placements import (
    arbitrary,
    check_steps,
    fresh,
    holders,
    no_deadline,
    pairs,
    placement_of,
    with_survivors,
)


@given(st.integers(1, 300), st.integers(1, 80), st.data())
def test_slots_per_rank_is_the_minimum_that_survives(experts: int, ranks: int, data: st.DataObject) -> None:
    losses = data.draw(st.integers(0, ranks - 1))
    slots = slots_per_rank(experts, ranks, losses)
    assert (ranks - losses) * slots >= experts > (ranks - losses) * (slots - 1)


@no_deadline
@given(st.one_of(fresh(), arbitrary()))
def test_copies_and_single_copies_match_brute_force(placement: Placement) -> None:
    counted, single = copies(placement), []
    for layer, expert in np.ndindex(placement.layers, placement.experts):
        ranks = holders(placement, layer, expert)
        assert counted[layer, expert] == len(ranks)
        if len(ranks) == 1:
            (rank,) = ranks
            single.append((rank, layer, placement.expert_maps[rank][layer].tolist().index(expert), expert))
    assert single_copies(placement) == single


@given(st.integers(1, 60), st.integers(1, 20), st.integers(1, 60))
def test_minimum_ranks_and_survivable_losses_match_brute_force(experts: int, ranks: int, slots: int) -> None:
    sufficient = [left for left in range(1, experts + 1) if left * slots >= experts]
    assert minimum_ranks(experts, slots) == sufficient[0]
    losses = [lost for lost in range(ranks) if (ranks - lost) * slots >= experts]
    assert survivable_losses(experts, ranks, slots) == (losses[-1] if losses else -1)


@pytest.mark.parametrize("losses", [-1, 4, 5])
def test_slots_per_rank_refuses_impossible_losses(losses: int) -> None:
    with pytest.raises(ValueError, match=rf"\b4\b.*\b0\b.*\b3\b.* {losses}$"):
        slots_per_rank(16, 4, losses)


@pytest.mark.parametrize(("experts", "slots"), [(0, 1), (1, 0)])
def test_counts_are_positive(experts: int, slots: int) -> None:
    with pytest.raises(PlacementError, match=rf"{'slots' if experts else 'experts'}\b.*\b1\b.*\b0$"):
        minimum_ranks(experts, slots)


def test_physical_ids_follow_dense_rank_order() -> None:
    placement = placement_of(4, {5: [3, 0], 0: [0, 1], 2: [2, 3]}, {5: [1, 2], 0: [3, EMPTY], 2: [0, 1]})
    assert placement.ranks == (0, 2, 5)
    assert (placement.layers, placement.slots_per_rank) == (2, 2)
    assert placement.physical_to_logical().tolist() == [[0, 1, 2, 3, 3, 0], [3, EMPTY, 0, 1, 1, 2]]


def test_subsets_and_replacements() -> None:
    placement = placement_of(3, {0: [0, 1], 4: [1, 2], 7: [2, 0]})
    assert placement.without([4, 9]) == placement.restricted([7, 0]) == placement_of(3, {0: [0, 1], 7: [2, 0]})
    grown = placement.without([4]).with_expert_maps({4: placement.empty_expert_map()})
    assert grown.expert_maps[4].tolist() == [[EMPTY, EMPTY]]
    with pytest.raises(PlacementError, match=r"\[5\].*\[0, 4, 7\]"):
        placement.restricted([0, 5])
    with pytest.raises(PlacementError, match="shape"):
        placement.without([0, 4, 7])


def test_after_refuses_a_plan_made_for_other_tables() -> None:
    placement = placement_of(3, {0: [0, 1], 4: [1, 2]})
    fits = SlotLoad(rank=4, layer=0, slot=0, expert=0, evicts=1, source=Source.PEER)
    assert placement.after([fits]) == placement_of(3, {0: [0, 1], 4: [0, 2]})
    with pytest.raises(PlacementError, match=r"SlotLoad.* 0$"):
        placement.after([fits, fits])
    with pytest.raises(PlacementError, match=r"SlotLoad.* None$"):
        placement.without([4]).after([fits])


def test_expert_maps_are_copied_and_read_only() -> None:
    source = np.array([[0, 1]])
    placement = Placement(2, {0: source})
    source[0, 0] = 1
    assert placement.expert_maps[0].tolist() == [[0, 1]]
    with pytest.raises(ValueError, match="read-only"):
        placement.expert_maps[0][0, 0] = 1


@pytest.mark.parametrize(
    ("expert_maps", "message"),
    [
        ({}, "shape"),
        ({0: [[0, 1]], 1: [[0]]}, r"\(1, 1\), \(1, 2\)"),
        ({0: [[0, 2]]}, r"rank 0 .* -1\.\.1"),
        ({0: [[-2, 0]]}, r"rank 0 .* -1\.\.1"),
        ({3: [[0.0, 1.0]]}, "rank 3: .*float64"),
        ({0: [0, 1]}, r"rank 0: .*\[2\]"),
        ({0: [[], []]}, r"rank 0: .*\[2, 0\]"),
        ({0: [[0, 1], [0]]}, "rank 0: "),
        ({-1: [[0, 1]]}, "rank -1: "),
    ],
)
def test_invalid_expert_maps_are_rejected(expert_maps: dict[int, list[list[int]]], message: str) -> None:
    with pytest.raises(PlacementError, match=message):
        Placement(2, expert_maps)


@given(st.one_of(fresh(), arbitrary()))
def test_equality(placement: Placement) -> None:
    rebuilt = Placement(
        placement.experts, {rank: expert_map.tolist() for rank, expert_map in placement.expert_maps.items()}
    )
    assert rebuilt == placement
    assert hash(rebuilt) == hash(placement)
    assert all(expert_map.dtype == np.int64 for expert_map in rebuilt.expert_maps.values())
    rank = placement.ranks[0]
    changed = placement.expert_maps[rank].copy()
    changed[0, 0] = EMPTY if changed[0, 0] != EMPTY else 0
    assert placement.with_expert_maps({rank: changed}) != placement
    assert Placement(placement.experts + 1, placement.expert_maps) != placement
    assert placement != "something else"


@given(arbitrary())
def test_copies_and_missing_count_ranks_not_slots(placement: Placement) -> None:
    counted = {pair: len(holders(placement, *pair)) for pair in pairs(placement)}
    assert {(layer, expert): n for (layer, expert), n in np.ndenumerate(copies(placement))} == counted
    assert missing(placement) == tuple(pair for pair, count in counted.items() if count == 0)


@no_deadline
@given(st.one_of(fresh(), arbitrary()), st.data())
def test_expert_safety_matches_brute_force(placement: Placement, data: st.DataObject) -> None:
    host_copies = data.draw(st.sets(st.sampled_from(list(pairs(placement)))))

    def no_disk_read_after(losses: int) -> bool:
        return all(
            pair in host_copies or holders(placement, *pair) - set(lost)
            for lost in itertools.combinations(placement.ranks, losses)
            for pair in pairs(placement)
        )

    survived = itertools.takewhile(no_disk_read_after, range(len(placement.ranks)))
    assert expert_safety(placement, host_copies) == max(survived, default=-1)


def test_expert_safety_by_hand() -> None:
    placement = placement_of(3, {0: [0, 1], 2: [1, 2], 5: [0, 1]})
    assert expert_safety(placement) == 0  # expert 2 is on one rank
    assert expert_safety(placement, {(0, 2)}) == 1
    assert expert_safety(placement, {(0, 0), (0, 1), (0, 2)}) == 2
    assert expert_safety(placement.without([2])) == -1
    assert expert_safety(placement.without([2]), [(0, 2)]) == 1


@given(fresh())
def test_initial_fills_evenly_with_copies_on_distinct_ranks(placement: Placement) -> None:
    distinct, slots, experts = copies(placement), placement.slots_per_rank, placement.experts
    assert missing(placement) == ()
    for layer, row in enumerate(placement.physical_to_logical()):
        total = np.bincount(row, minlength=experts)  # fails on an empty slot
        assert total.max() - total.min() <= 1
        if slots <= experts:
            assert distinct[layer].tolist() == total.tolist()
        else:
            assert set(distinct[layer].tolist()) == {len(placement.ranks)}


@given(st.integers(1, 40), st.integers(2, 9), st.data())
def test_initial_has_no_mirror_partner(experts: int, ranks: int, data: st.DataObject) -> None:
    """The load of a lost rank's replicated experts is spread about evenly over all other ranks."""
    slots = data.draw(st.integers(-(-experts // ranks), max(experts, -(-experts // ranks))))
    placement = initial(experts, 2, range(ranks), slots)
    for layer, lost in itertools.product(range(2), placement.ranks):
        load = dict.fromkeys(placement.ranks, 0.0)
        replicated = 0
        for expert in placement.expert_maps[lost][layer].tolist():
            others = holders(placement, layer, expert) - {lost}
            replicated += bool(others)
            for rank in others:
                load[rank] += 1 / len(others)
        fair = -(-replicated // (ranks - 1))
        assert max(load.values()) <= fair + 2


def test_initial_varies_which_experts_get_the_extra_copy() -> None:
    placement = initial(experts=256, layers=4, ranks=range(72), slots=4)  # the 256 + 32 of production layouts
    extra = copies(placement) == 2
    assert extra.sum(axis=1).tolist() == [32] * 4
    assert extra.any(axis=0).sum() == 4 * 32


def test_initial_refuses_too_few_slots_and_repeated_ranks() -> None:
    with pytest.raises(NotEnoughSlots, match=r"\b16\b.*\b16\b.*\b3\b.*\b15\b") as caught:
        initial(16, 1, [0, 1, 2], 5)
    assert (caught.value.needed, caught.value.available) == (16, 15)
    with pytest.raises(PlacementError, match=r"\[0, 0\]"):
        initial(2, 1, [0, 0], 2)
    with pytest.raises(NotEnoughSlots):
        initial(2, 1, [], 2)


@no_deadline
@given(with_survivors(), st.data())
def test_repair_restores_coverage_with_fewest_loads(case: tuple[Placement, list[int]], data: st.DataObject) -> None:
    placement, survivors = case
    host_copies = data.draw(st.sets(st.sampled_from(list(pairs(placement)))))
    start = placement.restricted(survivors)
    plan = repair(placement, survivors, host_copies)
    check_steps(start, plan)
    assert plan.placement.ranks == tuple(sorted(survivors))
    assert missing(plan.placement) == ()
    assert sorted((load.layer, load.expert) for load in plan.loads) == list(missing(start))
    for load in plan.loads:
        assert load.source is (Source.HOST if (load.layer, load.expert) in host_copies else Source.CHECKPOINT)
    changed = {
        (rank, layer, slot)
        for rank in start.ranks
        for layer, slot in np.argwhere(start.expert_maps[rank] != plan.placement.expert_maps[rank]).tolist()
    }
    assert changed == {(load.rank, load.layer, load.slot) for load in plan.loads}
    assert repair(placement, reversed(survivors), sorted(host_copies)) == plan


@no_deadline
@given(with_survivors())
def test_repair_evicts_the_experts_with_the_most_copies(case: tuple[Placement, list[int]]) -> None:
    placement, survivors = case
    start, plan = placement.restricted(survivors), repair(placement, survivors)
    before, left = copies(start), copies(plan.placement)
    for load in plan.loads:
        if load.evicts == EMPTY or load.evicts in plan.placement.expert_maps[load.rank][load.layer]:
            continue  # this load cost no copy
        assert before[load.layer].max() >= 2
        assert left[load.layer].max() <= left[load.layer, load.evicts] + 1
        for expert_map in plan.placement.expert_maps.values():
            assert EMPTY not in expert_map[load.layer]
            assert len(set(expert_map[load.layer].tolist())) == placement.slots_per_rank


@no_deadline
@given(with_survivors())
def test_repair_balances_loads(case: tuple[Placement, list[int]]) -> None:
    """No load could go to a rank with two fewer loads that holds another copy of the evicted expert."""
    placement, survivors = case
    plan = repair(placement, survivors)
    count = Counter(load.rank for load in plan.loads)
    for load in plan.loads:
        remaining = holders(plan.placement, load.layer, load.evicts)
        if load.evicts != EMPTY and load.rank not in remaining:
            assert count[load.rank] - min(count[rank] for rank in remaining) <= 1


@no_deadline
@given(fresh(max_slots_over=0), st.data())
def test_random_losses_are_survived_until_slots_run_out(placement: Placement, data: st.DataObject) -> None:
    budget = survivable_losses(placement.experts, len(placement.ranks), placement.slots_per_rank)
    order = data.draw(st.permutations(placement.ranks))
    for losses, _ in enumerate(order, start=1):
        survivors = order[losses:]
        if losses > budget:
            with pytest.raises(NotEnoughSlots):
                repair(placement, survivors)
            return
        placement = repair(placement, survivors).placement
        assert missing(placement) == ()


def test_repair_by_hand() -> None:
    # Expert 3 is lost with rank 2. Expert 1 has three copies left, expert 0 has two, and expert 2 has one.
    placement = placement_of(4, {0: [0, 1], 1: [0, 1], 2: [3, 0], 3: [2, 1]})
    plan = repair(placement, [3, 0, 1])
    assert plan.loads == (SlotLoad(rank=0, layer=0, slot=1, expert=3, evicts=1, source=Source.CHECKPOINT),)
    assert plan.placement == placement_of(4, {0: [0, 3], 1: [0, 1], 3: [2, 1]})
    assert repair(placement, [0, 1, 3], host_copies={(0, 3)}).loads[0].source is Source.HOST
    assert repair(placement, [0, 2, 3]).loads == ()


def test_repair_revises_early_choices_that_unbalance_it() -> None:
    # Expert 2 is lost in three layers. Rank 0 could take each, rank 1 only the first, rank 2 only the others.
    first, other = {0: [0], 1: [0], 2: [1], 5: [2]}, {0: [0], 1: [1], 2: [0], 5: [2]}
    plan = repair(placement_of(3, first, other, other), [0, 1, 2])
    assert Counter(load.rank for load in plan.loads) == {0: 1, 1: 1, 2: 1}


def test_repair_prefers_duplicates_within_a_rank_to_balance() -> None:
    layer = {0: [0, 0], 1: [0, 1], 2: [2, 1]}
    plan = repair(placement_of(3, layer, layer), [0, 1])
    assert [(load.rank, load.evicts) for load in plan.loads] == [(0, 0), (0, 0)]
    assert expert_safety(plan.placement, {(0, 1), (0, 2), (1, 1), (1, 2)}) == 1  # expert 0 kept both its ranks


def test_repair_rejects_unknown_ranks_and_no_survivors() -> None:
    placement = placement_of(2, {0: [0, 1], 1: [1, 0]})
    with pytest.raises(PlacementError, match=r"\[7\].*\[0, 1\]"):
        repair(placement, [0, 7])
    with pytest.raises(NotEnoughSlots) as caught:
        repair(placement, [])
    assert (caught.value.needed, caught.value.available) == (2, 0)


def test_repair_of_a_production_layout_spreads_its_loads() -> None:
    placement = initial(experts=256, layers=8, ranks=range(72), slots=5)
    survivors = [rank for rank in range(72) if rank not in (0, 17, 18, 55)]
    plan = repair(placement, survivors)
    assert len(plan.loads) == len(missing(placement.restricted(survivors))) > 0
    count = Counter(load.rank for load in plan.loads)
    assert max(count.values()) - min(count[rank] for rank in survivors) <= 1
