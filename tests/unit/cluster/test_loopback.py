"""The rendezvous store listens on IPv6 loopback, which needs no DNS lookup, if that works."""

import socket

import pytest

from elastic_daemon.node.network import listen_on_loopback


def test_ipv6_is_preferred():
    try:
        socket.create_server(("::1", 0), family=socket.AF_INET6).close()
    except OSError:
        pytest.skip("this host has no ::1")
    with listen_on_loopback() as listener:
        assert listener.getsockname()[0] == "::1"


def test_ipv4_is_used_if_a_firewall_drops_ipv6(monkeypatch):
    def dropped(*_):
        raise TimeoutError

    monkeypatch.setattr(socket, "create_connection", dropped)
    with listen_on_loopback() as listener:
        assert listener.getsockname()[0] == "127.0.0.1"
