"""The store client recovers from thread exhaustion, failed attempts and broken connections."""

import contextlib
import os
import socket
import threading
from unittest import mock

import psutil
import pytest

from elastic_daemon.errors import PeerLost
from elastic_daemon.head.supervisor.rendezvous.store import RendezvousStore
from elastic_daemon.rank.distributed import store_client
from elastic_daemon.rank.distributed.interruptible import always_false
from elastic_daemon.rank.distributed.store_client import StoreClient, borrow_connection
from elastic_daemon.wire.rank_messages import Rendezvous

pytestmark = pytest.mark.contract


def no_threads():
    return mock.patch.object(threading.Thread, "start", side_effect=RuntimeError("can't start new thread"))


def test_connects_once_without_threads():
    server = RendezvousStore()
    with no_threads():
        client = StoreClient(server.address)
        store = client.get_store(always_false)
    assert store.add("count", 1) == 1
    assert store.timeout.total_seconds() == store_client.STORE_TIMEOUT_S
    assert client.get_store(always_false) is store


def test_dead_store_raises_peer_lost_without_threads():
    with socket.socket() as not_listening, no_threads():
        not_listening.bind(("127.0.0.1", 0))
        client = StoreClient(Rendezvous(*not_listening.getsockname(), "gone"))
        with pytest.raises(PeerLost, match="rendezvous store"):
            client.get_store(always_false)


def test_failed_connect_is_retried():
    server = RendezvousStore()
    with mock.patch.object(store_client, "connect_store", side_effect=RuntimeError("too many open files")):
        client = StoreClient(server.address)
        with pytest.raises(PeerLost, match="too many open files"):
            client.get_store(always_false)
    assert client.get_store(always_false).add("count", 1) == 1


def test_broken_connection_is_replaced():
    server = RendezvousStore()
    before = set(psutil.Process().net_connections())
    client = StoreClient(server.address)
    assert client.get_store(always_false).add("count", 1) == 1
    (connection,) = (
        conn for conn in set(psutil.Process().net_connections()) - before if server.address.port in conn.raddr
    )
    with socket.socket(fileno=os.dup(connection.fd)) as sock:
        sock.shutdown(socket.SHUT_RDWR)
    assert client.get_store(always_false).add("count", 1) == 2


def test_unresponsive_connection_is_abandoned_and_replaced():
    """A switch that drops packets sends no reset, and torch would wait for minutes."""
    server, fenced, release = RendezvousStore(), threading.Event(), threading.Event()

    def num_keys() -> None:
        fenced.set()
        release.wait(60)

    with mock.patch.object(store_client, "connect_store", return_value=mock.Mock(num_keys=num_keys)):
        client = StoreClient(server.address)
        silent = client._connecting.result()
    with contextlib.suppress(PeerLost):
        client.get_store(fenced.is_set)
    store = client.get_store(always_false)
    release.set()
    assert store is not silent
    assert store.add("count", 1) == 1


def test_spare_connection_is_reused_unless_abandoned_or_broken():
    server = RendezvousStore()
    store = StoreClient(server.address).get_store(always_false)
    with borrow_connection(store, always_false) as first:
        first.set("id", "1")
    assert first is not store and store.get("id") == b"1"
    with pytest.raises(PeerLost), borrow_connection(store, always_false) as abandoned:
        raise PeerLost("fenced")
    assert abandoned is first
    with borrow_connection(store, always_false) as new:
        assert new is not abandoned
    with (
        mock.patch.object(store_client, "_is_broken", return_value=True),
        borrow_connection(store, always_false) as last,
    ):
        assert last is not new
