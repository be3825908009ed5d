"""A node whose interfaces change, in a network namespace of its own."""

import asyncio
import socket
from contextlib import closing
from unittest.mock import Mock

import pytest

from elastic_daemon.cluster.rank_proxy import HeadAddress, RankProxy
from elastic_daemon.controller.protocol import NetworkChanged
from elastic_daemon.errors import ElasticError
from elastic_daemon.head.master.startup import _bind_node_listener
from elastic_daemon.node.interfaces import GLOO_ENV, HOST_IP_ENV, NCCL_ENV
from elastic_daemon.node.node import Node, NodeConfig
from elastic_daemon.node.runtime.fence_word import FenceWord
from elastic_daemon.settings.schema import Device, WatchdogMode
from elastic_daemon.wire import node_messages as m
from tests.support.networks import FAST, MANAGEMENT, ip, private_network
from tests.support.tools import require_namespaces

pytestmark = pytest.mark.long

START_FAST = f"address add {FAST}.2/24 dev fast0", "link set fast0 up"
RENUMBER = f"address del {FAST}.2/24 dev fast0", f"address add {FAST}.22/24 dev fast0"


@pytest.fixture(scope="module")
def namespaces():
    require_namespaces()


@pytest.fixture(autouse=True)
def network(namespaces):
    with private_network():
        for name in ("mgmt0", "fast0"):
            ip(f"link add {name} type bridge")  # without ports, it has a carrier as soon as it is up
        ip(f"address add {MANAGEMENT}.2/24 dev mgmt0", "link set mgmt0 up")
        ip(f"route add default via {MANAGEMENT}.1")
        yield


@pytest.fixture
async def make_node(monkeypatch, tmp_path):
    """Make a node, and return it with its reports and with the fence word as a rank sees it."""
    nodes = []

    def make(head_host, device=Device.CPU, **env):
        for name in (GLOO_ENV, NCCL_ENV, HOST_IP_ENV):
            monkeypatch.setenv(name, env.get(name, ""))
        config, reports = NodeConfig(device, WatchdogMode.OFF, (), head_host=head_host), []
        runtime, fence = Mock(path=tmp_path, stable_path=tmp_path), FenceWord(tmp_path / "fence", writer=True)
        nodes.append(node := Node(config, Mock(report=reports.append), Mock(), runtime, fence, Mock()))
        node.ranks = Mock(pids={})
        return node, reports, FenceWord(tmp_path / "fence")

    yield make
    for node in nodes:
        await node._tasks.drain(0.0)


async def fence(node, *changes):
    ip(*changes)
    node.handle(m.FenceEpoch(1))
    await asyncio.sleep(0)


async def test_ranks_and_probes_follow_a_late_interface_and_a_new_address(make_node):
    node, reports, word = make_node(f"{FAST}.1")
    for changes, address in (((), f"{MANAGEMENT}.2"), (START_FAST, f"{FAST}.2"), (RENUMBER, f"{FAST}.22")):
        await fence(node, *changes)
        latest = [report for report in reports if isinstance(report, m.NodeAddress)][-1]
        assert word.address == latest.address == address
        socket.create_connection((address, latest.probe_port), 5).close()
    await fence(node)
    assert reports.count(NetworkChanged()) == 2


async def test_change_is_noticed_without_a_fence(make_node):
    node, reports, _ = make_node(f"{FAST}.1")
    await fence(node)
    ip(*START_FAST)
    async with asyncio.timeout(30):
        while NetworkChanged() not in reports:
            await asyncio.sleep(0.05)


@pytest.mark.parametrize("head_host", ["0.0.0.0", "head0", "127.0.0.1"])
async def test_node_without_a_route_to_the_head_follows_its_peers(make_node, head_host):
    node, _, word = make_node(head_host)
    await fence(node, *START_FAST)
    assert word.address == ("127.0.0.1" if head_host == "127.0.0.1" else f"{MANAGEMENT}.2")
    for peers in ((f"{FAST}.3", word.address), ()):  # and stays when they have left
        node.handle(m.PeerAddresses(peers))
        await fence(node)
        assert word.address == f"{FAST}.2"


async def test_no_rank_starts_before_the_chosen_interface_is_up(make_node):
    node, _, _ = make_node(f"{MANAGEMENT}.1", NCCL_SOCKET_IFNAME="fast")
    with pytest.raises(ElasticError, match=NCCL_ENV):
        node._bind_network((0, 1))
    ip(*START_FAST)
    await asyncio.wait_for(node.network.wait(), 30)
    assert node._bind_network((0, 2)) == "=fast0"


async def test_gpu_rank_is_outdated_by_a_better_network_and_killed_without_its_own(make_node):
    node, reports, _ = make_node(f"{FAST}.1", Device.CUDA)
    node._bind_network((0, 1))
    await fence(node, *START_FAST)
    assert reports[-1] == NetworkChanged(((0, 1),))
    node._bind_network((1, 2))
    node.ranks.kill.assert_not_called()
    await fence(node, *RENUMBER)
    node.ranks.kill.assert_called_once_with((1, 2), dump_stacks=False)


async def test_another_matching_interface_disturbs_no_rank(make_node):
    node, reports, _ = make_node(f"{MANAGEMENT}.1", Device.CUDA, NCCL_SOCKET_IFNAME="^lo")
    node._bind_network((0, 1))
    await fence(node, "link add new0 up type bridge", "address add 10.5.0.1 dev new0")
    assert not any(isinstance(report, NetworkChanged) for report in reports)
    assert node._bind_network((1, 2)) == "=mgmt0,new0"


@pytest.mark.parametrize("host", [f"{FAST}.2", "0.0.0.0", "head0"])
def test_head_listens_on_an_address_that_comes_later(monkeypatch, host):
    monkeypatch.setattr("elastic_daemon.head.master.startup.load_server_context", Mock())
    with closing(_bind_node_listener(Mock(hosts_listen=f"{host}:7700")).listener):
        ip(*START_FAST)
        socket.create_connection((f"{FAST}.2", 7700), 5).close()


async def test_agent_tells_a_missing_name_from_a_missing_route(monkeypatch):
    ip("route del default")
    monkeypatch.setattr(socket, "getaddrinfo", Mock(side_effect=socket.gaierror(socket.EAI_NONAME, "not yet")))
    for host, event in ((f"{FAST}.1", "first_host_without_route"), ("late-head", "first_host_unknown")):
        proxy = RankProxy(HeadAddress(host, 7700), Mock())
        assert await proxy.probe() is None
        assert proxy.last_error.event == event
