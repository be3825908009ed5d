"""The choice of the network for collectives."""

import pytest

from elastic_daemon.errors import ConfigError
from elastic_daemon.node.interfaces import (
    Interface,
    NetworkUnavailable,
    NetworkVariables,
    choose_network,
    find_routed,
    list_interfaces,
    match_interfaces,
)

INTERFACES = LO, ROUTED_TO_LO, DOCKER, ETH1, FLOATING, ETH10, IB0, IB1 = (
    Interface("lo", "127.0.0.1", "255.0.0.0"),
    Interface("lo", "10.9.0.1", "255.255.255.255"),
    Interface("docker0", "172.17.0.1"),
    Interface("eth1", "10.1.0.1"),
    Interface("eth1", "10.1.0.100", "255.255.255.255"),
    Interface("eth10", "10.10.0.1"),
    Interface("ib0", "10.2.0.1"),
    Interface("ib1", "10.3.0.1"),
)


@pytest.mark.parametrize(
    ("pattern", "expected"),
    [
        ("eth1", [ETH1, FLOATING, ETH10]),
        ("=eth10", [ETH10]),
        ("=ib", []),
        ("ib1,ib0,", [IB1, IB0]),
        ("^lo,docker,eth", [IB0, IB1]),
        ("^=lo,docker0,eth1,ib", [ETH10, IB0, IB1]),
    ],
)
def test_patterns_have_nccls_syntax(pattern, expected):
    assert match_interfaces(pattern, INTERFACES) == expected


def test_interface_that_is_down_matches_no_pattern():
    assert match_interfaces("ib", [IB0._replace(is_up=False), IB1]) == [IB1]


def test_node_stays_on_its_routed_network_while_the_link_is_down():
    down = ETH1._replace(is_up=False)
    before, after = (choose_network(NetworkVariables(), [LO, one], one, is_local=False) for one in (ETH1, down))
    assert before == after


@pytest.mark.parametrize(
    ("variables", "interface", "nccl"),
    [
        ({}, ETH1, "=eth1"),
        ({"nccl": "ib"}, IB0, "=ib0,ib1"),
        ({"nccl": "^docker"}, ETH1, "=eth1,eth10,ib0,ib1"),
        ({"gloo": "missing,ib1"}, IB1, "=ib1"),
        ({"gloo": "eth10", "nccl": "=ib0"}, ETH10, "=ib0"),
        ({"host_ip": IB1.address}, IB1, "=ib1"),
        ({"host_ip": FLOATING.address}, FLOATING, "=eth1"),
        ({"host_ip": ROUTED_TO_LO.address}, ROUTED_TO_LO, ""),
        ({"host_ip": IB1.address, "nccl": "ib"}, IB1, "=ib0,ib1"),
        ({"host_ip": ETH1.address, "nccl": "ib0"}, IB0, "=ib0"),
    ],
)
def test_variables_choose_the_network(variables, interface, nccl):
    network = choose_network(NetworkVariables(**variables), INTERFACES, ETH1, is_local=False)
    assert (network.interface, network.nccl_ifname) == (interface, nccl)


@pytest.mark.parametrize("variables", [{"nccl": "fast"}, {"gloo": "ib"}, {"host_ip": "10.4.0.1"}])
def test_missing_network_is_never_replaced_by_another(variables):
    with pytest.raises(NetworkUnavailable, match=next(iter(variables.values()))):
        choose_network(NetworkVariables(**variables), INTERFACES, ETH1, is_local=False)


@pytest.mark.parametrize(("is_local", "interface", "ignored"), [(True, LO, 0), (False, ETH1, 3)])
def test_loopback_is_honored_only_on_one_machine(is_local, interface, ignored):
    network = choose_network(NetworkVariables("lo", "=lo", "127.0.0.1"), [LO, ETH1], ETH1, is_local=is_local)
    assert (network.interface, len(network.ignored)) == (interface, ignored)


@pytest.mark.parametrize(
    ("sources", "current", "expected"),
    [
        ([FLOATING], "", ETH1),
        ([ROUTED_TO_LO], "", ROUTED_TO_LO),
        ([ETH1, IB0, IB0], ETH1.address, IB0),
        ([ETH1, IB0], IB0.address, IB0),
        ([None], IB0.address, IB0),
        ([None], "10.4.0.1", None),
    ],
)
def test_routes_choose_the_network(sources, current, expected):
    routes = {str(target): source and source.address for target, source in enumerate(sources)}
    assert find_routed(INTERFACES, routes, current, routes.get) == expected


def test_variables_are_read_as_vllm_and_nccl_do(monkeypatch, tmp_path):
    (tmp_path / "nccl.conf").write_text("NCCL_SOCKET_IFNAME==ib0\n")
    monkeypatch.setenv("NCCL_CONF_FILE", str(tmp_path / "nccl.conf"))
    assert NetworkVariables.read({"VLLM_HOST_IP": "0.0.0.0", "NCCL_SOCKET_IFNAME": ""}) == NetworkVariables(nccl="=ib0")
    assert NetworkVariables.read({"NCCL_SOCKET_IFNAME": "eth"}).nccl == "eth"
    with pytest.raises(ConfigError, match="IPv4"):
        NetworkVariables.read({"VLLM_HOST_IP": "fd00::1"})


def test_this_machine_has_loopback():
    assert LO in list_interfaces()
