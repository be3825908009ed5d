"""The head's address, for the head itself and for its agents."""

import pytest

from elastic_daemon.cli.commands.agent import _parse_head_address
from elastic_daemon.errors import ConfigError
from elastic_daemon.settings.schema import Settings

NODES = {"hosts_key": "hosts.pem", "local_ranks": 1}


@pytest.mark.parametrize("host", ["10.0.0.1", "0.0.0.0", "head0", "elastic-0.elastic.svc.", "localhost", "my_head"])
def test_addresses_and_names_are_kept_as_given(host):
    assert Settings(hosts_listen=f"{host}:7700", **NODES).hosts_listen == f"{host}:7700"
    assert _parse_head_address(f"{host}:7700") == (host, 7700)


@pytest.mark.parametrize(
    "address",
    ["[fd00::1]:7700", "fd00::1:7700", "fd00::1", "[::]:7700", "1:2:3:4:5:6:7:8:7700", "10.0.0.300:7700", "10.1:7700",
     "a..b:7700", f"{'a' * 64}:7700", "tcp://head0:7700", "head0", ":7700", "head0:0"],
)  # fmt: skip
def test_other_addresses_are_refused(address):
    with pytest.raises(ValueError, match="IPv4"):
        Settings(hosts_listen=address, **NODES)
    with pytest.raises(ConfigError, match="IPv4"):
        _parse_head_address(address)


def test_agents_on_ray_need_an_address_to_connect_to():
    with pytest.raises(ValueError, match=r"0\.0\.0\.0"):
        Settings(hosts_listen="0.0.0.0:7700", agents="ray", **NODES)
