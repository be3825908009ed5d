"""The controller's startup, front end lifecycle, shutdown and status. Rank losses are in test_recovery.py."""

from dataclasses import replace
from unittest.mock import ANY

import pytest

from elastic_daemon.controller import protocol as p
from elastic_daemon.controller.deadlines import Deadline
from elastic_daemon.controller.membership import RankState, Status
from elastic_daemon.controller.shutdown import REASON_DRAIN_TIMEOUT, REASON_NOT_SERVING
from elastic_daemon.controller.state import Phase
from tests.support.messages import numbers_in
from tests.unit.controller.driver import LAYERS, POLICY, SYNCED, Shell, of, published, unavailable_shell


def test_start_launches_all_ranks_and_the_front_end() -> None:
    shell = Shell()
    assert of(p.StartRank, shell.actions) == [p.StartRank(rank, rank + 1, (0, 1, 2, 3), 8) for rank in range(4)]
    assert of(p.StartFrontend, shell.actions)
    assert shell.controller.status is Status.STARTING
    assert shell.controller.next_deadline() == 100.0


def test_last_ready_rank_starts_epoch_1() -> None:
    shell = Shell()
    assert not of(p.Regroup, shell.ready(0, 1, 2))
    regroups = of(p.Regroup, shell.ready(3))
    assert [(r.rank, r.epoch, r.members, r.loads) for r in regroups] == [
        (rank, 1, (0, 1, 2, 3), ()) for rank in range(4)
    ]
    assert regroups[0].placement == shell.first_placement()
    assert not of(p.Fence, shell.actions), "they are already parked"


def test_no_rank_resumes_before_all_have_regrouped() -> None:
    shell = Shell()
    shell.ready(0, 1, 2, 3)
    assert not of(p.Resume, shell.regrouped(0, 1, 2, 2))
    assert of(p.Resume, shell.regrouped(3)) == [p.Resume(rank, 1) for rank in range(4)]


@pytest.mark.parametrize("frontend_first", [True, False])
def test_ok_needs_both_the_ranks_and_the_front_end(frontend_first: bool) -> None:
    shell = Shell()
    if frontend_first:
        shell.send(p.FrontendReady())
    shell.ready(0, 1, 2, 3)
    shell.regrouped(0, 1, 2, 3)
    if not frontend_first:
        assert shell.controller.status is Status.STARTING
        shell.send(p.FrontendReady())
    assert published(shell.actions) == p.MembershipSnapshot(
        1, Status.OK, "", ((0, 1), (1, 2), (2, 3), (3, 4)), (), weights=ANY
    )
    shell.synced()
    [done] = of(p.RecoveryDone, shell.actions)
    assert done.report.kind is p.RecoveryKind.START
    assert done.report.requests == (p.RequestCounts(*SYNCED) if frontend_first else None)


def test_rank_that_dies_while_starting_is_restarted() -> None:
    shell = Shell()
    shell.ready(0, 1, 2)
    assert not of(p.StartRank, shell.exited(3)), "only after the backoff"
    assert of(p.StartRank, shell.tick()) == [p.StartRank(3, 5, (0, 1, 2, 3), 8)]
    assert shell.now == 1.0
    assert len(of(p.Regroup, shell.ready(3))) == 4


def test_unsupported_model_ends_startup_with_the_reason() -> None:
    shell = Shell()
    shell.send(p.RankFailed(2, 3, "the model has no experts that can move", by_device=False, refused=True))
    assert of(p.Exit, shell.actions) == [p.Exit(2, "the model has no experts that can move")]


def test_rank_that_dies_on_standby_is_restarted_and_awaited() -> None:
    shell = Shell()
    shell.ready(0, 1, 2)
    shell.exited(0)
    assert not of(p.Regroup, shell.ready(3))
    shell.tick()
    assert len(of(p.Regroup, shell.ready(0))) == 4


def never_start(shell: Shell, *ranks: int) -> list[p.Action]:
    for _ in range(2):
        shell.exited(*ranks)
        shell.tick()
    return shell.exited(*ranks)


