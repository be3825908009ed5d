"""Recovery from changed weights: reload, restart, exclusion of a GPU on a repeat, and what survives a failover."""

from dataclasses import replace

import pytest

from elastic_daemon.controller import protocol as p
from elastic_daemon.controller.capacity.gpu_pool import GpuPool
from elastic_daemon.controller.integrity.incidents import REPEAT_WINDOW_S
from elastic_daemon.controller.membership import RankState, Status
from elastic_daemon.controller.nodes.head_failover import RankOffer, ReplicatedState, make_portable, plan_adoption
from elastic_daemon.controller.placement import Source
from elastic_daemon.controller.policy import Policy
from elastic_daemon.controller.state import Phase
from tests.unit.controller.corrupt_ranks import (
    CHECKING,
    GPUS,
    SINGLE,
    SLOTS,
    SPARE,
    TIGHT,
    A,
    B,
    C,
    D,
    barred,
    corrupt,
    repair_of,
    serving,
)
from tests.unit.controller.driver import LAYERS, Shell, events, fail_over, killed, of, published


def reloaded(actions: list[p.Action]) -> list[tuple[int, int, int]]:
    return [(load.rank, load.layer, load.slot) for regroup in of(p.Regroup, actions) for load in regroup.loads]


def test_damaged_slots_are_reloaded_in_place() -> None:
    shell = serving()
    expert = shell.expert_map(1)[0][1]
    shell.send(p.CopiesListed(((0, expert),)))
    actions = corrupt(shell, 1)
    assert events("corruption_detected", actions) == [
        {
            "rank": 1, "incarnation": 2, "gpu": B, "host": "localhost", "shard": 0, "tensors": ("w1",),
            "last_good_at": shell.now - 3.0, "cause": "checksum", "action": "reload", "repeat": False,
            "software_suspected": False, "cache_generation": 1,
        }
    ]  # fmt: skip
    assert (published(actions).status, published(actions).cache_generation) == (Status.RECOVERING, 1)
    assert not corrupt(shell, 1), "the repeat before RankFenced changes nothing"
    regroups = of(p.Regroup, shell.fenced(0, 1, 2, 3))
    assert reloaded(regroups) == [(1, *slot) for slot in SLOTS]
    assert [load.source for load in regroups[1].loads] == [Source.HOST, Source.CHECKPOINT]
    assert regroups[1].loads[0].expert == expert and {regroup.cache_generation for regroup in regroups} == {1}
    shell.settle()
    assert shell.controller.status is Status.OK and not killed(shell.actions)

    shell.fault(0)
    shell.tick()
    assert not reloaded(shell.fenced(0, 1, 2, 3))


@pytest.mark.parametrize("serial", [1, 2])
def test_reload_that_does_not_help_restarts_the_rank(serial: int) -> None:
    shell = serving()
    corrupt(shell, 1)
    shell.fenced(0, 1, 2, 3)
    assert killed(corrupt(shell, 1, serial)) == [1]
    assert shell.settle().serving == [0, 1, 2, 3] and not barred(shell)


@pytest.mark.parametrize("automation", [True, False])
@pytest.mark.parametrize(("policy", "dense"), [(CHECKING, True), (TIGHT, True), (SINGLE, True), (SINGLE, False)])
def test_other_damage_restarts_the_rank(policy: Policy, dense: bool, automation: bool) -> None:
    shell = serving(policy)
    shell.send(p.AutomationSwitched(automation))
    actions = corrupt(shell, 0, dense=dense)
    assert repair_of(actions) == "restart"
    assert [(kill.rank, kill.corrupted) for kill in of(p.KillRank, actions)] == [(0, True)]
    shell.settle()
    assert shell.controller.status is Status.OK and shell.start_of(0).gpus == (A,)
    assert all(publish.membership.hold for publish in of(p.Publish, shell.actions))
    assert of(p.Regroup, shell.actions)[-1].cache_generation == 1


def test_invalid_slot_restarts_the_rank() -> None:
    shell = serving()
    assert killed(shell.send(p.RankCorrupted(*shell.identity(1), 1, 1, 0, ("w",), ((LAYERS, 0),), False, 0.0))) == [1]


def test_rank_outside_the_group_restarts_without_a_pause() -> None:
    shell = serving()
    shell.scale(5)
    shell.ready(4)
    actions = corrupt(shell, 4)
    assert killed(actions) == [4] and not of(p.Fence, actions)
    assert shell.settle().report().state is p.OperationState.DONE
    assert published(shell.actions).cache_generation == 0


