"""Supervisor failover: a new controller takes over the running ranks and front end from a snapshot."""

from dataclasses import replace
from unittest.mock import ANY

import pytest

from elastic_daemon.controller import protocol as p
from elastic_daemon.controller.capacity.gpu_pool import GpuPool
from elastic_daemon.controller.controller import Controller
from elastic_daemon.controller.frontend import FrontendState
from elastic_daemon.controller.membership import RankState, Status
from elastic_daemon.controller.recovery.supervisor_failover import REASON_DIED_IN_FAILOVER
from elastic_daemon.controller.shutdown import REASON_DRAIN_TIMEOUT
from elastic_daemon.controller.state import Phase
from tests.unit.controller.driver import POLICY, Shell, events, fail_over, killed, of, published

A, B, C, D, SPARE = GPUS = ("GPU-a", "GPU-b", "GPU-c", "GPU-d", "GPU-spare")
RESTORING = replace(POLICY, restore=True)


def pool() -> GpuPool:
    return GpuPool(GPUS, 1, 2.0)


def test_live_ranks_regroup_in_a_new_epoch() -> None:
    shell = Shell().serve()
    actions = fail_over(shell)
    members = ((0, 1), (1, 2), (2, 3), (3, 4))
    cause = published(actions).reason
    assert published(actions) == p.MembershipSnapshot(2, Status.RECOVERING, cause, members, (), weights=ANY)
    assert of(p.Fence, actions) == [p.Fence(rank, 2) for rank in range(4)]
    assert not of(p.StartRank, actions) and not of(p.KillRank, actions) and not of(p.StartFrontend, actions)
    assert not shell.ready(0, 1, 2, 3), "a repeated RankReady is ignored"

    shell.recover(0, 1, 2, 3)
    assert shell.controller.status is Status.OK
    report = of(p.RecoveryDone, shell.actions)[-1].report
    assert (report.kind, report.ranks) == (p.RecoveryKind.REGROUP, ())
    assert report.cause == cause and "supervisor" in cause


def test_each_failover_starts_a_new_epoch() -> None:
    shell = Shell().serve()
    fail_over(shell)
    shell.fenced(0, 1)
    assert of(p.Fence, fail_over(shell)) == [p.Fence(rank, 3) for rank in range(4)]
    shell.recover(0, 1, 2, 3)


@pytest.mark.parametrize("restore", [True, False])
def test_rank_that_died_during_failover_is_a_loss(restore: bool) -> None:
    shell = Shell(replace(POLICY, restore=restore)).serve()
    actions = fail_over(shell, 2)
    assert of(p.Fence, actions) == [p.Fence(rank, 2) for rank in (0, 1, 3)]
    assert published(actions).excluded == ((2, 3),)
    shell.recover(0, 1, 3)
    report = of(p.RecoveryDone, shell.actions)[-1].report
    assert (report.kind, report.ranks) == (p.RecoveryKind.SHRINK, (2,))
    assert shell.controller.reason == f"rank 2: {REASON_DIED_IN_FAILOVER}"
    shell.settle()
    assert shell.serving == ([0, 1, 2, 3] if restore else [0, 1, 3])
    assert shell.incarnation(2) == (5 if restore else 3)


def test_loading_ranks_keep_their_load_timeout() -> None:
    """Loads cannot be interrupted, but the next supervisor still sends a fence."""
    shell = Shell(replace(POLICY, target=5, experts=8, slots=3, load_timeout_s=20.0)).serve()
    shell.exited(0)
    regroups = of(p.Regroup, shell.fenced(1, 2, 3, 4))
    assert [len(regroup.loads) for regroup in regroups] == [1, 0, 0, 0]
    fail_over(shell)
    shell.fenced(2, 3, 4)
    assert [kill.rank for kill in of(p.KillRank, shell.tick())] == [1]
    assert shell.now == 24.0


