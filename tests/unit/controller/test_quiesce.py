"""Quiescing: members finish their step before a planned group change."""

from dataclasses import replace

import pytest

from elastic_daemon.controller import protocol as p
from elastic_daemon.controller.membership import Status
from elastic_daemon.controller.shutdown import REASON_DRAIN_TIMEOUT
from elastic_daemon.controller.state import Phase
from tests.unit.controller.driver import POLICY, Shell, degraded, of


def joining() -> Shell:
    """Return a shell in which ranks 0, 1 and 3 have received `Quiesce`, so that rank 2 can join."""
    shell = degraded()
    shell.tick()
    shell.ready(2)
    shell.auto_quiesce = False
    assert of(p.Quiesce, shell.tick()) == [p.Quiesce(rank, 2) for rank in (0, 1, 3)]
    assert shell.controller.core.phase is Phase.QUIESCING
    assert shell.controller.status is Status.DEGRADED, "clients are served"
    return shell


def event_names(shell: Shell) -> list[str]:
    return [event.name for event in of(p.RecordEvent, shell.actions)]


def test_group_changes_when_the_last_member_has_quiesced() -> None:
    shell = joining()
    assert not shell.quiesced(0, 3)
    assert not shell.quiesced(3), "a duplicate"
    assert [fence.rank for fence in of(p.Fence, shell.quiesced(1))] == [0, 1, 2, 3]
    assert not shell.quiesced(1), "an old epoch"
    shell.auto_quiesce = True
    shell.recover(0, 1, 2, 3)
    assert shell.controller.status is Status.OK
    assert "quiesce_overdue" not in event_names(shell)


def test_late_member_is_fenced_in_its_step() -> None:
    shell = joining()
    shell.quiesced(0, 1)
    before = shell.now
    assert [fence.rank for fence in of(p.Fence, shell.tick())] == [0, 1, 2, 3]
    assert shell.now - before == pytest.approx(POLICY.quiesce_timeout_s)
    assert "quiesce_overdue" in event_names(shell)
    assert shell.controller.core.phase is Phase.FENCING


def test_timeout_is_longer_until_the_first_member_stops():
    shell = joining()
    before = shell.now
    assert of(p.Fence, shell.tick())
    assert shell.now - before == pytest.approx(POLICY.quiesce_start_timeout_s)


def test_shutdown_shortens_the_quiesce_timeout():
    shell = joining()
    before = shell.now
    shell.send(p.StopRequested(5.0))
    assert of(p.Fence, shell.tick())
    assert shell.now - before == pytest.approx(POLICY.quiesce_timeout_s)


def test_loss_interrupts_a_quiesce() -> None:
    shell = joining()
    shell.quiesced(0)
    assert [fence.rank for fence in of(p.Fence, shell.exited(1))] == [0, 3]
    assert not shell.quiesced(3), "an old epoch"
    shell.recover(0, 3)
    assert shell.controller.status is Status.DEGRADED
    assert [quiesce.rank for quiesce in of(p.Quiesce, shell.tick())] == [0, 3], "and then rank 2 joins"


def test_members_resume_if_the_change_is_canceled() -> None:
    shell = joining()
    assert not of(p.Fence, shell.exited(2)), "it had not joined yet"
    assert [fence.rank for fence in of(p.Fence, shell.quiesced(0, 1, 3))] == [0, 1, 3]
    shell.fenced(0, 1, 3)
    shell.regrouped(0, 1, 3)
    (done,) = of(p.RecoveryDone, shell.synced())
    assert (done.report.kind, done.report.ranks) == (p.RecoveryKind.REGROUP, ())
    assert shell.serving == [0, 1, 3]


def test_departing_ranks_leave_after_all_have_quiesced() -> None:
    shell = Shell(replace(POLICY, target=5)).serve()
    shell.auto_quiesce = False
    shell.scale(4)
    shell.moved()
    while not of(p.Quiesce, shell.actions):
        shell.respread(0, 1, 2, 3, 4)
    assert not of(p.KillRank, shell.actions)
    actions = shell.quiesced(0, 1, 2, 3, 4)
    assert [kill.rank for kill in of(p.KillRank, actions)] == [4]
    assert [fence.rank for fence in of(p.Fence, actions)] == [0, 1, 2, 3]


def test_shutdown_waits_for_the_group_change() -> None:
    shell = joining()
    assert not of(p.Exit, shell.send(p.StopRequested(10.0)))
    assert shell.controller.core.phase is Phase.QUIESCING
    shell.settle()
    (end,) = of(p.Exit, shell.actions)
    assert end.reason == REASON_DRAIN_TIMEOUT, "the requests never finish"