def test_startup_continues_without_a_rank_after_three_attempts() -> None:
    shell = Shell()
    shell.send(p.FrontendReady())
    never_start(shell, 2)
    assert len(of(p.Regroup, shell.ready(0, 1, 3))) == 3
    shell.regrouped(0, 1, 3)
    shell.synced()
    assert shell.controller.status is Status.DEGRADED
    assert numbers_in(shell.controller.reason) == [2, 3, 9], "rank 2, 3 attempts, signal 9"
    assert shell.controller.next_deadline() is None


def test_startup_fails_if_too_few_ranks_start() -> None:
    shell = Shell()
    shell.ready(0)
    *_, stop, end = never_start(shell, 1, 2, 3)
    assert stop == p.StopAll()
    assert isinstance(end, p.Exit) and end.code == 3
    assert numbers_in(end.reason) == [1, 2, 3, 3, 9], "ranks 1 to 3, 3 attempts, signal 9"
    assert shell.controller.next_deadline() is None
    assert shell.send(p.FrontendReady()) == [], "events are ignored after the exit"


def test_rank_is_killed_and_restarted_after_the_start_timeout() -> None:
    shell = Shell(replace(POLICY, restore=True))
    shell.ready(0, 1, 2)
    [kill] = of(p.KillRank, shell.tick())
    assert (kill.rank, kill.incarnation, numbers_in(kill.reason)) == (3, 4, [100])
    assert "checkpoint" in kill.reason and kill.dump_stacks
    assert shell.now == 100.0
    assert len(of(p.Regroup, shell.actions)) == 3, "the others are enough, and have waited long enough"
    assert [start.rank for start in of(p.StartRank, shell.recover(0, 1, 2).tick())] == [3]
    assert shell.send(p.RankExited(3, 4, "signal 9")) == [], "the old incarnation's exit is ignored"


@pytest.mark.parametrize("expert_map", [((0,) * 8,), ((0,) * 7,) * 2, ((0,) * 7 + (16,),) * 2])
def test_rank_with_an_invalid_expert_map_is_killed(expert_map: p.ExpertMap) -> None:
    shell = Shell()
    shell.ready(0)
    [kill] = of(p.KillRank, shell.send(p.RankReady(1, 2, LAYERS, expert_map)))
    assert kill.rank == 1
    assert 8 in numbers_in(kill.reason) or "-1..15" in kill.reason, "the expected slots, or the valid ids"


def test_loss_in_the_first_regroup_is_a_normal_recovery() -> None:
    shell = Shell()
    shell.send(p.FrontendReady())
    shell.ready(0, 1, 2, 3)
    assert [f.rank for f in of(p.Fence, shell.exited(3))] == [0, 1, 2]
    assert published(shell.actions).status is Status.STARTING, "it has never served"
    shell.recover(0, 1, 2)
    assert published(shell.actions).status is Status.DEGRADED
    [done] = of(p.RecoveryDone, shell.actions)
    assert (done.report.kind, done.report.ranks) == (p.RecoveryKind.START, (3,))


def test_front_end_is_restarted_without_affecting_ranks() -> None:
    shell = Shell().serve()
    assert shell.controller.health_snapshot(shell.now).frontend_ready
    actions = shell.send(p.FrontendExited("signal 11"))
    assert shell.controller.status is Status.RECOVERING
    assert not shell.controller.health_snapshot(shell.now).frontend_ready
    assert not of(p.Fence, actions)
    assert of(p.StartFrontend, shell.tick())
    assert not shell.controller.health_snapshot(shell.now).frontend_ready, "it is still starting"
    assert published(shell.send(p.FrontendReady())).status is Status.OK
    assert shell.controller.health_snapshot(shell.now).frontend_ready
    assert shell.controller.epoch == 1


def test_recovery_finishes_if_the_front_end_exits() -> None:
    shell = Shell().serve()
    shell.exited(1)
    shell.fenced(0, 2, 3)
    assert shell.controller.health_snapshot(shell.now).frontend_ready, "it holds requests during a recovery"
    shell.send(p.FrontendExited("signal 11"))
    [done] = of(p.RecoveryDone, shell.regrouped(0, 2, 3))
    assert done.report.requests is None
    shell.tick()
    assert published(shell.send(p.FrontendReady())).status is Status.DEGRADED


