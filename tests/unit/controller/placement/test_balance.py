"""Respread with load and nodes, evacuation, and a comparison with vLLM's balancing policy on recorded loads."""

import numpy as np
import numpy.typing as npt
import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from elastic_daemon.controller.placement import (
    EMPTY,
    NotEnoughSlots,
    Placement,
    PlacementError,
    SlotLoad,
    Source,
    balancedness,
    copies,
    evacuate,
    expert_safety,
    initial,
    minimum_ranks,
    missing,
    rebalance,
    repair,
    respread,
)
from elastic_daemon.controller.placement.balance import IMBALANCE_TOLERANCE, MIN_LAYER_GAIN, rank_loads
from elastic_daemon.controller.placement.model import stack_expert_maps
from elastic_daemon.controller.placement.moves import plan_transition
from tests.unit.controller.placement.balancing import (
    CASES,
    SimulatedGroup,
    evaluate_daemon_policy,
    evaluate_vllm_policy,
)
from tests.unit.controller.placement.loads.experts import load_recorded
from tests.unit.controller.placement.placements import (
    arbitrary,
    check_steps,
    fresh,
    holders,
    no_deadline,
    placement_of,
    with_members,
)

pytestmark = pytest.mark.long

LOADS = load_recorded()

few_and_slow = settings(
    deadline=None, max_examples=5, suppress_health_check=[HealthCheck.data_too_large, HealthCheck.too_slow]
)


@st.composite
def load_for(draw: st.DrawFn, placement: Placement) -> npt.NDArray[np.float64]:
    """Draw a load with varying skew, which may have idle experts and layers."""
    random = np.random.default_rng(draw(st.integers(0, 2**32 - 1)))
    load = random.lognormal(0, draw(st.sampled_from([0.0, 0.5, 1.0, 2.5])), (placement.layers, placement.experts))
    load[random.random(load.shape) < draw(st.sampled_from([0.0, 0.3, 0.9]))] = 0
    return np.round(load * 1000)


@st.composite
def cases(draw: st.DrawFn) -> tuple[Placement, list[int], npt.NDArray[np.float64], dict[int, str]]:
    placement, members = draw(with_members())
    hosts = {rank: draw(st.sampled_from("abc")) for rank in members}
    return placement, members, draw(load_for(placement)), hosts


