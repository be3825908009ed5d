"""A rank reaches the rendezvous store without room for a thread, after an attempt that failed, and after a break."""

from __future__ import annotations

import contextlib
import os
import socket
import threading
from unittest import mock

import psutil
import pytest

from elastic_daemon.errors import PeerLost
from elastic_daemon.rank.distributed import store_client
from elastic_daemon.rank.distributed.interruptible import always_false
from elastic_daemon.rank.distributed.store_client import StoreClient, borrow_connection
from elastic_daemon.supervisor.rendezvous_store import RendezvousStore
from elastic_daemon.wire.rank_messages import Rendezvous

pytestmark = pytest.mark.contract


def no_threads():
    return mock.patch.object(threading.Thread, "start", side_effect=RuntimeError("can't start new thread"))


def test_it_connects_without_a_thread_and_once():
    server = RendezvousStore()
    with no_threads():
        client = StoreClient(server.address)
        store = client.get_store(always_false)
    assert store.add("count", 1) == 1
    assert store.timeout.total_seconds() == store_client.STORE_TIMEOUT_S
    assert client.get_store(always_false) is store


def test_without_a_thread_it_gives_up_a_store_that_is_gone():
    with socket.socket() as deaf, no_threads():
        deaf.bind(("127.0.0.1", 0))
        client = StoreClient(Rendezvous(*deaf.getsockname(), "gone"))
        with pytest.raises(PeerLost, match="cannot be reached"):
            client.get_store(always_false)


def test_an_attempt_that_failed_is_not_the_last():
    server = RendezvousStore()
    with mock.patch.object(store_client, "connect_store", side_effect=RuntimeError("too many open files")):
        client = StoreClient(server.address)
        with pytest.raises(PeerLost, match="too many open files"):
            client.get_store(always_false)
    assert client.get_store(always_false).add("count", 1) == 1


def test_a_connection_that_broke_is_replaced():
    server = RendezvousStore()
    before = set(psutil.Process().net_connections())
    client = StoreClient(server.address)
    assert client.get_store(always_false).add("count", 1) == 1
    (own,) = (it for it in set(psutil.Process().net_connections()) - before if server.address.port in it.raddr)
    with socket.socket(fileno=os.dup(own.fd)) as link:
        link.shutdown(socket.SHUT_RDWR)
    assert client.get_store(always_false).add("count", 1) == 2


def test_a_connection_that_is_silent_is_left_and_replaced():
    """As when a switch drops what it carries: nothing resets it, and torch waits for minutes."""
    server, fenced, over = RendezvousStore(), threading.Event(), threading.Event()

    def num_keys() -> None:
        fenced.set()
        over.wait(60)

    with mock.patch.object(store_client, "connect_store", return_value=mock.Mock(num_keys=num_keys)):
        client = StoreClient(server.address)
        silent = client._connecting.result()
    with contextlib.suppress(PeerLost):
        client.get_store(fenced.is_set)
    store = client.get_store(always_false)
    over.set()
    assert store is not silent
    assert store.add("count", 1) == 1


def test_a_second_connection_is_kept_unless_it_was_left_or_broke():
    server = RendezvousStore()
    store = StoreClient(server.address).get_store(always_false)
    with borrow_connection(store, always_false) as first:
        first.set("id", "1")
    assert first is not store and store.get("id") == b"1"
    with pytest.raises(PeerLost), borrow_connection(store, always_false) as left:
        raise PeerLost("fenced")
    assert left is first
    with borrow_connection(store, always_false) as new:
        assert new is not left
    with (
        mock.patch.object(store_client, "_is_broken", return_value=True),
        borrow_connection(store, always_false) as last,
    ):
        assert last is not new