def test_ready_front_end_is_restarted_forever() -> None:
    shell = Shell().serve()
    for _ in range(100):
        shell.send(p.FrontendExited("signal 11"))
        assert shell.controller.next_deadline() - shell.now <= shell.controller.core.policy.max_backoff_s
        assert of(p.StartFrontend, shell.tick())
        shell.send(p.FrontendReady())
    assert shell.controller.status is Status.OK


def test_successful_start_resets_the_failed_starts() -> None:
    shell = Shell().serve()
    for _ in range(3):
        for _ in range(6):  # a crash and five failed starts
            shell.send(p.FrontendExited("status 1"))
            assert of(p.StartFrontend, shell.tick())
        shell.send(p.FrontendReady())
    assert shell.controller.status is Status.OK


def test_front_end_that_cannot_start_stops_the_daemon() -> None:
    shell = Shell().serve()
    for _ in range(6):  # a crash and five failed starts
        shell.send(p.FrontendExited("status 1"))
        assert of(p.StartFrontend, shell.tick())
    *_, stop, end = shell.send(p.FrontendExited("status 1"))
    assert (stop, end.code, numbers_in(end.reason)) == (p.StopAll(), 4, [6, 60, 1]), "6 failed starts in 60 s, status 1"


def test_occasional_front_end_exits_are_tolerated() -> None:
    shell = Shell().serve()
    for _ in range(20):
        shell.send(p.FrontendExited("status 1"), after=20.0)
        shell.tick()
    assert not of(p.Exit, shell.actions)


def test_front_end_that_never_gets_ready_is_killed_until_it_exits() -> None:
    shell = Shell()
    shell.ready(0, 1, 2, 3)
    shell.regrouped(0, 1, 2, 3)
    for _ in range(2):
        assert [numbers_in(kill.reason) for kill in of(p.KillFrontend, shell.tick())] == [[180]]
    shell.send(p.FrontendExited("signal 9"))
    assert of(p.StartFrontend, shell.tick())


@pytest.mark.parametrize("drained", [True, False])
def test_shutdown_waits_for_requests_until_its_timeout(drained: bool) -> None:
    shell = Shell().serve()
    actions = shell.send(p.StopRequested(10.0))
    assert published(actions).status is Status.STOPPING
    assert not of(p.Exit, actions)
    if not drained:
        assert not of(p.Exit, shell.tick())
        assert f"{Deadline.SHUTDOWN_ABORT} (5.0 s left)" in shell.controller.describe()
    *_, stop, end = shell.send(p.DrainComplete()) if drained else shell.tick()
    assert stop == p.StopAll()
    assert end == p.Exit(0, "drained" if drained else REASON_DRAIN_TIMEOUT)
    assert shell.now == (0.0 if drained else 15.0)


def test_daemon_exits_once_all_clients_have_their_errors() -> None:
    shell = Shell().serve()
    shell.send(p.StopRequested(10.0))
    shell.tick()
    assert not of(p.Exit, shell.send(p.StopRequested(0.0))), "a repeated request still waits for the errors to be sent"
    assert of(p.Exit, shell.send(p.DrainComplete()))[0].reason == REASON_DRAIN_TIMEOUT
    assert shell.now == 10.0


def finish_abort(shell, actions):
    """Check that requests are aborted before the daemon exits, and return the exit reason."""
    membership = published(actions)
    assert (membership.status, membership.serving, membership.hold, membership.left_s) == (
        Status.STOPPING,
        False,
        False,
        0.0,
    )
    assert not of(p.Exit, actions) and not of(p.Fence, actions)
    [end] = of(p.Exit, shell.send(p.DrainComplete()))
    assert end.code == 0
    return end.reason


def test_shutdown_fails_held_requests() -> None:
    shell = unavailable_shell()
    assert finish_abort(shell, shell.send(p.StopRequested(10.0))) == REASON_NOT_SERVING


def test_repeated_stop_only_shortens_the_timeout() -> None:
    shell = Shell().serve()
    shell.send(p.StopRequested(10.0))
    shell.send(p.StopRequested(20.0))
    assert shell.controller.next_deadline() == 10.0
    shell.send(p.StopRequested(0.0))
    assert shell.controller.next_deadline() == 0.0


