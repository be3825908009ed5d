"""The controller's response to a node whose collectives belong on another address."""

from dataclasses import replace

import pytest

from elastic_daemon.controller import protocol as p
from elastic_daemon.controller.capacity.gpu_pool import GpuPool
from elastic_daemon.controller.membership import Status
from tests.unit.controller.driver import POLICY, Shell, events, killed, of

GPUS = ("GPU-0", "GPU-1@b", "GPU-2@c")


def serving(**policy):
    return Shell(replace(POLICY, **{"target": 3, "slots": 8, "restore": True} | policy), GpuPool(GPUS, 1, 0.0)).serve()


def test_group_reconnects_with_all_members():
    shell = serving()
    assert [fence.rank for fence in of(p.Fence, shell.send(p.NetworkChanged(node="b")))] == [0, 1, 2]
    assert not of(p.Fence, shell.send(p.NetworkChanged(node="c"))), "the regroup has yet to read its address"
    shell.fenced(0, 1, 2)
    assert of(p.Fence, shell.send(p.NetworkChanged(node="c"))), "it may have read the old one"
    shell.recover(0, 1, 2)
    assert shell.controller.status is Status.OK


def test_spare_node_disturbs_no_step():
    assert not of(p.Fence, serving().send(p.NetworkChanged(node="spare")))


def test_probe_of_the_old_address_parks_no_rank():
    shell = serving()
    (probe,) = of(p.ProbeLinks, shell.fault(0))
    shell.send(p.NetworkChanged(node="b"))
    results = (p.LinksProbed(probe.serial, () if node == "b" else ("b",), node=node) for node in probe.nodes)
    assert not events("rank_parked", shell.send(*results))


@pytest.mark.parametrize(("policy", "expected"), [({}, [1]), ({"slots": 6}, []), ({"restore": False}, [])])
def test_outdated_ranks_restart_only_if_spared_and_restored(policy, expected):
    shell = serving(**policy)
    actions = shell.send(p.NetworkChanged((shell.identity(1),), "b"))
    assert killed(actions) == expected
    assert len(of(p.Fence, actions)) == 3 - len(expected)
