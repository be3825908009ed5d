"""Drain, exclude and release, and the controller with automation switched off."""

from dataclasses import replace

import pytest

from elastic_daemon.controller import protocol as p
from elastic_daemon.controller.capacity.gpu_pool import GpuPool
from elastic_daemon.controller.membership import RankState, Status
from tests.support.messages import numbers_in
from tests.unit.controller.driver import POLICY, Shell, events, of, published

Action, State = p.RankOperation, p.OperationState
RESTORING = replace(POLICY, restore=True)
SINGLE = replace(RESTORING, slots=6)
"""Some experts have a single copy, and any three ranks can hold all of them."""


def outcome(shell: Shell) -> tuple[p.OperationState, list[float]]:
    """Return the latest operation's state, and the numbers in its message."""
    return shell.report().state, numbers_in(shell.report().message)


def two_left() -> Shell:
    """Return a shell with 16 experts on two ranks of 8 slots, so that neither can be spared."""
    shell = Shell().serve()
    shell.exited(0, 1)
    return shell.recover(2, 3)


@pytest.mark.parametrize(("timeout_s", "patience_s"), [(120, 60), (600, 540), (30, 0)])
def test_drain_grace_period_leaves_time_to_move_experts(timeout_s, patience_s):
    shell = Shell(SINGLE).serve()
    assert published(shell.command(Action.DRAIN, 2, timeout_s)).patience_s == patience_s


def test_drained_rank_leaves_gracefully_and_stays_out_until_released() -> None:
    shell = Shell(SINGLE).serve()
    identity = shell.identity(2)
    actions = shell.command(Action.DRAIN, 2)
    assert published(actions).draining == (identity,)
    assert not of(p.Fence, actions) and not of(p.KillRank, actions)
    assert not of(p.Fence, shell.moved()), "its experts must move first"
    shell.respread(0, 1, 2)
    assert [kill.rank for kill in of(p.KillRank, shell.respread(3))] == [2]
    shell.recover(0, 1, 3)
    assert outcome(shell) == (State.DONE, [2])
    shell.settle()
    assert (shell.serving, shell.state(2)) == ([0, 1, 3], RankState.EXCLUDED)
    assert (shell.controller.status, len(shell.controller.capacity.wanted)) == (Status.DEGRADED, 4)
    assert shell.controller.reason == "rank 2: drained by an operator"
    assert not of(p.StoreTarget, shell.actions)

    assert [start.rank for start in of(p.StartRank, shell.command(Action.RELEASE, 2))] == [2]
    assert outcome(shell) == (State.DONE, [2])
    assert shell.settle().controller.status is Status.OK


def test_rank_can_join_while_a_drain_moves_requests():
    shell = Shell(replace(SINGLE, target=5)).serve()
    shell.command(Action.DRAIN, 4)
    shell.settle().command(Action.RELEASE, 4)
    shell.command(Action.DRAIN, 2, timeout_s=600)
    shell.ready(4)
    shell.tick()
    assert not of(p.KillRank, shell.quiesced(0, 1, 2, 3))
    shell.recover(0, 1, 2, 3, 4)
    assert (shell.state(4), shell.state(2)) == (RankState.ACTIVE, RankState.DRAINING)
    assert shell.settle().serving == [0, 1, 3, 4]


def test_shutdown_cancels_a_drain():
    shell = Shell(SINGLE).serve()
    shell.command(Action.DRAIN, 2, timeout_s=600)
    actions = shell.send(p.StopRequested(5.0))
    assert [action.membership.draining for action in of(p.Publish, actions)] == [(), ()]
    assert not shell.controller.capacity.left_out


def test_invalid_drains_are_rejected() -> None:
    shell = Shell().serve()
    shell.command(Action.DRAIN, 9)
    assert outcome(shell) == (State.INVALID, [9])
    shell = two_left()
    actions = shell.command(Action.DRAIN, 2)
    assert outcome(shell) == (State.INVALID, [2, 1]), "2 ranks are needed, and 1 would remain"
    assert not of(p.Publish, actions)


