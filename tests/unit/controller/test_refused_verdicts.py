"""A refused verdict is enforced as soon as that is possible, because the watchdog does not repeat it."""

from dataclasses import replace

import pytest

from elastic_daemon.controller import protocol as p
from elastic_daemon.controller.capacity.gpu_pool import GpuPool
from elastic_daemon.controller.membership import RankState
from tests.unit.controller.driver import POLICY, Shell, events, of, published

GPU, XID = "GPU-2", "xid 79"
Kind = p.VerdictKind
RESTORING = replace(POLICY, restore=True)


def send_verdict(shell: Shell, kind: Kind, rank: int, reason: str = XID) -> list[p.Action]:
    return shell.send(p.TelemetryVerdict(GPU, (shell.identity(rank),), kind, kind.acts, reason, shell.now))


def set_automation(shell: Shell, on: bool) -> list[p.Action]:
    return shell.send(p.AutomationSwitched(on))


@pytest.mark.parametrize("kind", [Kind.EXCLUDE, Kind.RESTART_RANK])
def test_verdict_is_enforced_when_automation_is_enabled(kind: Kind) -> None:
    shell = Shell().serve()
    set_automation(shell, on=False)
    assert not of(p.KillRank, send_verdict(shell, kind, 2))
    shell.now += 100
    set_automation(shell, on=True)
    actions = shell.tick()
    assert [(kill.rank, kill.reason) for kill in of(p.KillRank, actions)] == [(2, XID)]
    assert events("verdict_reconsidered", actions) == [{"ranks": [2], "reason": XID}]
    shell.recover(0, 1, 3)
    report = shell.controller.health_snapshot(shell.now).last_shrink
    assert report is not None and report.seconds["detect"] == 0.0, "the operator's delay is not detection time"
    assert not of(p.Fence, shell.tick() if shell.controller.next_deadline() is not None else [])


def test_retried_drain_is_graceful() -> None:
    shell = Shell().serve()
    set_automation(shell, on=False)
    send_verdict(shell, Kind.DRAIN, 2)
    set_automation(shell, on=True)
    actions = shell.tick()
    assert not of(p.KillRank, actions) and published(actions).draining == (shell.identity(2),)


@pytest.mark.parametrize("kind", [Kind.EXCLUDE, Kind.DRAIN])
def test_verdict_is_enforced_when_another_rank_has_joined(kind: Kind) -> None:
    """A second GPU fails while the first one's replacement is still starting."""
    gpus = tuple(f"GPU-{rank}" for rank in range(4))
    shell = Shell(RESTORING, GpuPool(gpus, 1, 2.0)).serve()
    shell.report_gpus(*gpus)
    shell.exited(0, 1)
    shell.recover(2, 3)
    send_verdict(shell, kind, 2)
    assert shell.state(2) is RankState.SUSPECT
    shell.settle()
    assert shell.serving == [0, 1, 3]
    assert len(events("verdict_refused", shell.actions)) == 1
    assert len(events("verdict_reconsidered", shell.actions)) == 1


def test_withdrawn_verdict_is_not_retried() -> None:
    shell = Shell().serve()
    set_automation(shell, on=False)
    send_verdict(shell, Kind.EXCLUDE, 2)
    send_verdict(shell, Kind.OK, 2)
    set_automation(shell, on=True)
    assert shell.controller.next_deadline() is None
    assert shell.state(2) is RankState.ACTIVE


def test_hang_verdict_expires_after_a_regroup() -> None:
    shell = Shell().serve()
    set_automation(shell, on=False)
    send_verdict(shell, Kind.RESTART_RANK, 2, "hung")
    shell.exited(0)
    shell.recover(1, 2, 3)
    set_automation(shell, on=True)
    assert shell.controller.next_deadline() is None
    assert shell.serving == [1, 2, 3]


def test_verdict_stays_refused_while_nothing_changes() -> None:
    shell = Shell().serve()
    shell.exited(0, 1)
    shell.recover(2, 3)
    send_verdict(shell, Kind.EXCLUDE, 2)
    set_automation(shell, on=True)
    assert shell.controller.next_deadline() is None
    assert shell.serving == [2, 3]
    assert len(events("verdict_refused", shell.actions)) == 1


def test_hang_verdict_during_a_regroup_expires_with_it() -> None:
    """The rank cannot be spared, and no new epoch follows the verdict, but the running regroup completes."""
    shell = Shell().serve()
    shell.exited(0, 1)
    shell.fenced(2, 3)
    epoch = shell.controller.epoch
    send_verdict(shell, Kind.RESTART_RANK, 2, "hung")
    assert len(events("verdict_refused", shell.actions)) == 1
    shell.regrouped(2, 3)
    shell.synced()
    assert shell.controller.next_deadline() is None
    assert (shell.controller.epoch, shell.serving) == (epoch, [2, 3])