def test_shutdown_is_immediate_without_a_front_end() -> None:
    assert of(p.Exit, Shell().send(p.StopRequested(10.0))), "starting"
    shell = Shell().serve()
    shell.send(p.FrontendExited("signal 11"))
    assert of(p.Exit, shell.send(p.StopRequested(10.0))), "no front end"


def test_shutdown_waits_for_a_running_recovery() -> None:
    shell = Shell(replace(POLICY, restore=True)).serve()
    shell.exited(1)
    assert not of(p.Exit, shell.send(p.StopRequested(10.0), p.StopRequested(20.0)))
    start = shell.now
    shell.recover(0, 2, 3, serving=False)
    assert shell.controller.core.phase is Phase.STOPPING
    assert not of(p.StartRank, shell.actions[-20:]), "no rank is restarted during a shutdown"
    assert shell.controller.next_deadline() == start + 10.0
    assert of(p.Exit, shell.send(p.DrainComplete()))[0].reason == "drained"


def test_shutdown_after_an_unexplained_fault_recovers_first() -> None:
    """No rank steps after a fault, so requests could not finish otherwise."""
    shell = Shell().serve()
    shell.fault(1)
    start, actions = shell.now, shell.send(p.StopRequested(10.0))
    assert not of(p.Exit, actions) and {fence.rank for fence in of(p.Fence, actions)} == {0, 1, 2, 3}
    shell.recover(0, 1, 2, 3, serving=False)
    assert shell.controller.core.phase is Phase.STOPPING
    assert shell.controller.next_deadline() == start + 10.0
    assert of(p.Exit, shell.send(p.DrainComplete()))[0].reason == "drained"


@pytest.mark.parametrize("outcome", ["time", "front end", "too few"])
def test_shutdown_during_a_failing_recovery(outcome: str) -> None:
    shell = Shell().serve()
    shell.exited(1)
    shell.send(p.StopRequested(1.0))
    match outcome:
        case "time":
            shell.now += 1.0
            assert finish_abort(shell, shell.send(p.Tick())) == REASON_DRAIN_TIMEOUT
        case "front end":
            assert of(p.Exit, shell.send(p.FrontendExited("signal 11")))
        case _:
            shell.exited(2, 3)
            assert finish_abort(shell, shell.fenced(0))


def test_requests_are_served_until_the_exit() -> None:
    shell = Shell().serve()
    assert published(shell.send(p.StopRequested(10.0))).serving
    assert not published(shell.send(p.DrainComplete())).serving


@pytest.mark.parametrize("loss", ["death", "fault", "fault, and asked again"])
def test_loss_during_shutdown_is_recovered_within_the_deadline(loss: str) -> None:
    shell = Shell(replace(POLICY, restore=True)).serve()
    shell.send(p.StopRequested(10.0))
    before, shell.now = len(shell.actions), 4.0
    if loss == "death":
        shell.exited(1)
    else:
        shell.fault(1)
        if "again" in loss:
            shell.send(p.StopRequested(10.0))
        shell.tick()
    assert not published(shell.actions).serving
    shell.recover(*((0, 2, 3) if loss == "death" else (0, 1, 2, 3)), serving=False)
    assert (shell.controller.core.phase, shell.controller.next_deadline()) == (Phase.STOPPING, 10.0)
    assert published(shell.actions).serving
    assert published(shell.actions).left_s == 10.0 - shell.now
    assert {action.membership.status for action in of(p.Publish, shell.actions[before:])} == {Status.STOPPING}
    assert not of(p.StartRank, shell.actions[before:]), "no rank is restarted during a shutdown"
    assert of(p.Exit, shell.send(p.DrainComplete()))[0].reason == "drained"


@pytest.mark.parametrize("end", ["drained", REASON_DRAIN_TIMEOUT])
def test_shutdown_can_finish_during_a_recovery(end: str) -> None:
    shell = Shell().serve()
    shell.send(p.StopRequested(1.0))
    shell.exited(1)
    if end == "drained":
        assert of(p.Exit, shell.send(p.DrainComplete())) == [p.Exit(0, end)]
    else:
        assert finish_abort(shell, shell.tick()) == end


