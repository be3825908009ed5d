"""The rendezvous store answers torch's client as torch's own server does, and serves only its own user."""

import contextlib
import random
import socket
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta

import pytest
import torch
from torch.distributed import DistStoreError, PrefixStore, ProcessGroupGloo, TCPStore

from elastic_daemon.head.supervisor.rendezvous.protocol import INTEGER, MAGIC, Query
from elastic_daemon.head.supervisor.rendezvous.store import RendezvousStore
from elastic_daemon.rank.distributed.store_client import connect_store
from tests.support.strangers import connect_as_another_user, is_closed

pytestmark = [pytest.mark.contract, pytest.mark.newer_vllm]


def outcome(store, method, arguments):
    try:
        return getattr(store, method)(*arguments)
    except DistStoreError:
        return "timeout"


def test_random_requests_get_the_replies_of_torchs_server():
    address = RendezvousStore().address
    ours = TCPStore(address.host, address.port, wait_for_workers=False)
    theirs = TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)
    rng = random.Random(0)
    for _ in range(600):
        key, other = rng.sample("abcd", 2)
        value, expected = (rng.choice(["", "x", "\0y", "z" * 100_000]) for _ in range(2))
        requests = [
            ("set", key, value),
            ("append", key, value),
            ("multi_set", [key, other], [value, expected]),
            ("compare_set", key, expected, value),
            ("add", f"count-{key}", rng.randint(-5, 5)),
            ("check", [key, other]),
            ("delete_key", key),
            ("delete_key", other),
            ("num_keys",),
        ]
        if theirs.check([key, other]):
            requests += [("get", key), ("multi_get", [key, other]), ("wait", [key, other])]
        else:
            requests += [("wait", [key, other], timedelta(milliseconds=2))]
        method, *arguments = rng.choice(requests)
        assert outcome(ours, method, arguments) == outcome(theirs, method, arguments), method


def test_waits_and_barriers_end_when_other_clients_arrive():
    address = RendezvousStore().address
    store = connect_store(address)

    def member(rank):
        client = store.clone()
        client.set(f"id-{rank}", str(rank))
        ids = client.multi_get([f"id-{peer}" for peer in range(4)])
        client.add("arrived", 1)
        if hasattr(client, "barrier"):  # not in torch 2.11
            client.barrier("all", 4)
        return ids, client.add("arrived", 0)

    with ThreadPoolExecutor(4) as threads:
        assert list(threads.map(member, range(4))) == [([b"0", b"1", b"2", b"3"], 4)] * 4


def test_torchs_native_process_groups_can_meet():
    """Like NCCL's group, Gloo's uses the store from C++."""
    address = RendezvousStore().address

    def member(rank):
        group, tensor = ProcessGroupGloo(PrefixStore("epoch", connect_store(address)), rank, 3), torch.ones(1)
        group._set_sequence_number_for_group()
        group.allreduce([tensor]).wait()
        return group, tensor.item()

    with ThreadPoolExecutor(3) as threads:
        assert [total for _, total in threads.map(member, range(3))] == [3.0] * 3


def test_another_user_can_neither_write_nor_read():
    address = RendezvousStore().address
    request = bytes([Query.VALIDATE]) + MAGIC + bytes([Query.SET]) + (INTEGER.pack(1) + b"k") * 2
    request += bytes([Query.NUM_KEYS])
    with connect_as_another_user((address.host, address.port)) as stranger:
        with contextlib.suppress(ConnectionError):
            stranger.sendall(request)
        assert is_closed(stranger)
    assert connect_store(address).num_keys() == 0
    with socket.create_connection((address.host, address.port)) as own:
        own.sendall(request)
        assert own.recv(INTEGER.size, socket.MSG_WAITALL) == INTEGER.pack(1)


@pytest.mark.parametrize(
    "garbage", [b"GET / HTTP/1.1\r\n\r\n", b"\0" + MAGIC + b"\xff", b"\0" + MAGIC + b"\1" + b"\xff" * 8]
)
def test_garbage_ends_only_its_connection(garbage):
    address = RendezvousStore().address
    store = connect_store(address)
    with socket.create_connection((address.host, address.port)) as client:
        client.sendall(garbage)
        assert is_closed(client)
    assert store.add("count", 1) == 1


def test_keys_that_span_several_reads():
    store = connect_store(RendezvousStore().address)
    keys = [f"{index}{'k' * (index % 200)}" for index in range(3000)]
    store.multi_set(keys, [key[::-1] for key in keys])
    assert store.multi_get(keys) == [key[::-1].encode() for key in keys]
