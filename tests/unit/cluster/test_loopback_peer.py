"""The owner of a loopback connection, by the kernel's lookup and by the scan that replaces it."""

import socket
from unittest.mock import Mock

import pytest

from elastic_daemon.node import loopback_peer
from elastic_daemon.node.loopback_peer import is_own_user
from elastic_daemon.node.network import listen_on_loopback
from tests.support.strangers import connect_as_another_user


@pytest.fixture(params=["lookup", "scan", "ipv4"])
def listener(request, monkeypatch):
    if request.param == "scan":
        monkeypatch.setattr(loopback_peer, "_look_up", Mock(side_effect=OSError))
    with socket.create_server(("127.0.0.1", 0)) if request.param == "ipv4" else listen_on_loopback() as listener:
        yield listener


def test_own_connection_counts_only_while_it_is_open(listener):
    """A closed socket is listed as root's, whoever wrote to it."""
    with socket.create_connection(listener.getsockname()[:2]) as client, listener.accept()[0] as accepted:
        assert is_own_user(accepted)
        client.close()
        assert not is_own_user(accepted)


def test_another_user_is_refused(listener):
    with connect_as_another_user(listener.getsockname()[:2]), listener.accept()[0] as accepted:
        assert not is_own_user(accepted)