def test_progressing_load_is_awaited_after_failover() -> None:
    shell = Shell(replace(POLICY, target=5, experts=8, slots=3, load_timeout_s=20.0)).serve()
    shell.exited(0)
    shell.fenced(1, 2, 3, 4)
    for _ in range(3):
        shell.send(p.RankReading(*shell.identity(1)), after=10.0)
    fail_over(shell)
    shell.fenced(2, 3, 4)
    assert not killed(shell.send(p.Tick(), after=9.0))


def test_snapshot_is_not_saved_for_each_finished_load():
    shell = Shell(replace(POLICY, target=5, experts=32, slots=8)).serve()
    shell.exited(0)
    loading = [regroup.rank for regroup in of(p.Regroup, shell.fenced(1, 2, 3, 4)) if regroup.loads]
    assert sorted(shell.snapshot.loading) == loading == [1, 2, 3, 4]
    before = shell.snapshot
    shell.regrouped(1, 2, 3)
    assert shell.snapshot is before
    shell.regrouped(4)
    assert not shell.snapshot.loading


def test_fence_extension_survives_failover():
    shell = Shell()
    shell.now = 25.0
    fail_over(shell.serve())
    fenced_at = shell.now
    shell.fenced(0)
    while not of(p.KillRank, shell.tick()):
        assert shell.now < fenced_at + 60
    assert shell.now - fenced_at == POLICY.fence_timeout_s + 25


@pytest.mark.parametrize("was_ready", [(), (0, 1, 2)])
def test_start_duration_survives_failover(was_ready):
    shell = Shell()
    shell.now = 24.0
    shell.ready(*was_ready)
    fail_over(shell, frontend=FrontendState.STARTING)
    shell.ready(3)
    shell.serve()
    assert 24.0 <= shell.snapshot.start_s <= 25.0


def test_regroup_timeout_survives_failover():
    shell = Shell().serve()
    shell.exited(3)
    shell.fenced(0, 1, 2)
    shell.now += (took_s := 0.9 * POLICY.next_regroup_timeout(0.0))
    shell.regrouped(0, 1, 2)
    fail_over(shell)
    shell.fenced(0, 1, 2)
    start = shell.now
    while not of(p.Fence, shell.tick()):
        assert shell.now < start + 600
    assert shell.now - start == pytest.approx(POLICY.next_regroup_timeout(took_s))
    assert POLICY.next_regroup_timeout(took_s) > POLICY.next_regroup_timeout(0.0)


def test_expert_load_survives_failover():
    shell = Shell().serve()
    tokens = tuple(tuple(range(POLICY.experts)) for _ in shell.expert_map(0))
    shell.send(p.LoadCounted(*shell.identity(0), 1, tokens, None))
    fail_over(shell)
    assert [regroup.tokens for regroup in of(p.Regroup, shell.fenced(0, 1, 2, 3))] == [tokens] * 4


def test_too_few_survivors_are_unavailable() -> None:
    shell = Shell().serve()
    fail_over(shell, 1, 2, 3)
    shell.fenced(0)
    assert shell.controller.status is Status.UNAVAILABLE


def test_no_survivors_are_unavailable() -> None:
    shell = Shell().serve()
    fail_over(shell, 0, 1, 2, 3)
    assert shell.controller.status is Status.UNAVAILABLE


def test_starting_rank_continues_and_joins() -> None:
    shell = Shell(RESTORING).serve()
    shell.exited(2)
    shell.recover(0, 1, 3)
    shell.tick()
    assert shell.state(2) is RankState.STARTING
    shell.now += 90.0
    actions = fail_over(shell)
    assert [fence.rank for fence in of(p.Fence, actions)] == [0, 1, 3]
    assert shell.state(2) is RankState.STARTING
    shell.recover(0, 1, 3)
    shell.now += 90.0
    shell.ready(2)
    shell.join(0, 1, 2, 3)
    assert shell.controller.status is Status.OK


