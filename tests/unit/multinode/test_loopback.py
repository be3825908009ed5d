"""The rendezvous store listens where no name server is asked, if that can be reached."""

import socket

import pytest

from elastic_daemon.multinode.network import listen_on_loopback


def test_on_ipv6_where_the_host_has_it():
    try:
        socket.create_server(("::1", 0), family=socket.AF_INET6).close()
    except OSError:
        pytest.skip("this host has no ::1")
    with listen_on_loopback() as listener:
        assert listener.getsockname()[0] == "::1"


def test_on_ipv4_where_a_firewall_drops_the_other(monkeypatch):
    def dropped(*_):
        raise TimeoutError

    monkeypatch.setattr(socket, "create_connection", dropped)
    with listen_on_loopback() as listener:
        assert listener.getsockname()[0] == "127.0.0.1"