@pytest.mark.parametrize("dense", [True, False])
def test_draining_rank_stops_at_once_and_stays_out(dense: bool) -> None:
    shell = serving()
    shell.command(p.RankOperation.DRAIN, 1)
    assert of(p.Fence, corrupt(shell, 1, dense=dense))
    assert shell.settle().serving == [0, 2, 3] and shell.report().state is p.OperationState.DONE


def test_shutdown_waits_for_the_reload() -> None:
    shell = serving()
    shell.send(p.StopRequested(30.0))
    corrupt(shell, 1)
    shell.recover(0, 1, 2, 3, serving=False)
    assert reloaded(shell.actions) and shell.controller.core.phase is Phase.STOPPING


@pytest.mark.parametrize("dense", [True, False])
def test_repeat_excludes_the_gpu_until_it_is_released(dense: bool) -> None:
    shell = serving()
    corrupt(shell, 1, dense=dense)
    shell.settle()
    assert repair_of(corrupt(shell, 1, 2, dense=dense)) == "exclude"
    shell.settle()
    assert barred(shell) == {B} and shell.start_of(1).gpus == (SPARE,) and shell.controller.status is Status.OK

    shell.send(p.TelemetryVerdict(B, (), p.VerdictKind.OK, True, "", shell.now))
    shell.report_gpus(*GPUS)
    shell.scale(5)
    assert shell.report().state is p.OperationState.BUSY

    shell.send(p.GpuReleased(B))
    shell.scale(5)
    assert shell.settle().start_of(4).gpus == (B,)
    assert repair_of(corrupt(shell, 4)) == "reload"


def test_scaling_does_not_release_the_gpu() -> None:
    shell = serving()
    corrupt(shell, 1)
    corrupt(shell.settle(), 1, 2)
    shell.recover(0, 2, 3).scale(4)  # this starts the absent rank without its backoff
    assert shell.settle().start_of(1).gpus == (SPARE,) and barred(shell) == {B}


def test_exclusion_evicts_the_pod_and_follows_the_gpu_to_the_next_one() -> None:
    others = [f"{gpu}@a" for gpu in (A, B, C)]
    shell = serving(replace(CHECKING, replace_nodes=True), (*others, f"{D}@old"))
    corrupt(shell, 3)
    corrupt(shell.settle(), 3, 2)
    assert [eviction.node for eviction in of(p.ReplaceNode, shell.settle().actions)] == ["old"]
    shell.report_gpus(*others, f"{D}@new")
    assert shell.settle().serving == [0, 1, 2] and barred(shell) == {f"{D}@new"}


def test_exclusion_outlives_the_daemon() -> None:
    shell = serving()
    corrupt(shell, 1)
    stored = of(p.StoreBarred, corrupt(shell.settle(), 1, 2))[-1].barred
    assert Shell(CHECKING, GpuPool(GPUS, 1, 0.0, stored)).serve().start_of(1).gpus != (B,)


def test_only_the_gpu_of_the_damaged_shard_counts() -> None:
    shell = serving(replace(CHECKING, slots=16, target=2), shards=2)
    for serial, (shard, action) in enumerate([(0, "reload"), (1, "reload"), (1, "exclude")]):
        assert repair_of(corrupt(shell, 1, serial, shard=shard)) == action
        shell.settle()
    assert barred(shell) == {D} and shell.start_of(1).gpus == (C, SPARE)


def test_repeat_on_an_unknown_gpu_leaves_the_rank_out() -> None:
    shell = serving(replace(CHECKING, restore=True), gpus=None)
    for serial in (1, 2):
        corrupt(shell, 1, serial)
        shell.settle()
    assert shell.serving == [0, 2, 3]
    shell.command(p.RankOperation.RELEASE, 1)
    assert repair_of(corrupt(shell.settle(), 1)) == "reload"


@pytest.mark.parametrize("dense", [True, False])
@pytest.mark.parametrize("policy", [TIGHT, SINGLE])
def test_needed_gpu_serves_until_another_is_free(policy: Policy, dense: bool) -> None:
    gpus = GPUS[: policy.target]
    shell = serving(policy, gpus)
    for serial in (1, 2, 3):
        assert repair_of(corrupt(shell, 0, serial, dense=dense)) != "exclude"
        assert shell.settle().controller.status is Status.OK
    assert barred(shell) == {A} and shell.state(0) is RankState.SUSPECT and A in shell.controller.reason
    shell.report_gpus(*gpus, SPARE)
    assert shell.settle().start_of(0).gpus == (SPARE,) and set(shell.states()) == {RankState.ACTIVE}


