"""Restarts of lost ranks, and how they rejoin the group."""

from dataclasses import replace

import pytest

from elastic_daemon.controller import protocol as p
from elastic_daemon.controller.capacity.rank_starts import RestartBackoff
from elastic_daemon.controller.membership import RankState, Status
from elastic_daemon.controller.placement import initial_light
from elastic_daemon.controller.state import Phase
from tests.support.messages import numbers_in
from tests.unit.controller.driver import LAYERS, POLICY, RESTORING, Shell, degraded, of, published


def test_lost_rank_is_restarted_and_joins() -> None:
    shell = degraded()
    (start,) = of(p.StartRank, shell.tick())
    assert (start.rank, start.members) == (2, (0, 1, 2, 3))
    assert shell.controller.status is Status.DEGRADED
    assert shell.controller.reason == "rank 2: starting"

    shell.ready(2)
    assert shell.controller.status is Status.DEGRADED, "others serve until it joins"
    fences = of(p.Fence, shell.tick())
    assert [fence.rank for fence in fences] == [0, 1, 2, 3]
    shell.fenced(0, 1, 2, 3)
    shell.regrouped(0, 1, 2, 3)
    (done,) = of(p.RecoveryDone, shell.synced())
    assert (done.report.kind, done.report.ranks) == (p.RecoveryKind.GROW, (2,))
    assert shell.controller.status is Status.OK
    assert shell.controller.health_snapshot(shell.now).last_grow == done.report


def test_refusal_by_a_restarted_rank_does_not_stop_the_daemon() -> None:
    shell = degraded()
    (start,) = of(p.StartRank, shell.tick())
    shell.send(p.RankFailed(2, start.incarnation, "the checkpoint lacks tensors", by_device=False, refused=True))
    assert not of(p.Exit, shell.actions)
    assert shell.controller.status is Status.DEGRADED


def test_lost_rank_is_not_restarted_without_restore() -> None:
    shell = Shell().serve()
    shell.exited(2)
    shell.recover(0, 1, 3)
    assert shell.controller.next_deadline() is None


def test_ready_rank_waits_for_the_running_recovery() -> None:
    shell = degraded()
    shell.tick()
    shell.exited(3)
    assert of(p.Fence, shell.ready(2)) == []
    shell.fenced(0, 1)
    shell.regrouped(0, 1)
    assert of(p.Fence, shell.synced()) == []
    assert {fence.rank for fence in of(p.Fence, shell.tick())} == {0, 1, 2}


def test_restarted_rank_ends_unavailability() -> None:
    shell = Shell(RESTORING).serve()
    shell.exited(1, 2, 3)
    shell.fenced(0)
    assert shell.controller.core.phase is Phase.UNAVAILABLE
    assert len(of(p.StartRank, shell.tick())) == 3
    shell.ready(1)
    shell.tick()
    shell.fenced(0, 1)
    shell.regrouped(0, 1)
    view = published(shell.actions)
    assert (view.status, len(view.active)) == (Status.DEGRADED, 2)


def test_loss_of_a_joining_rank_costs_no_other_rank() -> None:
    shell = degraded()
    shell.tick()
    shell.ready(2)
    shell.tick()
    shell.exited(2)
    shell.fenced(0, 1, 3)
    shell.regrouped(0, 1, 3)
    (done,) = of(p.RecoveryDone, shell.synced())
    assert done.report.kind is p.RecoveryKind.REGROUP
    assert shell.controller.status is Status.DEGRADED


def test_unjoinable_rank_is_excluded() -> None:
    shell = degraded()
    shell.tick()
    shell.ready(2)
    shell.tick()
    for failures in (1, 2):
        shell.fenced(0, 1, 2, 3)
        kills = of(p.KillRank, shell.regroup_failed(1))
        assert [kill.rank for kill in kills] == [2] * (failures - 1)
    shell.recover(0, 1, 3)
    assert shell.states()[2] is RankState.EXCLUDED


def test_device_errors_at_startup_have_limited_retries() -> None:
    shell = degraded()
    for _ in range(RESTORING.max_start_attempts):
        assert of(p.StartRank, shell.tick())
        shell.failed(2)
    assert shell.controller.next_deadline() is None
    assert [action.name for action in of(p.RecordEvent, shell.actions)].count("rank_left_out") == 1
    assert shell.controller.status is Status.DEGRADED
    assert numbers_in(shell.controller.reason) == [2, 3] and shell.controller.reason.endswith("CUDA error")


