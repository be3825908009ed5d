"""Experts move between ranks as raw bytes, so a rank with a different weight layout is excluded."""

from dataclasses import replace

import pytest

from elastic_daemon.controller import protocol as p
from elastic_daemon.controller.membership import Status
from tests.support.messages import numbers_in
from tests.unit.controller.driver import LAYERS, POLICY, Shell, fail_over, killed, of

USUAL, OTHER = p.Layout("1", "Triton on H100"), p.Layout("2", "Cutlass on B200")
RESTORING = replace(POLICY, restore=True)


def ready(shell, layout, *ranks):
    return shell.send(
        *(p.RankReady(*shell.identity(rank), LAYERS, shell.expert_map(rank), None, layout) for rank in ranks)
    )


def wait_for_restart(shell, rank):
    before = shell.incarnation(rank)
    while shell.incarnation(rank) == before:
        shell.tick()


@pytest.mark.parametrize("order", [(0, 1, 2, 3), (3, 2, 1, 0)], ids=["first", "last"])
def test_minority_layout_is_excluded_in_any_start_order(order):
    shell = Shell()
    for rank in order:
        ready(shell, OTHER if rank == 0 else USUAL, rank)
    for _ in range(POLICY.max_start_attempts - 1):
        wait_for_restart(shell, 0)
        ready(shell, OTHER, 0)
    [(rank, reason)] = {(kill.rank, kill.reason) for kill in of(p.KillRank, shell.actions)}
    assert (rank, numbers_in(reason)) == (0, [1, 1]), "rank 0 is compared with rank 1"
    assert reason.index(OTHER.kernels) < reason.index(USUAL.kernels) < reason.index("--moe-backend")
    assert {regroup.members for regroup in of(p.Regroup, shell.actions)} == {(1, 2, 3)}


def test_startup_fails_if_too_few_ranks_share_a_layout():
    shell = Shell(replace(POLICY, slots=6, max_start_attempts=1))
    ready(shell, USUAL, 0, 1)
    [end] = of(p.Exit, ready(shell, OTHER, 2, 3))
    assert "ranks 2, 3" in end.reason and "Cutlass on B200" in end.reason
    assert not of(p.Regroup, shell.actions)


def test_different_kernels_with_the_same_layout_serve_together():
    shell = Shell()
    ready(shell, USUAL, 0, 1, 2)
    assert len(of(p.Regroup, ready(shell, replace(OTHER, digest=USUAL.digest), 3))) == 4


@pytest.mark.parametrize("lost", [(0,), (0, 1, 2)], ids=["serving", "one-left"])
@pytest.mark.parametrize("failover", [False, True], ids=["same-supervisor", "next-supervisor"])
def test_restarted_rank_needs_the_survivors_layout(lost, failover):
    shell, survivors = Shell(RESTORING), sorted({0, 1, 2, 3} - set(lost))
    ready(shell, USUAL, 0, 1, 2, 3)
    shell.regrouped(0, 1, 2, 3)
    if failover:
        fail_over(shell)
    shell.exited(*lost)
    shell.fenced(*survivors)
    shell.regrouped(*survivors)
    wait_for_restart(shell, 0)
    assert killed(ready(shell, OTHER, 0)) == [0]
    wait_for_restart(shell, 0)
    assert killed(ready(shell, USUAL, 0)) == []


def test_layout_may_change_if_all_ranks_restart():
    shell = Shell(RESTORING)
    ready(shell, USUAL, 0, 1, 2, 3)
    shell.regrouped(0, 1, 2, 3)
    shell.exited(0, 1, 2, 3)
    assert shell.controller.status is Status.UNAVAILABLE
    wait_for_restart(shell, 3)
    assert killed(ready(shell, OTHER, 0, 1, 2, 3)) == []
