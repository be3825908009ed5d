"""Experts move between the ranks of a real group while it steps."""

import itertools
import time
from collections.abc import Iterator
from types import SimpleNamespace
from typing import Any, cast

import numpy as np
import pytest
import torch
from vllm.config import ParallelConfig
from vllm.distributed.eplb.eplb_state import EplbModelState

from elastic_daemon.controller import protocol as p
from elastic_daemon.controller.placement import Placement, initial
from elastic_daemon.rank.experts import eplb
from elastic_daemon.rank.experts.eplb import ElasticEplbState
from elastic_daemon.rank.experts.slots import SlotAssignment
from elastic_daemon.vllm_compat.by_version import VLLM
from tests.contract.rank.distributed.group_ranks import RankProcess, Ranks, all_do, build, checked, running
from tests.contract.rank.experts.respread_ranks import EPOCH, ServingRank, weights_of

pytestmark = [pytest.mark.contract, pytest.mark.long]

EXPERTS, LAYERS, SLOTS = 6, 3, 4
INITIAL = initial(EXPERTS, LAYERS, (0, 2, 5), SLOTS)
TARGET = Placement(
    EXPERTS, dict(zip(INITIAL.ranks, np.roll(list(INITIAL.expert_maps.values()), 1, axis=0), strict=True))
)


@pytest.fixture
def ranks() -> Iterator[Ranks]:
    with running() as ranks:
        yield ranks


@pytest.fixture
def group(ranks: Ranks) -> list[RankProcess]:
    group = ranks.spawn(len(INITIAL.ranks), ServingRank)
    build(group, "respread")
    all_do(group, "hold_experts", INITIAL)
    return group


def respread(serial: int, placement: Placement, epoch: int = EPOCH) -> p.Respread:
    """Return a respread message. Receivers ignore its rank field."""
    return p.Respread(0, epoch, serial, placement)


def submit(rank: RankProcess, respread: p.Respread) -> None:
    assert rank.ask_meanwhile("submit", respread).error is None


def state(rank: RankProcess) -> dict[str, Any]:
    status: dict[str, Any] = checked(rank.ask_meanwhile("state"))
    return status


def wait_for_steps(rank: RankProcess, steps: int = 20) -> None:
    goal, deadline = state(rank)["steps"] + steps, time.monotonic() + 20
    while state(rank)["steps"] < goal:
        assert time.monotonic() < deadline, "the rank stopped stepping"


def finish(group: list[RankProcess]) -> None:
    for rank in group:
        rank.ask_meanwhile("finish_requests")
    assert len({checked(rank.answer()) for rank in group}) == 1, "all stop at the same step"


def assert_all_hold(group: list[RankProcess], placement: Placement) -> None:
    for rank, expert_map in zip(group, placement.expert_maps.values(), strict=True):
        status = state(rank)
        assert status["expert_map"] == expert_map.tolist()
        assert status["table"] == placement.physical_to_logical().tolist()
        assert status["weights_match"]
        assert not status["rebalance_paused"]


@pytest.mark.slow
def test_move_starts_only_when_all_ranks_have_the_plan(group: list[RankProcess]) -> None:
    for rank in group:
        rank.start("serve")
    for rank in group[:-1]:
        submit(rank, respread(1, TARGET))
        wait_for_steps(rank)
    assert all(not state(rank)["sent"] for rank in group)
    submit(group[-1], respread(1, TARGET))
    wait_for_steps(group[0])
    finish(group)
    assert_all_hold(group, TARGET)
    for rank, before, after in zip(group, INITIAL.expert_maps.values(), TARGET.expert_maps.values(), strict=True):
        status = state(rank)
        (report,) = status["sent"]
        assert isinstance(report, p.RankRespread)
        assert (report.epoch, report.serial) == (EPOCH, 1)
        assert report.expert_map == tuple(map(tuple, status["expert_map"]))
        received = [(layer, int(e)) for layer in range(LAYERS) for e in set(after[layer]) - set(before[layer])]
        assert report.bytes == sum(part.nbytes for expert in received for part in weights_of(*expert)) > 0
        assert status["window"] == 0, "load statistics restart after a move"


def test_idle_ranks_step_until_the_move_is_complete(group: list[RankProcess]) -> None:
    """No rank has a request. The first rank to get the plan steps, and waits for the others in a collective."""
    all_do(group, "finish_requests")
    for rank in group:
        submit(rank, respread(1, TARGET))
        rank.start("serve")
        time.sleep(0.1)  # lets it start its first step alone; the test also holds if it does not
    assert {checked(rank.answer()) for rank in group} == {LAYERS + 1}
    assert_all_hold(group, TARGET)