def test_unjoinable_new_rank_costs_no_other_rank() -> None:
    shell = Shell().serve()
    shell.exited(1)
    shell.recover(0, 2, 3)
    shell.command(p.RankOperation.RELEASE, 1)
    shell.ready(1)
    shell.tick()
    assert shell.state(1) is RankState.JOINING
    fail_over(shell)
    for _ in range(2):  # it hangs while connecting, so all ranks are equally late
        shell.fenced(0, 1, 2, 3)
        shell.tick()
    assert killed(shell.actions) == [1]
    shell.recover(0, 2, 3)


def test_startup_continues_after_failover() -> None:
    """Ready ranks report again, and dead ones are restarted."""
    shell = Shell()
    shell.ready(0, 1)
    actions = fail_over(shell, 3, frontend=FrontendState.STARTING)
    assert not of(p.Fence, actions)
    assert shell.controller.status is Status.STARTING
    shell.ready(0, 1)
    assert not of(p.Regroup, shell.ready(2))
    shell.tick()
    assert of(p.Regroup, shell.ready(3))
    shell.regrouped(0, 1, 2, 3)
    assert of(p.RecoveryDone, shell.actions)[-1].report.kind is p.RecoveryKind.START


def test_failover_in_the_first_regroup_still_counts_as_startup() -> None:
    shell = Shell()
    shell.ready(0, 1, 2, 3)
    fail_over(shell)
    assert (shell.controller.core.phase, shell.controller.status) == (Phase.FENCING, Status.STARTING)
    shell.recover(0, 1, 2, 3)
    assert of(p.RecoveryDone, shell.actions)[-1].report.kind is p.RecoveryKind.START


def test_front_end_that_died_during_failover_is_restarted() -> None:
    shell = Shell().serve()
    assert of(p.StartFrontend, fail_over(shell, frontend=FrontendState.DOWN))
    shell.recover(0, 1, 2, 3)
    shell.send(p.FrontendReady())
    assert shell.controller.status is Status.OK


def test_disabled_automation_stays_disabled() -> None:
    shell = Shell(RESTORING).serve()
    shell.send(p.AutomationSwitched(False))
    fail_over(shell, 2)
    assert not shell.controller.automation_enabled
    shell.recover(0, 1, 3).settle()
    assert shell.serving == [0, 1, 3]
    shell.send(p.AutomationSwitched(True))
    assert shell.settle().serving == [0, 1, 2, 3]


# Operations


def test_drained_rank_stays_out() -> None:
    shell = Shell(RESTORING).serve()
    shell.command(p.RankOperation.DRAIN, 2)
    shell.settle()
    fail_over(shell)
    assert shell.settle().serving == [0, 1, 3]
    assert shell.controller.reason == "rank 2: drained by an operator"
    shell.command(p.RankOperation.RELEASE, 2)
    assert shell.settle().serving == [0, 1, 2, 3]


def test_unfinished_drain_is_abandoned() -> None:
    shell = Shell(RESTORING).serve()
    shell.command(p.RankOperation.DRAIN, 2)
    assert shell.state(2) is RankState.DRAINING
    fail_over(shell)
    shell.recover(0, 1, 2, 3)
    assert (shell.controller.status, shell.controller.reason) == (Status.OK, "")
    shell.exited(2)
    assert shell.settle().serving == [0, 1, 2, 3], "it is restarted like any other rank"


def test_unfinished_scale_up_is_rolled_back() -> None:
    shell = Shell().serve()
    shell.scale(6)
    shell.ready(4)
    actions = fail_over(shell)
    assert [kill.rank for kill in of(p.KillRank, actions)] == [4, 5]
    assert shell.settle().serving == [0, 1, 2, 3]
    assert len(shell.controller.capacity.wanted) == 4


def test_added_rank_replaces_a_dead_one() -> None:
    shell = Shell().serve()
    shell.scale(6)
    shell.ready(4)
    actions = fail_over(shell, 1)
    assert [kill.rank for kill in of(p.KillRank, actions)] == [5]
    assert shell.settle().serving == [0, 2, 3, 4]
    assert shell.controller.status is Status.OK