def test_timed_out_drain_changes_nothing() -> None:
    shell = Shell(RESTORING).serve()
    shell.command(Action.DRAIN, 2, timeout_s=5.0)
    actions = shell.tick()
    assert shell.now == 5.0
    assert outcome(shell) == (State.TIMED_OUT, [5, 4]), "5 s, and the target of 4"
    assert "moving requests" in shell.report().message
    assert (published(actions).draining, published(actions).status) == ((), Status.OK)
    shell.exited(2)
    assert shell.settle().serving == [0, 1, 2, 3], "it is not left out"


@pytest.mark.parametrize("steps", [0, 1])
def test_drain_succeeds_if_the_rank_dies(steps: int) -> None:
    shell = Shell(SINGLE).serve()
    shell.command(Action.DRAIN, 2)
    if steps:
        shell.moved()
    shell.exited(2)
    shell.settle()
    assert outcome(shell) == (State.DONE, [2])
    assert shell.serving == [0, 1, 3]


def test_drain_starts_over_after_a_recovery() -> None:
    """The lost rank's requests may have been replayed on the draining rank."""
    shell = Shell(replace(POLICY, target=5, slots=6, experts=18)).serve()
    shell.command(Action.DRAIN, 4)
    before = published(shell.actions).draining
    shell.moved()
    assert shell.report().phase == "moving experts"
    shell.exited(0)
    assert published(shell.actions).draining == before
    shell.recover(1, 2, 3, 4)
    shell.send(p.FrontendMoved(1, (shell.incarnation(4),)))  # from the previous epoch
    assert (shell.report().phase, shell.state(4)) == ("moving requests", RankState.DRAINING)
    shell.settle()
    assert (shell.serving, shell.report().state) == ([1, 2, 3], State.DONE)


def test_excluded_rank_leaves_immediately_and_stays_out() -> None:
    shell = Shell(RESTORING).serve()
    actions = shell.command(Action.EXCLUDE, 2)
    assert outcome(shell) == (State.DONE, [2])
    assert [kill.rank for kill in of(p.KillRank, actions)] == [2]
    assert [fence.rank for fence in of(p.Fence, actions)] == [0, 1, 3]
    shell.settle()
    assert (shell.serving, shell.controller.reason) == ([0, 1, 3], "rank 2: excluded by an operator")
    shell.command(Action.RELEASE, 2)
    assert shell.settle().serving == [0, 1, 2, 3]


def test_rank_can_be_excluded_during_its_backoff():
    shell = Shell(RESTORING).serve()
    shell.exited(0)
    shell.command(Action.EXCLUDE, 0)
    assert (shell.settle().serving, shell.controller.reason) == ([1, 2, 3], "rank 0: excluded by an operator")
    shell.command(Action.RELEASE, 0)
    assert shell.settle().serving == [0, 1, 2, 3]


def test_invalid_exclusions_are_rejected() -> None:
    shell = two_left()
    for state in (State.DONE, State.INVALID):  # a lost rank can be excluded only once
        shell.command(Action.EXCLUDE, 0)
        assert outcome(shell) == (state, [0])
    shell.command(Action.EXCLUDE, 9)
    assert outcome(shell) == (State.INVALID, [9])
    actions = shell.command(Action.EXCLUDE, 2)
    assert outcome(shell) == (State.INVALID, [2, 1]), "2 ranks are needed, and 1 would remain"
    assert not of(p.KillRank, actions)


def test_starting_rank_can_be_excluded() -> None:
    shell = Shell(RESTORING).serve()
    shell.exited(2)
    shell.recover(0, 1, 3).tick()
    assert shell.state(2) is RankState.STARTING
    assert [kill.rank for kill in of(p.KillRank, shell.command(Action.EXCLUDE, 2))] == [2]
    assert shell.settle().serving == [0, 1, 3]


def test_an_operation_that_needs_an_excluded_rank_is_rolled_back() -> None:
    shell = Shell(RESTORING).serve()
    shell.scale(5)
    shell.command(Action.EXCLUDE, 4)
    rolled_back = [change.report for change in of(p.OperationChanged, shell.actions) if change.report.state.ended][-1]
    assert (rolled_back.operation, rolled_back.state) == ("op-1", State.ROLLED_BACK)
    assert rolled_back.message.startswith(f"rank 4 {RankState.EXCLUDED}") and "operator" in rolled_back.message
    assert numbers_in(rolled_back.message) == [4, 4]
    assert len(shell.controller.capacity.wanted) == 4