def test_needed_rank_on_an_unknown_gpu_serves_until_it_can_be_spared() -> None:
    shell = serving(TIGHT, gpus=None)
    for serial in (1, 2):
        corrupt(shell, 0, serial)
        shell.settle()
    fail_over(shell)
    assert shell.settle().state(0) is RankState.SUSPECT
    shell.scale(3)
    assert shell.settle().serving == [1, 2] and shell.report().state is p.OperationState.DONE


def test_release_clears_a_running_rank() -> None:
    shell = serving(TIGHT, (A, B))
    for serial in (1, 2):
        corrupt(shell, 0, serial)
        shell.settle()
    shell.command(p.RankOperation.RELEASE, 0)
    assert shell.state(0) is RankState.ACTIVE and not barred(shell)


def test_no_gpu_is_barred_if_all_ranks_fail_alike() -> None:
    shell = serving()
    for serial in (1, 2):
        for rank in range(4):
            assert repair_of(corrupt(shell, rank, serial, tensor="w")) == "reload"
            shell.settle()
    assert events("corruption_detected", shell.actions)[-1]["software_suspected"] and not barred(shell)


def test_old_incident_expires() -> None:
    shell = serving()
    corrupt(shell, 1)
    shell.settle().send(p.Tick(), after=REPEAT_WINDOW_S + 1)
    assert repair_of(corrupt(shell, 1, 2)) == "reload"


def test_next_supervisor_repairs_and_counts_once() -> None:
    shell = serving()
    corrupt(shell, 1)
    assert published(fail_over(shell, gpus=GpuPool(GPUS, 1, 0.0))).cache_generation == 1
    assert not corrupt(shell, 1)
    assert reloaded(shell.fenced(0, 1, 2, 3)) == [(1, *slot) for slot in SLOTS]
    assert repair_of(corrupt(shell.settle(), 1, 2)) == "exclude"


def test_next_head_keeps_the_incidents_and_the_highest_generation() -> None:
    gpus = tuple(f"{gpu}@b" for gpu in GPUS[:4])
    shell = serving(gpus=gpus)
    corrupt(shell, 1)
    assert shell.settle().snapshot is not None
    state = ReplicatedState("config", "head", 1, 2, make_portable(shell.snapshot), {})
    deposed = replace(state, generation=0, controller=replace(state.controller, cache_generation=5))
    ranks = frozenset(map(shell.identity, range(4)))
    adoption = plan_adoption({"b": RankOffer(state, ranks), "c": RankOffer(deposed, frozenset())})
    assert adoption is not None
    shell.snapshot = adoption.state.controller
    assert published(fail_over(shell, gpus=GpuPool(gpus, 1, 0.0))).cache_generation == 5
    assert repair_of(corrupt(shell.settle(), 1, 2)) == "exclude"


@pytest.mark.parametrize("ahead_s", [-1e6, 0.0, 1e6])
@pytest.mark.parametrize("delay_s", [0.0, 20.0])
def test_neither_the_clock_of_a_rank_nor_a_late_report_shortens_the_distrust(ahead_s: float, delay_s: float) -> None:
    shell = serving()
    identity, epoch, sent_at = shell.identity(1), shell.controller.epoch, shell.now
    shell.send(p.RankChecked(*identity, epoch, 0, 4.0, 0.0, (), sent_at=sent_at + ahead_s))
    finding = p.RankCorrupted(*identity, epoch, 1, 0, ("w",), SLOTS, False, 3.0, sent_at + ahead_s)
    assert published(shell.send(finding, after=delay_s)).distrusted_since == pytest.approx(sent_at - 3.0, abs=0.05)


def test_ages_reach_the_next_head_whatever_its_clock() -> None:
    shell = serving()
    corrupt(shell, 1)
    found_at = shell.now
    assert shell.settle().snapshot is not None
    sent = ReplicatedState("config", "head", 1, 2, make_portable(shell.snapshot), {}, now=found_at + 10)
    offered = replace(sent.received(5e6), now=5e6 + 1000)  # an agent has kept it for that long
    saved = offered.received(40.0).controller
    assert (40.0 - saved.incidents[0].at, 40.0 - saved.distrusted_since) == pytest.approx((1010, 1013))
