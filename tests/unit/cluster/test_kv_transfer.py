"""The blocks of running requests reach another node's pool over TLS, and any failure ends in a report."""

import asyncio
import contextlib
import socket
import time
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import pytest

from elastic_daemon.controller import protocol as p
from elastic_daemon.head.supervisor.links.kv_transfers import KvTransferCoordinator
from elastic_daemon.node.kv_pool.endpoint import KvEndpoint
from elastic_daemon.node.kv_pool.epoch import invalidate_all
from elastic_daemon.node.kv_pool.pool import Pool
from elastic_daemon.node.kv_pool.segment import Segment
from elastic_daemon.node.kv_pool.transfer import BLOCK, OFFER, Stream, receive_blocks, send_blocks
from elastic_daemon.wire.node_messages import KvTransferEnded, SendKv
from tests.support.certificates import make_hosts_key
from tests.support.kv_blocks import LAYOUT, loadable, make_keys, make_writer, store, write


class Nodes:
    """The nodes `source` and `destination`. Incarnation 1 departs from the first."""

    def __init__(self, directory):
        self.source, self.destination = directory / "source", directory / "destination"
        self.source.mkdir()
        self.destination.mkdir()
        self.keys = dict.fromkeys(("source", "destination"), make_hosts_key(directory / "hosts.pem"))
        self.budgets = dict.fromkeys(self.keys, 1 << 20)
        self.rank, self.survivor = make_writer(self.source, 100), Pool(self.destination, LAYOUT)
        self.deliver = lambda _command: True

    def transfer(self, timeout_s=30.0):
        """Run a transfer, and return the fields of its event."""
        return asyncio.run(self._transfer(timeout_s))

    async def _transfer(self, timeout_s):
        recorded, tasks, dispatched = [], [], asyncio.Queue()

        def send(node, command):
            runtime = SimpleNamespace(kv_pool_dir=getattr(self, node))
            endpoint = KvEndpoint(
                lambda: "127.0.0.1", self.keys[node], runtime, lambda: self.budgets[node], coordinator.on_report
            )
            if self.deliver(command):
                tasks.append(asyncio.create_task(endpoint.handle(command)))

        events = SimpleNamespace(record=lambda _name, fields: recorded.append(fields))
        coordinator = KvTransferCoordinator(send, events, dispatched.put_nowait)
        coordinator.start(p.TransferKv(0, 1, "source", "destination", timeout_s))
        coordinator.on_report(KvTransferEnded("of a previous supervisor"))
        assert await dispatched.get() == p.KvTransferred(0, 1)
        await asyncio.gather(*tasks)
        assert dispatched.empty()
        (fields,) = recorded
        return fields


@pytest.fixture
def nodes(tmp_path):
    return Nodes(tmp_path)


def test_only_the_published_blocks_of_the_ranks_running_requests_move(nodes):
    running, finished = store(nodes.rank, "running", 30), store(nodes.rank, "finished", 5)
    nodes.rank.release("finished")
    write(nodes.rank, aborted := nodes.rank.reserve("aborted", make_keys("aborted", 2), range(2)), invalid=True)
    neighbor = store(make_writer(nodes.source, 5, "11-0.kv"), "neighbor", 5)
    for _ in range(2):  # a canceled drain can be repeated
        event = nodes.transfer()
        assert (event["blocks"], event["bytes"], event["error"]) == (30, 30 * 2 * LAYOUT.block_bytes, None)
        assert loadable(nodes.survivor, [*running, *finished, *aborted, *neighbor]) == running


def test_an_idle_rank_leaves_no_file(nodes):
    assert nodes.transfer()["error"] is None
    assert not list(nodes.destination.glob("*.kv"))


def test_a_rank_without_a_segment_is_reported_by_its_node(nodes):
    (nodes.source / "1-0.kv").unlink()
    assert "segment" in nodes.transfer(0.5)["error"]


def test_a_small_budget_takes_the_start_of_each_request(nodes):
    first, second = store(nodes.rank, "a", 20), store(nodes.rank, "b", 20)
    nodes.budgets["destination"] = budget = LAYOUT.file_bytes(10)
    assert nodes.transfer()["error"] is None
    assert loadable(nodes.survivor, first + second) == first[:5] + second[:5]
    assert sum(path.stat().st_size for path in nodes.destination.glob("*.kv")) <= budget


@pytest.mark.parametrize(("node", "budget"), [("destination", 0), ("destination", 1), ("source", 0)])
def test_a_node_without_room_reports_it(nodes, node, budget):
    keys = store(nodes.rank, "a", 3)
    nodes.budgets[node] = budget
    assert nodes.transfer(0.5)["error"]
    assert not loadable(nodes.survivor, keys)