def test_unfinished_scale_down_is_rolled_back() -> None:
    shell = Shell().serve()
    shell.scale(3)
    assert shell.state(3) is RankState.DRAINING
    fail_over(shell)
    assert shell.settle().serving == [0, 1, 2, 3]


def test_drained_rank_stays_out_after_an_abandoned_scale_down() -> None:
    shell = Shell(RESTORING).serve()
    shell.command(p.RankOperation.DRAIN, 1)
    shell.settle().scale(2)
    fail_over(shell)
    assert shell.settle().serving == [0, 2, 3]
    assert shell.controller.reason == "rank 1: drained by an operator"


def test_runtime_directory_error_survives_failover() -> None:
    shell = Shell().serve()
    assert shell.snapshot is not None
    live_ranks, error = [shell.identity(rank) for rank in range(4)], "another daemon uses it"
    shell.controller = Controller(shell.policy, shell.now)
    shell.strip_snapshot(
        shell.controller.restore(shell.now, shell.snapshot, live_ranks, FrontendState.READY, (), error)
    )
    assert shell.recover(0, 1, 2, 3).controller.reason == error


def test_just_retired_rank_returns_without_automatic_restarts() -> None:
    shell = Shell().serve()
    shell.scale(3)
    shell.moved()
    assert shell.controller.core.phase is Phase.FENCING
    fail_over(shell)
    assert shell.settle().serving == [0, 1, 2, 3]


def test_rank_lost_before_the_operation_does_not_return() -> None:
    shell = Shell().serve()
    shell.exited(3)
    shell.recover(0, 1, 2)
    shell.scale(2)
    shell.moved()
    fail_over(shell)
    assert shell.settle().serving == [0, 1, 2]
    assert len(shell.controller.capacity.wanted) == 4


def test_failover_during_a_rollback_keeps_the_target() -> None:
    shell = Shell().serve()
    shell.scale(6, timeout_s=10.0)
    shell.ready(4)
    shell.exited(0)  # ready ranks join once the recovery has finished
    shell.recover(1, 2, 3)
    while shell.report().phase != "rolling back":
        shell.tick()
    fail_over(shell)
    assert len(shell.settle().controller.capacity.wanted) == 4
    assert len(shell.serving) == 4


def test_shutdown_keeps_its_deadline() -> None:
    shell = Shell().serve()
    shell.send(p.StopRequested(10.0))
    membership = published(fail_over(shell))
    assert (membership.status, membership.left_s) == (Status.STOPPING, 10.0 - shell.now)
    shell.fenced(0, 1, 2, 3)
    shell.regrouped(0, 1, 2, 3)
    shell.synced()
    assert shell.controller.core.phase is Phase.STOPPING
    assert shell.controller.next_deadline() == 10.0


def test_expired_shutdown_exits_after_failover() -> None:
    shell = Shell().serve()
    shell.send(p.StopRequested(10.0))
    shell.tick()
    assert of(p.Exit, fail_over(shell)) == [p.Exit(0, REASON_DRAIN_TIMEOUT)]


def test_finished_shutdown_exits_after_failover() -> None:
    shell = Shell().serve()
    shell.send(p.StopRequested(10.0), p.DrainComplete())
    assert of(p.Exit, fail_over(shell)) == [p.Exit(0, "drained")]


# GPUs


def test_gpu_is_not_used_before_it_is_reported() -> None:
    shell = Shell(RESTORING, pool()).serve()
    identity = shell.identity(1)
    shell.send(p.TelemetryVerdict(B, (identity,), p.VerdictKind.EXCLUDE, act=True, reason="xid:79", at=shell.now))
    shell.recover(0, 2, 3)
    assert shell.start_of(1).gpu == B
    actions = fail_over(shell, gpus=pool())
    assert not of(p.StartRank, actions)
    assert events("rank_waits_for_gpu", actions)
    shell.recover(0, 2, 3)
    assert not of(p.StartRank, shell.report_gpus(A, C, D, SPARE, GPU_b="fell off the bus")), "on probation"
    shell.now += 2.0
    shell.send(p.Tick())
    assert shell.start_of(1).gpu == SPARE