def test_layers_with_disjoint_transfers_move_in_one_step(group):
    """Ranks 0 and 1 send each other an expert in different layers. The third layer needs rank 0 to send again."""
    table = np.stack(list(INITIAL.expert_maps.values()))
    for layer, receiver in enumerate((1, 0, 2)):
        row = table[receiver, layer]
        row[:2] = min({*range(EXPERTS)} - {*row})  # twice, so that it is copied within the rank too
    target = Placement(EXPERTS, dict(zip(INITIAL.ranks, table, strict=True)))
    all_do(group, "finish_requests")
    for rank in group:
        submit(rank, respread(1, target))
        rank.start("serve")
    assert {checked(rank.answer()) for rank in group} == {3}, "a step to agree, one for two layers, one for the last"
    assert_all_hold(group, target)
    sizes = [sum(part.nbytes for part in weights_of(layer, 0)) for layer in (1, 0, 2)]
    assert [state(rank)["sent"][0].bytes for rank in group] == sizes


def test_group_keeps_stepping_until_all_have_the_plan(group: list[RankProcess]) -> None:
    all_do(group, "finish_requests")
    submit(group[0], respread(1, TARGET))
    for rank in group:
        rank.start("serve")
    wait_for_steps(group[1])
    for rank in group[1:]:
        submit(rank, respread(1, TARGET))
    assert len({checked(rank.answer()) for rank in group}) == 1
    assert_all_hold(group, TARGET)


def test_newer_plan_replaces_pending_one_and_plans_run_in_order(group: list[RankProcess]) -> None:
    for rank in group:
        rank.start("serve")
    submit(group[0], respread(1, INITIAL))
    submit(group[1], respread(1, INITIAL))
    for rank in group:
        submit(rank, respread(2, TARGET))  # the last one never sees plan 1
    wait_for_steps(group[0])
    for rank in group:
        submit(rank, respread(3, INITIAL))
    wait_for_steps(group[0])
    finish(group)
    assert_all_hold(group, INITIAL)
    assert [[report.serial for report in state(rank)["sent"]] for rank in group] == [[2, 3]] * len(group)


def test_plans_for_another_epoch_or_size_are_ignored(group: list[RankProcess]) -> None:
    for rank in group:
        submit(rank, respread(1, TARGET, epoch=EPOCH + 1))
        submit(rank, respread(2, TARGET.without(TARGET.ranks[:1])))
        rank.start("serve")
    finish(group)
    assert_all_hold(group, INITIAL)
    assert all(not state(rank)["sent"] for rank in group)


@pytest.mark.parametrize("after_layers", range(LAYERS))
def test_peer_death_leaves_each_layer_consistent(group: list[RankProcess], after_layers: int) -> None:
    """The last rank stops stepping after `after_layers` layers have moved, and is killed."""
    all_do(group, "finish_requests")
    for rank in group:
        submit(rank, respread(1, TARGET))
    for rank in group[:-1]:
        rank.start("serve")
    group[-1].start("serve_steps", 1 + after_layers)
    checked(group[-1].answer())
    group[-1].kill()
    for rank in group[:-1]:
        assert rank.answer().peer_fault
        status = state(rank)
        assert status["weights_match"], "the slots do not match the table"
        moved, unmoved = TARGET.physical_to_logical().tolist(), INITIAL.physical_to_logical().tolist()
        assert status["table"] == moved[:after_layers] + unmoved[after_layers:]
        assert not status["sent"]
        rank.ask_meanwhile("cancel")
        assert not state(rank)["rebalance_paused"]


@pytest.mark.skipif(not VLLM.has_runner_v1, reason="the DP sync of vLLM 0.36 needs point-to-point sends")
def test_dp_sync_matches_vllm_without_a_plan(ranks: Ranks) -> None:
    group = ranks.spawn(2, ServingRank)
    build(group, "sync")
    for flags in itertools.product(itertools.product((False, True), repeat=2), repeat=2):
        for rank, (unfinished, pausing) in zip(group, flags, strict=True):
            rank.start("sync_as_vllm", unfinished, pausing)
        for rank in group:
            from_vllm, ours = checked(rank.answer())
            assert ours == from_vllm, flags


