"""How a lost rank comes back: one rule at a time. All rules together: test_simulation.py."""

from __future__ import annotations

from dataclasses import replace

from elastic_daemon.controller import protocol as p
from elastic_daemon.controller.capacity import RestartBackoff
from elastic_daemon.controller.membership import RankState, Status
from elastic_daemon.controller.state import Phase
from tests.unit.controller.driver import POLICY, Shell, of, published

RESTORING = replace(POLICY, restore=True)


def degraded() -> Shell:
    """Rank 2 of 4 was lost, and the others serve."""
    shell = Shell(RESTORING).serve()
    shell.exited(2)
    return shell.recover(0, 1, 3)


def test_a_lost_rank_is_started_again_and_joins() -> None:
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
    shell.end_regroup_phase(0, 1, 2, 3)
    (done,) = of(p.RecoveryDone, shell.synced())
    assert (done.report.kind, done.report.ranks) == (p.RecoveryKind.GROW, (2,))
    assert shell.controller.status is Status.OK
    assert shell.controller.health_snapshot(shell.now).last_grow == done.report


def test_a_rank_that_refuses_what_others_serve_ends_nothing() -> None:
    shell = degraded()
    (start,) = of(p.StartRank, shell.tick())
    shell.send(p.RankFailed(2, start.incarnation, "the checkpoint lacks tensors", by_device=False, refused=True))
    assert not of(p.Exit, shell.actions)
    assert shell.controller.status is Status.DEGRADED


def test_without_restore_it_stays_lost() -> None:
    shell = Shell().serve()
    shell.exited(2)
    shell.recover(0, 1, 3)
    assert shell.controller.next_deadline() is None


def test_a_rank_that_is_ready_during_a_recovery_waits_for_its_end() -> None:
    shell = degraded()
    shell.tick()
    shell.exited(3)
    assert of(p.Fence, shell.ready(2)) == []
    shell.fenced(0, 1)
    shell.end_regroup_phase(0, 1)
    assert of(p.Fence, shell.synced()) == []
    assert {fence.rank for fence in of(p.Fence, shell.tick())} == {0, 1, 2}


def test_capacity_that_comes_back_ends_unavailability() -> None:
    shell = Shell(RESTORING).serve()
    shell.exited(1, 2, 3)
    shell.fenced(0)
    assert shell.controller.phase is Phase.UNAVAILABLE
    assert len(of(p.StartRank, shell.tick())) == 3
    shell.ready(1)
    shell.tick()
    shell.fenced(0, 1)
    shell.end_regroup_phase(0, 1)
    view = published(shell.actions)
    assert (view.status, len(view.active)) == (Status.DEGRADED, 2)


def test_a_death_while_it_joins_costs_nobody_else() -> None:
    shell = degraded()
    shell.tick()
    shell.ready(2)
    shell.tick()
    shell.exited(2)
    shell.fenced(0, 1, 3)
    shell.end_regroup_phase(0, 1, 3)
    (done,) = of(p.RecoveryDone, shell.synced())
    assert done.report.kind is p.RecoveryKind.REGROUP
    assert shell.controller.status is Status.DEGRADED


def test_a_newcomer_with_whom_no_group_can_be_built_is_given_up() -> None:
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


def test_devices_that_fail_before_a_rank_serves_are_tried_a_few_times() -> None:
    shell = degraded()
    for _ in range(RESTORING.max_start_attempts):
        assert of(p.StartRank, shell.tick())
        shell.failed(2)
    assert shell.controller.next_deadline() is None
    assert [action.name for action in of(p.RecordEvent, shell.actions)].count("rank_left_out") == 1
    assert shell.controller.status is Status.DEGRADED
    assert shell.controller.reason == "rank 2: did not start in 3 attempts, the last: CUDA error"


def test_processes_that_fail_for_other_reasons_are_tried_for_ever() -> None:
    shell = degraded()
    pauses = []
    for _ in range(10):
        lost = shell.now
        assert of(p.StartRank, shell.tick())
        pauses.append(shell.now - lost)
        shell.exited(2)
    assert pauses == [1.0, 2.0, 4.0, 8.0, 10.0, 16.0, 30.0, 30.0, 30.0, 30.0]
    assert shell.controller.reason == "rank 2: did not start in 10 attempts, the last: signal 9; it is tried on"
    assert shell.settle().controller.status is Status.OK


def test_whoever_keeps_failing_holds_up_nobody_else() -> None:
    shell = Shell().serve()
    shell.exited(2, 3)
    shell.recover(0, 1)
    for number, rank in enumerate((2, 3)):
        shell.send(p.RankCommand(f"order-{number}", rank, p.RankAction.RELEASE, 10.0))
    shell.ready(3)
    for _ in range(POLICY.max_start_attempts):
        while shell.state(2) is not RankState.STARTING:
            shell.tick()
        assert shell.state(3) is RankState.STANDBY, "they were to come together"
        shell.exited(2)
    shell.join(0, 1, 3)
    assert shell.serving == [0, 1, 3]


def test_frequent_losses_delay_the_next_start() -> None:
    comebacks = RestartBackoff(RESTORING)
    delays = []
    for loss in range(4):
        at = comebacks.record_loss(1, float(loss), had_served=True)
        assert at is not None
        delays.append(at - loss)
        comebacks.on_served(1)
    assert delays == [1.0, 2.0, 4.0, 8.0]
    later = comebacks.record_loss(1, 1000.0, had_served=True)
    assert later == 1000.0 + delays[0], "old losses are forgotten"


def test_a_rank_is_given_up_only_when_its_device_has_just_failed() -> None:
    comebacks = RestartBackoff(RESTORING)
    for _ in range(RESTORING.max_start_attempts - 1):
        assert comebacks.record_loss(1, 0.0, had_served=False, device_error=True) is not None
    assert comebacks.record_loss(1, 0.0, had_served=False, device_error=True) is None
    assert comebacks.record_loss(1, 0.0, had_served=False) is not None, "it was to start again all the same"
