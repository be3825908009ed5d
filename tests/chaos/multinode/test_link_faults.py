"""Three worker nodes under load, of which one has a network that half works."""

import pytest

from bench.lib.link_faults import LinkFault, break_links
from bench.lib.worker_nodes import start_workers
from tests.e2e.cluster import Cluster, assert_correct_output, under_load
from tests.support.tools import require_namespaces

pytestmark = [pytest.mark.chaos, pytest.mark.serial]


@pytest.fixture(scope="module")
def deployment(tmp_path_factory):
    require_namespaces()
    with (
        start_workers(3) as (nodes, flags),
        Cluster(tmp_path_factory.mktemp("links") / "run", "-dp", "3", "--restore", "auto", *flags) as cluster,
    ):
        yield cluster, nodes


@pytest.fixture
def cluster(deployment):
    cluster, nodes = deployment
    yield cluster.reset()
    for rank, node in enumerate(nodes):
        node.pass_all()
        with cluster.control_client() as client:
            client.post(f"/ranks/{rank}/release", json={}).raise_for_status()


def break_rank(deployment, rank, fault):
    cluster, nodes = deployment
    (node,) = (node for node in nodes if node.name == cluster.health()["ranks"][rank]["host"])
    break_links(fault, node, nodes)
    return node


def find_removed(cluster):
    return {event["rank"] for name in ("rank_parked", "rank_excluded") for event in cluster.events(name)}


@pytest.mark.parametrize("fault", [LinkFault.PEERS, LinkFault.LARGE, LinkFault.ALL], ids=lambda fault: fault.name)
def test_only_the_broken_node_leaves_and_it_returns_with_its_process(deployment, cluster, fault):
    pids = [row["pids"] for row in cluster.health()["ranks"]]
    with under_load(cluster):
        node = break_rank(deployment, 0, fault)
        cluster.wait_for(lambda: cluster.active() == [1, 2])
        assert_correct_output(cluster)
        node.pass_all()
        health = cluster.wait_until_ok()
    assert find_removed(cluster) == {0}
    assert [row["pids"] for row in health["ranks"]] == pids


def test_pair_tests_find_the_node_whose_probes_pass(deployment, cluster):
    with under_load(cluster):
        break_rank(deployment, 0, LinkFault.COLLECTIVES)
        cluster.wait_for(lambda: cluster.active() == [1, 2])
    assert find_removed(cluster) == {0}


def test_a_second_broken_node_is_waited_for(deployment, cluster):
    pids = [row["pids"] for row in cluster.health()["ranks"]]
    with under_load(cluster):
        nodes = [break_rank(deployment, rank, LinkFault.HEAD) for rank in (0, 1)]
        cluster.wait_for(lambda: cluster.events("host_silent"))
        for node in nodes:
            node.pass_all()
    assert [row["pids"] for row in cluster.wait_until_ok()["ranks"]] == pids