@pytest.mark.parametrize("flags", [(False, False), (True, False), (False, True), (True, True)])
def test_ranks_step_until_all_are_quiescing(ranks: Ranks, flags: tuple[bool, bool]) -> None:
    group = ranks.spawn(2, ServingRank)
    build(group, "quiesce")
    for rank, quiescing in zip(group, flags, strict=True):
        rank.start("sync_quiescing", quiescing)
    for rank in group:
        running, quiesced = checked(rank.answer())
        assert (running, quiesced) == (any(flags), all(flags))


def test_loaded_slot_is_in_the_expert_map_immediately() -> None:
    """This must hold even if the regroup then fails."""
    state = ElasticEplbState(ParallelConfig(), torch.device("cpu"))
    table = torch.from_numpy(INITIAL.physical_to_logical())
    state.model_states["model"] = cast(EplbModelState, SimpleNamespace(physical_to_logical_map=table))
    state.record_loaded_slots(1, SLOTS, [SlotAssignment(2, 3, 77)])
    expected = INITIAL.expert_maps[INITIAL.ranks[1]].copy()
    expected[2, 3] = 77
    assert state.get_expert_map(1, SLOTS).tolist() == expected.tolist()
    assert state.get_expert_map(0, SLOTS).tolist() == INITIAL.expert_maps[INITIAL.ranks[0]].tolist()


@pytest.mark.parametrize(("ranks", "num_replicas"), [(21, 20), (3, 16)], ids=["all", "more-than-ranks"])
def test_replica_limit_grows_with_the_group(monkeypatch, ranks, num_replicas):
    experts, layers, before, after = 2, 1, 3, 21
    monkeypatch.setattr(eplb, "get_ep_group", lambda: SimpleNamespace(world_size=ranks))
    state = ElasticEplbState(ParallelConfig(), torch.device("cpu"))
    state.expert_load_window_size = 1
    model = cast(
        EplbModelState,
        SimpleNamespace(
            logical_to_physical_map=torch.full((layers, experts, before - experts + 1), -1),
            logical_replica_count=torch.zeros((layers, experts), dtype=torch.long),
            expert_load_window=torch.zeros((1, layers, before)),
        ),
    )
    state._resize(model, layers, after)
    model.last_expert_load = torch.tensor([[0, 100]])
    eplb._RoutingTables.build(model, np.array([[0] + [1] * 20])).commit(model)
    assert model.logical_replica_count.tolist() == [[1, num_replicas]]
    assert model.logical_to_physical_map[0, 1, :num_replicas].tolist() == list(range(1, num_replicas + 1))


def test_load_window_is_not_reallocated_for_smaller_groups(monkeypatch) -> None:
    monkeypatch.setattr(eplb, "get_ep_group", lambda: SimpleNamespace(world_size=2))
    state = ElasticEplbState(ParallelConfig(), torch.device("cpu"))
    state.expert_load_window_size = 5
    model = SimpleNamespace(logical_to_physical_map=torch.zeros((2, 4, 9)), expert_load_window=torch.zeros((5, 2, 8)))
    memory = model.expert_load_window.data_ptr()
    for physical in (6, 4, 8):
        state._resize(cast(EplbModelState, model), 2, physical)
        assert model.expert_load_window.shape == (5, 2, physical)
        assert model.expert_load_window.data_ptr() == memory


def test_rebalancing_is_paused_during_a_respread() -> None:
    state = ElasticEplbState(ParallelConfig(), torch.device("cpu"))
    state.model_states["unusable"] = cast(EplbModelState, None)
    with pytest.raises(AttributeError):
        state.rearrange()
    state.rebalance_paused = True
    state.rearrange()


def test_references_move_with_experts_and_damage_does_not(group: list[RankProcess]) -> None:
    all_do(group, "check_weights", 512)  # the experts of layer 1 take several rounds
    for layer in range(LAYERS):
        assert all_do(group, "move", TARGET, layer) == [None] * len(group)
    assert_all_hold(group, TARGET)
    assert all_do(group, "damaged_slots") == [()] * len(group)

    all_do(group[:1], "damage_transfers")
    before = state(group[0])["expert_map"]
    assert all_do(group, "move", INITIAL, 1) == ["PeerLost", None, None]
    assert state(group[0])["expert_map"] == before and state(group[0])["weights_match"]

    all_do(group[1:2], "damage_slots", 0)
    assert all_do(group, "move", INITIAL, 0) == ["PeerLost", "WeightsChanged", "PeerLost"]
    assert [state(rank)["weights_match"] for rank in group] == [True, False, True]
    assert all_do(group, "damaged_slots") == [(), tuple((0, slot) for slot in range(SLOTS)), ()]
