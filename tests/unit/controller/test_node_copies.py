"""Host copies of experts on several nodes: who makes them, who reads them, and when they are forgotten."""

from dataclasses import replace

from elastic_daemon.controller import protocol as p
from elastic_daemon.controller.capacity.gpu_pool import GpuPool
from elastic_daemon.controller.controller import Controller
from elastic_daemon.controller.frontend import FrontendState
from elastic_daemon.controller.placement import Source, single_copies
from tests.unit.controller.driver import POLICY, Shell, events, of


def serving(nodes="aabbcc", slots=4) -> Shell:
    """Return a settled group with one rank for each letter, on the node of that name."""
    policy = replace(POLICY, target=len(nodes), slots=slots, host_copies=True, respread=True, restore=False)
    return Shell(policy, GpuPool([f"GPU-{rank}@{node}" for rank, node in enumerate(nodes)], 1, 0.0)).serve().settle()


def safety(shell):
    return shell.controller.health_snapshot(shell.now).expert_safety


def stored(shell):
    return dict(shell.controller.placement.host_copies)


def loads(actions):
    return [load for regroup in of(p.Regroup, actions) for load in regroup.loads]


def test_each_node_copies_the_single_replicas_of_its_own_ranks():
    shell = serving()
    singles = single_copies(shell.controller.placement.placement)
    assert stored(shell) == {
        node: {(layer, expert) for rank, layer, _, expert in singles if rank // 2 == index}
        for index, node in enumerate("abc")
    }
    assert safety(shell) == 1


def test_nothing_is_copied_if_every_expert_has_two_replicas():
    assert not of(p.StoreExperts, serving("aabb", slots=8).actions)


def test_a_rank_without_a_peer_on_its_node_copies_nothing():
    shell = serving("aabbcd")
    assert (stored(shell).keys(), safety(shell)) == ({"a", "b"}, 0)


def test_a_lost_rank_is_repaired_from_the_memory_of_its_node():
    shell = serving()
    shell.exited(2)
    assert {(load.rank, load.source) for load in loads(shell.fenced(0, 1, 3, 4, 5))} == {(3, Source.HOST)}


def test_a_lost_node_is_repaired_from_the_checkpoint():
    shell = serving()
    lost = stored(shell)["b"]
    shell.send(p.HostLost((shell.identity(2), shell.identity(3)), "lost"), p.CopiesListed((), "b"))
    assert (stored(shell).keys(), safety(shell)) == ({"a", "c"}, -1)
    assert {load.source for load in loads(shell.fenced(0, 1, 4, 5))} == {Source.CHECKPOINT}
    assert lost <= stored(shell.settle())["a"] | stored(shell)["c"]


def test_an_unusable_copy_is_forgotten_only_on_its_node():
    shell = serving()
    shell.exited(2)
    load = loads(shell.fenced(0, 1, 3, 4, 5))[0]
    copy = load.layer, load.expert
    shell.send(p.CopiesListed((copy,), "a"))
    shell.send(p.RankRegrouped(*shell.identity(3), shell.controller.epoch, {}, unusable=(copy,)))
    assert [node for node, copies in stored(shell).items() if copy in copies] == ["a"]


def test_evicted_copies_are_made_again_on_their_node():
    shell = serving()
    before = stored(shell)
    actions = shell.send(p.CopiesDropped(tuple(before["b"]), 20, "b"))
    assert events("host_copies_dropped", actions) == [{"experts": len(before["b"]), "bytes": 20, "host": "b"}]
    assert (stored(shell).keys(), safety(shell)) == ({"a", "c"}, 0)
    assert (stored(shell.settle()), safety(shell)) == (before, 1)


def test_vanished_copies_are_made_again_without_a_warning():
    shell = serving()
    before = stored(shell)
    for event in (p.CopiesDropped(tuple(before["b"]), 0, "b", low_memory=False), p.CopiesListed((), "b")):
        assert not events("host_copies_dropped", shell.send(event))
        assert safety(shell) == 0
        assert stored(shell.settle()) == before


def test_loss_of_the_head_nodes_runtime_directory_spares_other_nodes():
    shell = serving()
    before = stored(shell)
    shell.send(p.RuntimeDirLost(None))
    assert stored(shell) == before


def test_reported_copies_serve_a_loss_during_a_failover():
    shell = serving()
    before, survivors = stored(shell), (0, 1, 3, 4, 5)
    shell.controller = Controller(shell.policy, shell.now, GpuPool((), 1, 0.0))
    shell.controller.restore(shell.now, shell.snapshot, set(map(shell.identity, survivors)), FrontendState.READY, ())
    shell.send(*(p.CopiesListed(tuple(copies), node) for node, copies in before.items()))
    assert {load.source for load in loads(shell.fenced(*survivors))} == {Source.HOST}