def test_rank_returns_to_its_previous_gpu() -> None:
    shell = Shell(RESTORING, pool()).serve()
    fail_over(shell, gpus=pool())
    shell.recover(0, 1, 2, 3)
    shell.report_gpus(*GPUS)
    shell.exited(1)
    shell.recover(0, 2, 3)
    shell.tick()
    assert (shell.incarnation(1), shell.start_of(1).gpu) == (5, B), "without probation"


def test_gpu_of_an_excluded_rank_stays_reserved() -> None:
    shell = Shell(RESTORING, GpuPool(GPUS[:4], 1, 2.0)).serve()
    shell.command(p.RankOperation.EXCLUDE, 2)
    shell.settle()
    for _ in range(2):
        fail_over(shell, gpus=pool())
    shell.report_gpus(A, C, D, GPU_b="fell off the bus")
    shell.exited(1)
    assert shell.settle().serving == [0, 3]
    shell.command(p.RankOperation.RELEASE, 2)
    assert shell.settle().serving == [0, 2, 3]
    assert shell.start_of(2).gpu == C


@pytest.mark.parametrize("dies_meanwhile", [True, False])
def test_moved_rank_does_not_move_back(dies_meanwhile: bool) -> None:
    shell = Shell(RESTORING, pool()).serve()
    for _ in range(2):
        shell.failed(1)
        shell.settle()
    assert shell.start_of(1).gpu == SPARE
    if not dies_meanwhile:
        shell.exited(1)
    fail_over(shell, 1, gpus=pool())
    shell.recover(0, 2, 3)
    shell.report_gpus(*GPUS)
    shell.send(p.Tick(), after=2.0)
    assert shell.state(1) is RankState.STARTING
    assert shell.start_of(1).gpu == SPARE


def test_learned_gpus_stay_known() -> None:
    """A rank may be on a GPU that its index would assign to another rank."""
    gpus = GpuPool(None, 1, 2.0)
    gpus.assign(0, 0.0)
    gpus.set_rank_gpu(0, A)
    gpus.update([p.GpuSeen(A, True), p.GpuSeen(B, True)], 0.0)
    assert gpus.assign(1, 5.0) == (B,)
    restored = GpuPool(None, 1, 2.0)
    restored.restore({1: gpus.reported_gpus(1)}, gpus.default_gpus)
    assert restored.count_assignable({5}) == restored.count_assignable({5, 6}) == 1, (
        "an operation can wait for the GPU to be reported"
    )
    assert restored.is_known and restored.assigned(1) == (B,)
    assert restored.assign(2, 5.0) == ()


def test_unlocated_rank_keeps_the_pool_unknown() -> None:
    gpus = GpuPool(None, 1, 2.0)
    gpus.restore({0: (A,), 1: ()}, None)
    gpus.update([p.GpuSeen(A, True), p.GpuSeen(B, True)], 0.0)
    assert not gpus.is_known
    gpus.set_rank_gpu(1, B)
    assert gpus.is_known


# Snapshots


def test_snapshot_is_saved_first_and_only_on_changes() -> None:
    controller = Controller(POLICY, 0.0)
    first, *others = controller.start(0.0)
    assert isinstance(first, p.SaveSnapshot)
    assert [saved.rank for saved in first.snapshot.ranks] == [0, 1, 2, 3]
    assert not of(p.SaveSnapshot, others)
    assert not of(p.SaveSnapshot, controller.handle(p.Tick(), 1.0))
    first, *others = controller.handle(p.RankExited(2, 3, "signal 9"), 2.0)
    assert isinstance(first, p.SaveSnapshot)
    assert first.snapshot.absent == {2: "signal 9"}
    assert others