def test_release_grants_more_start_attempts() -> None:
    shell = Shell(RESTORING).serve()
    shell.exited(2)
    shell.settle(failing={2})
    attempts = shell.start_of(2).incarnation
    assert shell.serving == [0, 1, 3]
    shell.command(Action.RELEASE, 2)
    shell.settle(failing={2})
    assert shell.start_of(2).incarnation == attempts + RESTORING.max_start_attempts
    shell.command(Action.RELEASE, 2)
    assert shell.settle().serving == [0, 1, 2, 3]


def test_release_of_a_running_or_unwanted_rank_does_nothing() -> None:
    shell = Shell().serve()
    actions = shell.command(Action.RELEASE, 2)
    assert outcome(shell) == (State.DONE, [2])
    assert not of(p.StartRank, actions)
    shell.command(Action.RELEASE, 4)
    assert outcome(shell) == (State.INVALID, [4, 4])


@pytest.mark.parametrize("lost", [(), (3,)], ids=["under way", "waiting"])
def test_release_is_rejected_while_the_rank_drains(lost: tuple[int, ...]) -> None:
    shell = Shell(RESTORING).serve()
    shell.exited(*lost)
    shell.command(Action.DRAIN, 2)
    shell.command(Action.RELEASE, 2)
    assert (shell.report().state, shell.report().busy_with) == (State.BUSY, "op-1")
    assert shell.settle().serving == [0, 1, 3]


def test_a_released_rank_waits_for_a_gpu() -> None:
    uuids = ("GPU-a", "GPU-b", "GPU-c", "GPU-d")
    shell = Shell(RESTORING, GpuPool(uuids, 1, 2.0)).serve()
    shell.command(Action.EXCLUDE, 3)
    shell.settle()
    shell.report_gpus(*uuids[:3])
    assert not of(p.StartRank, shell.command(Action.RELEASE, 3))
    assert outcome(shell) == (State.DONE, [3]) and "GPU" in shell.report().message
    shell.report_gpus(*uuids)
    assert shell.settle().serving == [0, 1, 2, 3]


def test_without_automation_only_losses_are_handled() -> None:
    shell = Shell(RESTORING).serve()
    shell.send(p.AutomationSwitched(False))
    assert not shell.controller.automation_enabled
    verdict = p.TelemetryVerdict("GPU-3", (shell.identity(3),), p.VerdictKind.EXCLUDE, True, "xid 79", shell.now)
    assert not of(p.KillRank, shell.send(verdict))
    assert "automation" in events("verdict_refused", shell.actions)[-1]["why"]
    assert shell.state(3) is RankState.SUSPECT

    shell.exited(2)
    shell.settle()
    assert (shell.serving, shell.controller.status) == ([0, 1, 3], Status.DEGRADED)
    assert shell.now < 1.0, "no backoff was armed"

    assert [start.rank for start in of(p.StartRank, shell.send(p.AutomationSwitched(True)))] == [2]
    assert shell.settle().serving == [0, 1, 2], "the verdict on rank 3 is now enforced"
    assert [event["enabled"] for event in events("automation_switched", shell.actions)] == [False, True]


def test_operations_work_without_automation() -> None:
    shell = Shell(replace(RESTORING, max_ranks=6)).serve()
    shell.send(p.AutomationSwitched(False))
    shell.scale(5)
    shell.ready(4)
    shell.exited(4)
    shell.settle()
    assert (shell.report().state, shell.serving) == (State.DONE, [0, 1, 2, 3, 4]), "a requested rank is retried"
    shell.exited(4)
    assert shell.settle().serving == [0, 1, 2, 3], "a rank that has served is not restarted"
    shell.command(Action.RELEASE, 4)
    assert shell.settle().serving == [0, 1, 2, 3, 4]


def test_pending_restart_is_dropped_without_automation() -> None:
    shell = Shell(RESTORING).serve()
    shell.exited(2)
    shell.recover(0, 1, 3)
    shell.send(p.AutomationSwitched(False))
    assert shell.settle().serving == [0, 1, 3]
