"""The controller, where a whole host is bad although its ranks live."""

from __future__ import annotations

from dataclasses import replace

import numpy as np
import pytest

from elastic_daemon.controller import protocol as p
from elastic_daemon.controller.gpu_pool import GpuPool
from elastic_daemon.controller.membership import Status
from elastic_daemon.placement import missing
from tests.unit.controller.driver import LAYERS, POLICY, Shell, events, killed, of

REBOOT = "reboot the node"
TWO_HOSTS = ("GPU-0", "GPU-1", "GPU-2", "GPU-3@b", "GPU-4@b", "GPU-5@b")


def serving(gpus=TWO_HOSTS, slots=8) -> Shell:
    return Shell(replace(POLICY, target=len(gpus), slots=slots, restore=True), GpuPool(gpus, 1, 0.0)).serve()


def reboot_wanted(shell, gpu, *ranks):
    own = tuple(map(shell.identity, ranks))
    return shell.send(p.TelemetryVerdict(gpu, own, p.VerdictKind.EXCLUDE, True, REBOOT, shell.now, of_host=True))


@pytest.mark.parametrize(("rank", "there", "others"), [(4, [3, 4, 5], [0, 1, 2]), (0, [0, 1, 2], [3, 4, 5])])
def test_all_ranks_of_a_host_that_needs_a_reboot_go_in_one_epoch(rank, there, others):
    shell = serving()
    actions = reboot_wanted(shell, TWO_HOSTS[rank], rank)
    assert killed(actions) == there
    assert of(p.Fence, actions) == [p.Fence(other, 2) for other in others]


def test_a_spare_gpu_speaks_for_its_host_too():
    shell = serving()
    shell.see(*TWO_HOSTS, "GPU-6@b")
    assert killed(reboot_wanted(shell, "GPU-6@b")) == [3, 4, 5]


def test_the_only_host_keeps_all_its_ranks_and_says_why():
    shell = serving(TWO_HOSTS[:3])
    actions = [action for rank in range(3) for action in reboot_wanted(shell, TWO_HOSTS[rank], rank)]
    assert not killed(actions) and not of(p.Fence, actions)
    assert len(events("verdict_refused", actions)) == 3
    assert shell.controller.status is Status.OK
    assert shell.controller.reason.count(f"{REBOOT}; kept: 2 ranks are needed") == 3


def test_a_host_that_was_needed_goes_when_the_others_can_do_without_it():
    shell = serving(("GPU-0", "GPU-1@b", "GPU-2@b", "GPU-3"))
    shell.exited(3)
    shell.recover(0, 1, 2)
    assert not killed(reboot_wanted(shell, "GPU-1@b", 1))
    while shell.incarnation(3) == 4:
        shell.tick()
    shell.ready(3)
    shell.join(0, 1, 2, 3)
    shell.tick()
    assert killed(shell.actions) == [1, 2]


def fail_until_somebody_goes(shell, rank):
    members = [row.rank for row in shell.controller.core.ranks.members]
    for _ in range(POLICY.max_regroup_failures):
        actions = shell.fenced(*members)
        while not of(p.Regroup, actions):
            actions = shell.tick()
        actions = shell.regroup_failed(rank)
    return killed(actions)


def test_the_second_rank_of_a_host_that_cannot_connect_takes_the_rest_along():
    shell = serving((*TWO_HOSTS, "GPU-6@b"))
    shell.exited(6)
    assert fail_until_somebody_goes(shell, 4) == [4]
    assert fail_until_somebody_goes(shell, 0) == [0], "the first one of its host"
    assert fail_until_somebody_goes(shell, 3) == [3, 5]
    shell.recover(1, 2)


@pytest.mark.parametrize("gpus", [TWO_HOSTS, tuple(f"GPU-{index}" for index in range(6))])
def test_ranks_that_are_needed_are_given_up_one_by_one(gpus):
    shell = serving(gpus, slots=6)
    shell.exited(0)
    assert [fail_until_somebody_goes(shell, rank) for rank in (4, 3)] == [[4], [3]]


def test_balancing_leaves_a_copy_of_each_expert_on_each_host():
    shell = serving(slots=6)
    tokens = np.random.default_rng(0).zipf(1.5, (LAYERS, POLICY.experts)).tolist()
    placement = of(p.Respread, shell.send(p.LoadCounted(*shell.identity(0), 1, tokens, (9.0,) * LAYERS)))[0].placement
    assert missing(placement.without((0, 1, 2))) == missing(placement.without((3, 4, 5))) == ()
