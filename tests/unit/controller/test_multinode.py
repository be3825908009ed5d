"""The controller's handling of a bad node whose ranks are still alive."""

from dataclasses import replace

import numpy as np
import pytest

from elastic_daemon.controller import protocol as p
from elastic_daemon.controller.capacity.gpu_pool import GpuPool
from elastic_daemon.controller.membership import Status
from elastic_daemon.controller.placement import missing
from tests.unit.controller.driver import LAYERS, POLICY, Shell, events, killed, of

REBOOT = "reboot the node"
TWO_NODES = ("GPU-0", "GPU-1", "GPU-2", "GPU-3@b", "GPU-4@b", "GPU-5@b")


def serving(gpus=TWO_NODES, slots=8) -> Shell:
    return Shell(replace(POLICY, target=len(gpus), slots=slots, restore=True), GpuPool(gpus, 1, 0.0)).serve()


def send_reboot_verdict(shell, gpu, *ranks):
    identities = tuple(map(shell.identity, ranks))
    return shell.send(p.TelemetryVerdict(gpu, identities, p.VerdictKind.EXCLUDE, True, REBOOT, shell.now, of_host=True))


@pytest.mark.parametrize(("rank", "on_node", "others"), [(4, [3, 4, 5], [0, 1, 2]), (0, [0, 1, 2], [3, 4, 5])])
def test_all_ranks_of_a_node_are_excluded_in_one_epoch(rank, on_node, others):
    shell = serving()
    actions = send_reboot_verdict(shell, TWO_NODES[rank], rank)
    assert killed(actions) == on_node
    assert of(p.Fence, actions) == [p.Fence(other, 2) for other in others]


def test_verdict_on_a_spare_gpu_applies_to_its_node():
    shell = serving()
    shell.report_gpus(*TWO_NODES, "GPU-6@b")
    assert killed(send_reboot_verdict(shell, "GPU-6@b")) == [3, 4, 5]


def test_verdict_on_the_only_node_is_refused():
    shell = serving(TWO_NODES[:3])
    actions = [action for rank in range(3) for action in send_reboot_verdict(shell, TWO_NODES[rank], rank)]
    assert not killed(actions) and not of(p.Fence, actions)
    assert len(events("verdict_refused", actions)) == 3
    assert shell.controller.status is Status.OK
    assert shell.controller.reason.count(REBOOT) == shell.controller.reason.count(POLICY.too_few_ranks_reason(0)) == 3


def test_needed_node_is_excluded_once_it_can_be_spared():
    shell = serving(("GPU-0", "GPU-1@b", "GPU-2@b", "GPU-3"))
    shell.exited(3)
    shell.recover(0, 1, 2)
    assert not killed(send_reboot_verdict(shell, "GPU-1@b", 1))
    while shell.incarnation(3) == 4:
        shell.tick()
    shell.ready(3)
    shell.join(0, 1, 2, 3)
    shell.tick()
    assert killed(shell.actions) == [1, 2]


def fail_until_exclusion(shell, rank):
    members = [record.rank for record in shell.controller.core.ranks.members]
    for _ in range(POLICY.max_regroup_failures):
        actions = shell.fenced(*members)
        while not of(p.Regroup, actions):
            actions = shell.tick()
        actions = shell.regroup_failed(rank)
    return killed(actions)


def test_second_unconnectable_rank_excludes_its_whole_node():
    shell = serving((*TWO_NODES, "GPU-6@b"))
    shell.exited(6)
    assert fail_until_exclusion(shell, 4) == [4]
    assert fail_until_exclusion(shell, 0) == [0], "the first one on its node"
    assert fail_until_exclusion(shell, 3) == [3, 5]
    shell.recover(1, 2)


@pytest.mark.parametrize("gpus", [TWO_NODES, tuple(f"GPU-{index}" for index in range(6))])
def test_needed_ranks_are_excluded_one_by_one(gpus):
    shell = serving(gpus, slots=6)
    shell.exited(0)
    assert [fail_until_exclusion(shell, rank) for rank in (4, 3)] == [[4], [3]]


def test_balancing_keeps_every_expert_on_each_node():
    shell = serving(slots=6)
    tokens = np.random.default_rng(0).zipf(1.5, (LAYERS, POLICY.experts)).tolist()
    placement = of(p.Respread, shell.send(p.LoadCounted(*shell.identity(0), 1, tokens, (9.0,) * LAYERS)))[0].placement
    assert missing(placement.without((0, 1, 2))) == missing(placement.without((3, 4, 5))) == ()