def test_a_node_with_another_key_is_refused(nodes, tmp_path):
    keys, other = store(nodes.rank, "a", 3), make_hosts_key(tmp_path / "other.pem")
    trusted = nodes.keys["source"].read_text()
    other.write_text(other.read_text() + trusted[trusted.index("-----BEGIN CERTIFICATE") :])  # it trusts its peer
    for node, peer in (("source", "destination"), ("destination", "source")):
        nodes.keys = {node: other, peer: tmp_path / "hosts.pem"}
        assert nodes.transfer(0.5)["error"]
        assert not loadable(nodes.survivor, keys)


def test_a_stray_connection_does_not_end_the_transfer(nodes):
    def connect_first(command):
        if isinstance(command, SendKv):
            socket.create_connection((command.address, command.port)).close()
        return True

    store(nodes.rank, "a", 3)
    nodes.deliver = connect_first
    assert nodes.transfer()["blocks"] == 3


def test_strangers_that_stall_their_handshakes_do_not_delay_the_transfer(nodes, monkeypatch):
    def connect_first(command):
        for index in range(40 if isinstance(command, SendKv) else 0):
            stranger = strangers.enter_context(socket.create_connection((command.address, command.port)))
            stranger.sendall([b"", b"\x16\x03\x01", b"GET / HTTP/1.1\r\n\r\n"][index % 3])
        return True

    monkeypatch.setattr("elastic_daemon.node.handshakes.MAX_PENDING", 8)
    store(nodes.rank, "a", 3)
    nodes.deliver = connect_first
    with contextlib.ExitStack() as strangers:
        assert nodes.transfer()["blocks"] == 3


def test_the_port_closes_if_the_source_stays_silent(nodes):
    commands = []
    nodes.deliver = lambda command: commands.append(command) or not isinstance(command, SendKv)
    assert nodes.transfer(0.2)["error"]
    with pytest.raises(ConnectionRefusedError):
        socket.create_connection((commands[-1].address, commands[-1].port))


def run_stream(nodes, alter):
    """Transfer over a socket pair, passing each send through `alter(offset, data)`. Return the receiver's error."""

    class AlteredStream(Stream):
        offset = 0

        def send(self, data):
            super().send(alter(self.offset, bytes(data)))
            self.offset += len(data)

    def send():
        with ours, Segment.open(nodes.source / "1-0.kv") as segment, contextlib.suppress(OSError):
            send_blocks(AlteredStream(ours, deadline), segment, nodes.source)

    (ours, theirs), deadline = socket.socketpair(), time.monotonic() + 30
    with ThreadPoolExecutor(1) as executor:
        sending = executor.submit(send)
        try:
            with theirs:
                list(receive_blocks(Stream(theirs, deadline), nodes.destination / "1-0.kv", 1 << 20))
        except (OSError, ValueError) as error:
            return error
        finally:
            sending.result()
    return None


OFFER_BYTES, BLOCK_BYTES = OFFER.size, BLOCK.size + 2 * LAYOUT.part_bytes


def test_damage_in_transit_ends_the_transfer_and_keeps_what_came_before(nodes):
    keys = store(nodes.rank, "a", 3)
    for damaged in range(OFFER_BYTES + BLOCK_BYTES, OFFER_BYTES + 2 * BLOCK_BYTES):

        def flip(offset, data, damaged=damaged):
            return bytes(value ^ (at == damaged) for at, value in enumerate(data, offset))

        assert isinstance(run_stream(nodes, flip), ValueError)
        assert loadable(nodes.survivor, keys) == keys[:1]


def test_a_source_that_dies_leaves_a_usable_prefix(nodes):
    def die(offset, data):
        if offset > OFFER_BYTES + 2 * BLOCK_BYTES:
            raise BrokenPipeError
        return data

    keys = store(nodes.rank, "a", 5)
    assert isinstance(run_stream(nodes, die), OSError)
    assert loadable(nodes.survivor, keys) == keys[:2]


def during_first_block(action):
    def alter(offset, data):
        if offset == OFFER_BYTES:
            action()
        return data

    return alter


def test_blocks_that_are_computed_meanwhile_follow(nodes):
    store(nodes.rank, "a", 3)
    assert run_stream(nodes, during_first_block(lambda: store(nodes.rank, "a", 6))) is None
    assert loadable(nodes.survivor, make_keys("a", 6)) == make_keys("a", 6)


def test_a_reset_during_a_transfer_is_not_undone(nodes):
    keys = store(nodes.rank, "a", 3)
    assert run_stream(nodes, during_first_block(lambda: invalidate_all(nodes.destination))) is None
    assert not loadable(nodes.survivor, keys)
    assert isinstance(run_stream(nodes, during_first_block(nodes.rank.invalidate_all)), OSError)
