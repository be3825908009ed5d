"""Experts go from rank to rank as bytes: a rank whose kernels keep them in another layout stays out."""

from dataclasses import replace

import pytest

from elastic_daemon.controller import protocol as p
from elastic_daemon.controller.membership import Status
from tests.unit.controller.driver import LAYERS, POLICY, Shell, killed, of
from tests.unit.controller.test_failover import take_over

USUAL, OTHER = p.Layout("1", "Triton on H100"), p.Layout("2", "Cutlass on B200")
RESTORING = replace(POLICY, restore=True)


def ready(shell, layout, *ranks):
    return shell.send(*(p.RankReady(*shell.identity(rank), LAYERS, shell.column(rank), None, layout) for rank in ranks))


def until_started_again(shell, rank):
    before = shell.incarnation(rank)
    while shell.incarnation(rank) == before:
        shell.tick()


@pytest.mark.parametrize("order", [(0, 1, 2, 3), (3, 2, 1, 0)], ids=["first", "last"])
def test_most_ranks_start_without_the_odd_one_whenever_it_is_ready(order):
    shell = Shell()
    for rank in order:
        ready(shell, OTHER if rank == 0 else USUAL, rank)
    for _ in range(POLICY.max_start_attempts - 1):
        until_started_again(shell, 0)
        ready(shell, OTHER, 0)
    assert {(kill.rank, kill.reason) for kill in of(p.KillRank, shell.actions)} == {
        (
            0,
            "its expert kernels do not fit those of rank 1: it has Cutlass on B200, and rank 1 Triton on H100; give "
            "all ranks the same kind of GPU, packages and variables of vLLM, or a --moe-backend that all have",
        )
    }
    assert {regroup.members for regroup in of(p.Regroup, shell.actions)} == {(1, 2, 3)}


def test_too_few_of_one_layout_do_not_start():
    shell = Shell(replace(POLICY, slots=6, max_start_attempts=1))
    ready(shell, USUAL, 0, 1)
    [end] = of(p.Exit, ready(shell, OTHER, 2, 3))
    assert "ranks 2, 3" in end.reason and "Cutlass on B200" in end.reason
    assert not of(p.Regroup, shell.actions)


def test_other_kernels_with_the_same_bytes_serve_together():
    shell = Shell()
    ready(shell, USUAL, 0, 1, 2)
    assert len(of(p.Regroup, ready(shell, replace(OTHER, digest=USUAL.digest), 3))) == 4


@pytest.mark.parametrize("lost", [(0,), (0, 1, 2)], ids=["serving", "one-left"])
@pytest.mark.parametrize("succession", [False, True], ids=["same-supervisor", "next-supervisor"])
def test_a_rank_that_comes_back_needs_the_layout_of_those_that_stayed(lost, succession):
    shell, left = Shell(RESTORING), sorted({0, 1, 2, 3} - set(lost))
    ready(shell, USUAL, 0, 1, 2, 3)
    shell.end_regroup_phase(0, 1, 2, 3)
    if succession:
        take_over(shell)
    shell.exited(*lost)
    shell.fenced(*left)
    shell.end_regroup_phase(*left)
    until_started_again(shell, 0)
    assert killed(ready(shell, OTHER, 0)) == [0]
    until_started_again(shell, 0)
    assert killed(ready(shell, USUAL, 0)) == []


def test_all_may_come_back_with_another_layout():
    shell = Shell(RESTORING)
    ready(shell, USUAL, 0, 1, 2, 3)
    shell.end_regroup_phase(0, 1, 2, 3)
    shell.exited(0, 1, 2, 3)
    assert shell.controller.status is Status.UNAVAILABLE
    until_started_again(shell, 3)
    assert killed(ready(shell, OTHER, 0, 1, 2, 3)) == []
