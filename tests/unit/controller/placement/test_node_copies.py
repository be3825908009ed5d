"""Repair and expert safety when each host copy can be read only on its own node."""

import itertools
from collections import Counter

from hypothesis import given
from hypothesis import strategies as st

from elastic_daemon.controller.placement import EMPTY, Source, expert_safety, initial, minimum_ranks, missing, repair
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

NODES = ("", "b", "c")


def draw_hosts(data, placement):
    return {rank: data.draw(st.sampled_from(NODES)) for rank in placement.ranks}


def draw_copies(data, placement, nodes=NODES):
    everything = list(pairs(placement))
    some = st.sets(st.sampled_from(everything))
    return {node: data.draw(st.one_of(some, some.map(set(everything).difference))) for node in nodes}


def reads_checkpoint(plan):
    return any(load.source is Source.CHECKPOINT for load in plan.loads)


@no_deadline
@given(with_survivors(), st.data())
def test_a_rank_reads_exactly_the_copies_of_its_own_node(case, data):
    placement, survivors = case
    hosts, stored = draw_hosts(data, placement), draw_copies(data, placement)
    start, plan = placement.restricted(survivors), repair(placement, survivors, stored, hosts)
    check_steps(start, plan)
    assert tuple((load.layer, load.expert) for load in plan.loads) == missing(start)
    assert not missing(plan.placement)
    for load in plan.loads:
        assert (load.source is Source.HOST) == ((load.layer, load.expert) in stored[hosts[load.rank]])


@no_deadline
@given(with_survivors(), st.data())
def test_a_node_loads_as_many_of_its_copies_as_its_slots_allow(case, data):
    placement, survivors = case
    hosts, stored = draw_hosts(data, placement), draw_copies(data, placement, ["b"])
    start, plan = placement.restricted(survivors), repair(placement, survivors, stored, hosts)
    on_node = {rank for rank in survivors if hosts[rank] == "b"}
    from_host = Counter(load.layer for load in plan.loads if load.source is Source.HOST)
    for layer in range(placement.layers):
        held = {expert for rank in on_node for expert in start.expert_maps[rank][layer].tolist()} - {EMPTY}
        spare = len(on_node) * start.slots_per_rank - sum(holders(start, layer, expert) <= on_node for expert in held)
        wanted = sum(pair[0] == layer and pair in stored["b"] for pair in missing(start))
        assert from_host[layer] == min(spare, wanted)


@no_deadline
@given(with_survivors(), st.data())
def test_a_single_node_is_a_special_case(case, data):
    placement, survivors = case
    stored, hosts = draw_copies(data, placement), dict.fromkeys(placement.ranks, "b")
    assert repair(placement, survivors, stored, hosts) == repair(placement, survivors, stored["b"])
    assert expert_safety(placement, stored, hosts) == expert_safety(placement, stored["b"])


@no_deadline
@given(st.one_of(fresh(), arbitrary()), st.data())
def test_no_repair_within_the_expert_safety_reads_the_checkpoint(placement, data):
    hosts, stored = draw_hosts(data, placement), draw_copies(data, placement)
    safety = expert_safety(placement, stored, hosts)
    assert safety >= expert_safety(placement)
    fewest = max(len(placement.ranks) - safety, minimum_ranks(placement.experts, placement.slots_per_rank))
    for count in range(fewest, len(placement.ranks) + 1):
        for survivors in itertools.combinations(placement.ranks, count):
            assert not reads_checkpoint(repair(placement, survivors, stored, hosts))


@no_deadline
@given(fresh(), st.data())
def test_safety_is_zero_only_if_one_loss_reads_the_checkpoint(placement, data):
    """Each node has copies of its own experts, as the controller arranges."""
    hosts, ranks = draw_hosts(data, placement), set(placement.ranks)
    stored = {
        node: {pair for pair in pairs(placement) if node in map(hosts.get, holders(placement, *pair))} for node in NODES
    }
    if len(ranks) > minimum_ranks(placement.experts, placement.slots_per_rank):
        unsafe = any(reads_checkpoint(repair(placement, ranks - {lost}, stored, hosts)) for lost in ranks)
        assert (expert_safety(placement, stored, hosts) == 0) == unsafe


def test_a_copy_does_not_protect_against_the_loss_of_its_node():
    hosts = {rank: "abc"[rank // 2] for rank in range(6)}
    placement = initial(16, 2, range(6), 4, hosts)
    stored = {
        node: {pair for pair in pairs(placement) if node in map(hosts.get, holders(placement, *pair))} for node in "abc"
    }
    assert (expert_safety(placement), expert_safety(placement, stored, hosts)) == (0, 1)
    assert {load.source for load in repair(placement, range(1, 6), stored, hosts).loads} == {Source.HOST}
    assert {load.source for load in repair(placement, range(2, 6), stored, hosts).loads} == {Source.CHECKPOINT}


def test_a_copy_without_a_spare_slot_on_its_node_does_not_count():
    placement = placement_of(6, {0: [0, 1], 1: [2, 3], 2: [4, 5], 3: [4, 5]})
    hosts, stored = {0: "a", 1: "a", 2: "b", 3: "b"}, {"a": {(0, expert) for expert in range(4)}}
    assert expert_safety(placement, stored, hosts) == 0
    assert {load.source for load in repair(placement, (1, 2, 3), stored, hosts).loads} == {Source.CHECKPOINT}