@st.composite
def large(draw: st.DrawFn) -> tuple[Placement, list[int], npt.NDArray[np.float64], dict[int, str]]:
    """Draw a case with up to 72 ranks and 256 experts, in which some ranks were lost and some of those returned."""
    ranks, experts = draw(st.sampled_from([(72, 256), (64, 256), (16, 128), (9, 160)]))
    slots = -(-experts // ranks) + draw(st.integers(0, 4))
    hosts = {rank: f"host{rank // 8}" for rank in range(ranks)}
    placement = initial(experts, draw(st.sampled_from([3, 12])), range(ranks), slots, hosts)
    spared = ranks - minimum_ranks(experts, slots)
    lost = draw(st.lists(st.integers(0, ranks - 1), max_size=min(spared, 9), unique=True))
    returned = lost[: draw(st.integers(0, len(lost)))]
    placement = repair(placement, set(range(ranks)) - set(lost)).placement
    return placement, sorted({*placement.ranks, *returned}), draw(load_for(placement)), hosts


def started(placement: Placement, members: list[int]) -> Placement:
    new = dict.fromkeys(set(members) - set(placement.ranks), placement.empty_expert_map())
    return placement.with_expert_maps(new).restricted(members)


def guaranteed(placement: Placement, ranks: int) -> int:
    return min(ranks, ranks * placement.slots_per_rank // placement.experts)


def confined(placement: Placement, hosts: dict[int, str]) -> int:
    """Count the (layer, expert) pairs that have several copies, all on one node."""
    per_node = np.array(
        [copies(placement.restricted([r for r in placement.ranks if hosts[r] == node])) for node in set(hosts.values())]
    )
    return int(((per_node > 0).sum(axis=0) == 1)[copies(placement) > 1].sum())


def check_respread(
    placement: Placement, members: list[int], load: npt.NDArray[np.float64], hosts: dict[int, str]
) -> None:
    start = started(placement, members)
    plan = respread(placement, members, load=load, hosts=hosts)
    check_steps(start, plan)
    min_copies = guaranteed(placement, len(members))
    assert expert_safety(plan.placement) >= min_copies - 1
    assert EMPTY not in plan.placement.physical_to_logical()
    # The serving replicas may differ from the plan's estimate, so the next plan can still improve. That can take nine
    # plans if most experts are idle.
    for _ in range(16):
        next_plan = respread(plan.placement, members, load=load, hosts=hosts)
        if not next_plan.loads:
            return
        safer = confined(next_plan.placement, hosts) < confined(plan.placement, hosts)
        assert safer or balancedness(next_plan.placement, load) > balancedness(plan.placement, load)
        plan = next_plan
    pytest.fail("experts keep moving under a constant load")


@no_deadline
@given(cases())
def test_respread_with_load_keeps_every_guarantee(
    case: tuple[Placement, list[int], npt.NDArray[np.float64], dict[int, str]],
) -> None:
    check_respread(*case)


@few_and_slow
@given(large())
def test_respread_keeps_every_guarantee_at_production_sizes(
    case: tuple[Placement, list[int], npt.NDArray[np.float64], dict[int, str]],
) -> None:
    check_respread(*case)


@no_deadline
@given(cases())
def test_layer_changes_only_for_a_sufficient_gain(
    case: tuple[Placement, list[int], npt.NDArray[np.float64], dict[int, str]],
) -> None:
    placement, members, load, hosts = case
    start = respread(placement, members, hosts=hosts).placement
    end = respread(start, members, load=load, hosts=hosts).placement
    before, after = (rank_loads(stack_expert_maps(table), load) for table in (start, end))
    for layer in range(load.shape[0]):
        mean, gain = before[layer].mean(), before[layer].max() - after[layer].max()
        same = np.array_equal(start.physical_to_logical()[layer], end.physical_to_logical()[layer])
        assert same or (
            gain > MIN_LAYER_GAIN * mean * 0.999 and before[layer].max() > (1 + IMBALANCE_TOLERANCE) * mean * 0.999
        )


@no_deadline
@given(cases())
def test_node_loss_loses_no_expert_where_possible(
    case: tuple[Placement, list[int], npt.NDArray[np.float64], dict[int, str]],
) -> None:
    placement, members, load, hosts = case
    node_slots = [sum(hosts[r] == node for r in members) * placement.slots_per_rank for node in set(hosts.values())]
    possible = sum(min(slots, placement.experts) for slots in node_slots) >= 2 * placement.experts
    if guaranteed(placement, len(members)) < 2 or not possible:
        return
    for tokens in (None, load):
        result = respread(placement, members, load=tokens, hosts=hosts).placement
        assert confined(result, hosts) == 0
        for node in set(hosts.values()):
            assert missing(result.without([r for r in members if hosts[r] == node])) == ()


@pytest.mark.parametrize("slots", [4, 5, 8])
def test_no_expert_is_confined_to_a_node_at_full_size(slots: int) -> None:
    hosts = {rank: f"host{rank // 8}" for rank in range(72)}
    placement = initial(256, 58, range(72), slots, hosts)
    assert confined(placement, hosts) == 0
    load = LOADS["zipf_strong"]
    assert confined(respread(placement, range(72), load=load, hosts=hosts).placement, hosts) == 0
    # A placement that was made without node information is fixed too.
    assert confined(respread(initial(256, 58, range(72), slots), range(72), hosts=hosts).placement, hosts) == 0


def test_hot_experts_get_the_copies_beyond_the_guaranteed_ones() -> None:
    load = np.array([[100, 1, 1, 1, 1, 1]])
    placement = initial(6, 1, range(4), 2)
    plan = respread(placement, range(4), load=load)
    assert copies(plan.placement)[0].tolist() == [3, 1, 1, 1, 1, 1]
    assert balancedness(plan.placement, load) > balancedness(placement, load)


def plan_cycle(*ranks: list[int], into: list[list[int]]) -> tuple[list[tuple[int, int]], Placement]:
    """Plan the transition of one layer, and return each load's (rank, expert) and the resulting placement."""
    start = placement_of(1 + max(map(max, ranks)), dict(enumerate(ranks)))
    plan = plan_transition(start, np.array([into]))
    check_steps(start, plan)
    return [(load.rank, load.expert) for load in plan.loads], plan.placement


def test_cycle_of_single_copies_uses_a_spare_slot() -> None:
    loads, reached = plan_cycle([0, 1], [2, 3], [4, 5], [6, 5], into=[[2, 1], [0, 3], [4, 5], [6, 5]])
    assert loads == [(2, 0), (0, 2), (1, 0), (2, 5)]
    assert reached == placement_of(7, {0: [2, 1], 1: [0, 3], 2: [4, 5], 3: [6, 5]})


def test_cycle_needs_no_extra_load_with_a_spare_slot_on_the_target_rank() -> None:
    loads, reached = plan_cycle([0, 1], [2, 5], [4, 5], into=[[2, 1], [0, 5], [4, 5]])
    assert loads == [(1, 0), (0, 2), (1, 5)]
    assert reached == placement_of(6, {0: [2, 1], 1: [5, 0], 2: [4, 5]})


def test_cycle_without_a_spare_slot_is_not_executed() -> None:
    loads, reached = plan_cycle([0, 1], [2, 3], into=[[2, 1], [0, 3]])
    assert loads == []
    assert reached == placement_of(4, {0: [0, 1], 1: [2, 3]})


def test_nothing_moves_for_a_tiny_gain() -> None:
    placement = initial(16, 1, range(4), 5)
    shares = copies(placement).astype(float)  # as many tokens as copies: every slot has the same load
    assert balancedness(placement, shares) == pytest.approx(1)
    shares[0, 0] *= 1 + IMBALANCE_TOLERANCE
    assert respread(placement, range(4), load=shares).loads == ()
    shares[0, 0] *= 10
    assert respread(placement, range(4), load=shares).loads != ()


@pytest.mark.parametrize("slots", [5, 8])
def test_little_moves_when_the_load_drifts(slots: int) -> None:
    load = LOADS["lognormal"][:12]
    random = np.random.default_rng(5)
    group = SimulatedGroup(initial(256, 12, range(72), slots).physical_to_logical(), 256, 72)
    moved = []
    for _ in range(9):
        before = group.table
        group.balance(load * random.lognormal(0, 0.02, load.shape))
        moved.append((group.table != before).mean())
    assert max(moved[1:]) < 0.05
    assert np.mean(moved[-4:]) < 0.01, "the placement converges"


@pytest.mark.parametrize("load", [np.ones((2, 3)), np.full((1, 4), -1.0), np.full((1, 4), np.nan)])
def test_invalid_load_is_rejected(load: npt.NDArray[np.float64]) -> None:
    with pytest.raises(PlacementError, match="load"):
        respread(initial(4, 1, range(2), 3), range(2), load=load)


def test_balancedness_by_hand() -> None:
    placement = placement_of(3, {0: [0, 1], 1: [0, 2]}, {0: [0, 1], 1: [0, 2]})
    # Expert 0 goes to the less busy rank in the first layer, and to both in the second.
    assert balancedness(placement, [[2, 1, 5], [12, 3, 1]]) == pytest.approx((4 + 8) / (5 + 9))
    assert balancedness(placement, np.zeros((2, 3))) == 1.0


@pytest.mark.slow
def test_balance_is_close_to_vllms_with_fewer_moves_and_more_safety() -> None:
    gained = []
    for case in CASES:
        name, ranks, slots = case
        load = LOADS[name][:8]
        first = initial(load.shape[1], len(load), range(ranks), slots)
        own, other = (
            policy(load, first.physical_to_logical(), ranks)
            for policy in (evaluate_daemon_policy, evaluate_vllm_policy)
        )
        gained.append(own.balancedness - other.balancedness)
        assert gained[-1] > (-0.05 if own.replicas_per_expert > 0.9 * other.replicas_per_expert else -0.15), case
        assert own.moved < 0.7 * other.moved, case
        assert own.safety == guaranteed(first, ranks) - 1 >= other.safety, case
    assert np.mean(gained) >= -0.05


@pytest.mark.slow
def test_vllms_policy_loses_safety_that_the_daemons_keeps() -> None:
    first = initial(256, 58, range(72), 8).physical_to_logical()
    assert [
        policy(LOADS["zipf_strong"], first, 72).safety for policy in (evaluate_daemon_policy, evaluate_vllm_policy)
    ] == [1, 0]


def test_nothing_moves_if_replica_choice_is_enough() -> None:
    assert respread(initial(128, 8, range(8), 32), range(8), load=LOADS["lognormal_128"][:8]).loads == ()


def test_rebalance_refuses_a_table_that_does_not_fit() -> None:
    with pytest.raises(PlacementError, match=r"\[1, 8\].*\[1, 4\].*\b3\b"):
        rebalance(np.ones((1, 4)), np.zeros((1, 8), dtype=np.int64), 3)


@no_deadline
@given(st.one_of(fresh(), arbitrary()), st.data())
def test_evacuate_gives_the_remaining_ranks_every_expert(placement: Placement, data: st.DataObject) -> None:
    leaving = data.draw(st.lists(st.sampled_from(placement.ranks), unique=True))
    staying = [rank for rank in placement.ranks if rank not in leaving]
    if len(staying) < minimum_ranks(placement.experts, placement.slots_per_rank):
        with pytest.raises(NotEnoughSlots):
            evacuate(placement, leaving)
        return
    plan = evacuate(placement, leaving)
    check_steps(placement, respread(placement, placement.ranks))
    assert missing(plan.placement.restricted(staying)) == ()
    assert all(np.array_equal(plan.placement.expert_maps[r], placement.expert_maps[r]) for r in leaving)
    assert plan.placement == placement.after(plan.loads)
    assert len(plan.loads) == len(missing(placement.restricted(staying)))
    for load in plan.loads:
        senders = holders(placement, load.layer, load.expert)
        assert load.rank in staying
        assert load.source is (Source.PEER if senders else Source.CHECKPOINT)


def test_evacuate_by_hand() -> None:
    placement = placement_of(4, {0: [0, 1], 1: [0, 1], 2: [2, 3], 3: [2, 3]})
    assert evacuate(placement, [3]).loads == ()
    plan = evacuate(placement, [2, 3, 9])
    assert plan.loads == (
        SlotLoad(rank=0, layer=0, slot=0, expert=2, evicts=0, source=Source.PEER),
        SlotLoad(rank=1, layer=0, slot=1, expert=3, evicts=1, source=Source.PEER),
    )
    assert plan.placement.ranks == (0, 1, 2, 3)


@pytest.mark.parametrize(
    ("experts", "size", "slots", "losses"), [(256, 72, 4, 1), (256, 72, 5, 8), (256, 72, 8, 8), (384, 8, 55, 1)]
)
def test_plans_of_the_largest_size_keep_every_expert(experts, size, slots, losses) -> None:
    layers, ranks, lost, generator = 58, range(size), range(losses), np.random.default_rng(0)
    hosts = {rank: f"host{rank // 8}" for rank in ranks}
    placement = initial(experts, layers, ranks, slots, hosts)
    load = generator.zipf(1.5, (layers, experts)).clip(max=10_000)
    drifted = (load * generator.normal(1.0, 0.1, load.shape).clip(min=0.5)).astype(np.int64)
    shrunk, balanced = repair(placement, set(ranks) - set(lost)), respread(placement, ranks, load=load, hosts=hosts)
    plans = (
        shrunk,
        balanced,
        evacuate(placement, lost),
        respread(shrunk.placement, ranks, hosts=hosts),
        respread(shrunk.placement, ranks, load=load, hosts=hosts),
        respread(balanced.placement, ranks, load=drifted, hosts=hosts),
    )
    assert not any(missing(one) for one in (placement, *(plan.placement for plan in plans)))