def test_other_start_failures_are_retried_indefinitely() -> None:
    shell = degraded()
    delays = []
    for _ in range(10):
        lost = shell.now
        assert of(p.StartRank, shell.tick())
        delays.append(shell.now - lost)
        shell.exited(2)
    assert delays == pytest.approx([0.05, 2.0, 4.0, 8.0, 10.0, 16.0, 30.0, 30.0, 30.0, 30.0])
    assert numbers_in(shell.controller.reason) == [2, 10, 9], "rank 2, 10 attempts, signal 9"
    assert "retry" in shell.controller.reason
    assert shell.settle().controller.status is Status.OK


def test_failing_rank_does_not_block_other_joins() -> None:
    shell = Shell().serve()
    shell.exited(2, 3)
    shell.recover(0, 1)
    for number, rank in enumerate((2, 3)):
        shell.send(p.RankCommand(f"op-{number}", rank, p.RankOperation.RELEASE, 10.0))
    shell.ready(3)
    for _ in range(POLICY.max_start_attempts):
        while shell.state(2) is not RankState.STARTING:
            shell.tick()
        assert shell.state(3) is RankState.STANDBY, "it waits to join together with rank 2"
        shell.exited(2)
    shell.join(0, 1, 3)
    assert shell.serving == [0, 1, 3]


def test_frequent_losses_delay_the_next_start() -> None:
    backoff = RestartBackoff(RESTORING)
    delays = []
    for loss in range(4):
        at = backoff.record_loss(1, float(loss), had_served=True)
        assert at is not None
        delays.append(at - loss)
        backoff.on_served(1)
    assert delays == [0.0, 2.0, 4.0, 8.0]
    later = backoff.record_loss(1, 1000.0, had_served=True)
    assert later == 1000.0 + delays[0], "old losses are forgotten"


def test_only_a_device_error_ends_the_retries() -> None:
    backoff = RestartBackoff(RESTORING)
    for _ in range(RESTORING.max_start_attempts - 1):
        assert backoff.record_loss(1, 0.0, had_served=False, device_error=True) is not None
    assert backoff.record_loss(1, 0.0, had_served=False, device_error=True) is None
    assert backoff.record_loss(1, 0.0, had_served=False) is not None, "other errors are still retried"


def light_ready(shell: Shell, rank: int, shared_state: str) -> list[p.Action]:
    start = shell.start_of(rank)
    shell.expert_maps[rank] = initial_light(POLICY.experts, LAYERS, start.members, POLICY.slots, rank).expert_maps[rank]
    layout = p.Layout("same", "kernels", shared_state)
    return shell.send(p.RankReady(*shell.identity(rank), LAYERS, shell.expert_map(rank), layout=layout, is_light=True))


def restarting_light() -> Shell:
    shell = Shell(replace(RESTORING, respread=True))
    layout = p.Layout("same", "kernels", "scales")
    shell.send(
        *(p.RankReady(*shell.identity(rank), LAYERS, shell.expert_map(rank), layout=layout) for rank in range(4))
    )
    shell.regrouped(0, 1, 2, 3)
    shell.send(p.FrontendReady())
    assert not any(start.is_light for start in of(p.StartRank, shell.actions)), "the first group has no peers"
    shell.exited(2)
    lost_at = shell.now
    (start,) = of(p.StartRank, shell.recover(0, 1, 3).tick())
    assert start.is_light and shell.now - lost_at < 0.1
    return shell


def test_light_rank_is_filled_from_its_peers() -> None:
    light_ready(shell := restarting_light(), 2, "scales")
    shell.settle()
    assert not any(regroup.loads for regroup in of(p.Regroup, shell.actions) if regroup.rank == 2)
    assert all(len(set(layer)) == POLICY.slots for layer in shell.expert_map(2))


@pytest.mark.parametrize(("state", "lost"), [("other scales", ()), ("other scales", (0, 1, 3))])
def test_light_rank_starts_again_in_full_unless_its_peers_confirm_its_state(state, lost) -> None:
    (shell := restarting_light()).exited(*lost)
    assert [kill.rank for kill in of(p.KillRank, light_ready(shell, 2, state))] == [2]
    shell.settle()
    assert not shell.start_of(2).is_light and shell.controller.status is Status.OK


def test_rank_starts_in_full_without_respreads() -> None:
    (start,) = of(p.StartRank, degraded().tick())
    assert not start.is_light


def test_light_rank_whose_peers_have_died_stays_and_loads_the_rest() -> None:
    (shell := restarting_light()).exited(0, 1, 3)
    assert not of(p.KillRank, light_ready(shell, 2, "scales"))
    incarnation = shell.incarnation(2)
    shell.settle()
    assert shell.controller.status is Status.OK and shell.incarnation(2) == incarnation