def test_recovery_stops_once_requests_are_aborted() -> None:
    shell = Shell().serve()
    shell.exited(1)
    shell.send(p.StopRequested(1.0))
    shell.tick()
    assert not shell.fenced(0, 2, 3)
    assert of(p.Exit, shell.tick()) == [p.Exit(0, REASON_DRAIN_TIMEOUT)]


@pytest.mark.parametrize("loss", ["too many", "too late", "front end"])
def test_unrecoverable_loss_ends_the_shutdown(loss: str) -> None:
    shell = Shell(replace(POLICY, target=2) if loss == "too many" else POLICY).serve()
    shell.send(p.StopRequested(10.0))
    if loss == "too late":
        shell.tick()
    if loss == "front end":
        assert [end.code for end in of(p.Exit, shell.send(p.FrontendExited("signal 9")))] == [0]
    else:
        assert finish_abort(shell, shell.exited(1))


def test_health_snapshot_before_during_and_after_a_loss() -> None:
    shell = Shell()
    view = shell.controller.health_snapshot(0.0)
    assert (view.status, view.active, view.target, view.expert_safety) == (Status.STARTING, 0, 4, None)

    view = shell.serve().controller.health_snapshot(0.0)
    assert (view.status, view.reason, view.active) == (Status.OK, "", 4)
    assert (view.expert_safety, view.survivable_losses) == (1, 2)
    assert view.last_recovery is not None
    assert view.last_shrink is None

    shell.now = 5.0
    shell.exited(2)
    view = shell.controller.health_snapshot(6.0)
    assert (view.status, view.reason, view.epoch, view.active) == (Status.RECOVERING, "rank 2: signal 9", 2, 3)
    assert view.expert_safety == 0
    lost = view.ranks[2]
    assert (lost.rank, lost.state, lost.since, lost.reason) == (2, RankState.EXCLUDED, 5.0, "signal 9")

    shell.recover(0, 1, 3)
    view = shell.controller.health_snapshot(7.0)
    assert (view.status, view.reason, view.survivable_losses) == (Status.DEGRADED, "rank 2: signal 9", 1)
    assert view.last_shrink == view.last_recovery


def test_describe_names_the_phase_and_deadlines() -> None:
    shell = Shell()
    doing = shell.controller.describe()
    assert doing.startswith(Phase.STARTING)
    assert doing.endswith(f"{Deadline.START} (100.0 s left); {Deadline.RANK_START}: 0, 1, 2, 3 (100.0 s left)")
    shell.serve()
    doing = shell.controller.describe()
    assert doing.startswith(Phase.SERVING) and numbers_in(doing) == [1, 4, 4], "epoch 1, 4 of 4 ranks"
    shell.exited(1)
    shell.send(p.Tick(), after=1.0)
    shell.fenced(2)
    doing = shell.controller.describe()
    assert doing.startswith(f"{Phase.FENCING} epoch 2") and doing.endswith(f"{Deadline.FENCE}: 0, 3 (2.0 s left)")
    shell.send(p.FrontendExited("signal 11"))
    shell.send(p.StopRequested(1.0))
    assert shell.controller.describe() == f"{Phase.EXITED}: {REASON_NOT_SERVING}"


def test_time_never_runs_backwards() -> None:
    shell = Shell().serve()
    shell.now = 5.0
    shell.exited(1)
    assert shell.controller.handle(p.Tick(), 1.0) == ()
    assert shell.controller.next_deadline() == 8.0


def test_shutdown_reports_its_cause() -> None:
    shell = Shell().serve()
    shell.send(p.StopRequested(10.0, "the terminal was closed"))
    assert shell.controller.reason == "the terminal was closed"
    [*_, end] = shell.send(p.DrainComplete())
    assert end == p.Exit(0, "the terminal was closed: drained")


def test_host_copies_are_recreated_after_the_runtime_directory_is_lost() -> None:
    shell = Shell(replace(POLICY, target=2, host_copies=True)).serve().settle()
    stored = len(of(p.StoreExperts, shell.actions))
    shell.send(p.RuntimeDirLost(None))
    shell.settle()
    assert len(of(p.StoreExperts, shell.actions)) == 2 * stored > 0
    assert shell.controller.reason == ""
    shell.send(p.RuntimeDirLost("another daemon uses it"))
    assert (shell.controller.status, shell.controller.reason) == (Status.OK, "another daemon uses it")
