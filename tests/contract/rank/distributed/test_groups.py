"""Process groups with real processes: peer failures, aborts, rendezvous, dispatch and combine."""

import socket
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from itertools import accumulate, count
from types import SimpleNamespace

import pytest
import torch
from torch.distributed import AllreduceOptions, DistNetworkError, DistStoreError, HashStore, ReduceOp, TCPStore

from elastic_daemon.errors import PeerLost
from elastic_daemon.head.supervisor.rendezvous.store import RendezvousStore
from elastic_daemon.node.handshakes import MAX_PENDING
from elastic_daemon.rank.distributed import epoch_groups
from elastic_daemon.rank.distributed.host_group import HostConnections, HostProcessGroup, find_peer_lost
from elastic_daemon.rank.distributed.interruptible import always_false
from elastic_daemon.rank.distributed.socket_mesh import RANK_STRUCT, TOKEN_BYTES, SocketMesh, connect_mesh
from elastic_daemon.rank.distributed.store_client import connect_store
from elastic_daemon.rank.distributed.tp_groups import TPConnections, TPExpertCommunicator, TPShard
from elastic_daemon.rank.heartbeat.reporter import NullHeartbeatPage
from tests.contract.rank.distributed.group_ranks import (
    RENDEZVOUS_TIMEOUT_S,
    RankProcess,
    Ranks,
    all_do,
    build,
    checked,
    running,
)
from tests.support.strangers import is_closed
from tests.support.timing import SLACK_S

pytestmark = [pytest.mark.contract, pytest.mark.long]

FREED_WITHIN_S = 0.5 + SLACK_S  # for a survivor whose connections break; the collective's own timeout is ten minutes


@pytest.fixture
def ranks() -> Iterator[Ranks]:
    with running() as started:
        yield started


def start_collective_loop(ranks: list[RankProcess]) -> None:
    """Start an endless loop of collectives, and wait until every rank has completed some."""
    for rank in ranks:
        rank.start("gather_forever")
    for rank in ranks:
        deadline = time.monotonic() + 60
        while checked(rank.ask_meanwhile("get_rounds")) < 20:
            assert time.monotonic() < deadline


def test_peer_death_in_collective_frees_all_survivors(ranks: Ranks) -> None:
    members = ranks.spawn(4)
    build(members, "epoch/1")
    start_collective_loop(members)
    killed = members[1].kill()
    survivors = [members[0], members[2], members[3]]
    for rank in survivors:
        answer = rank.answer()
        assert answer.error is not None and answer.peer_fault
        assert answer.ended - killed < FREED_WITHIN_S

    all_do(survivors, "release")
    build(survivors, "epoch/2")
    assert all_do(survivors, "gather") == [[0.0, 1.0, 2.0]] * 3
    assert all_do(survivors, "reduce", 2.0) == [6.0] * 3


def test_abort_frees_rank_whose_peer_hangs(ranks: Ranks) -> None:
    hung, waiting = ranks.spawn(2)
    build([hung, waiting], "epoch/1")
    waiting.start("gather")  # its peer never enters the collective
    assert not waiting.answers_within(0.3)
    aborted = waiting.ask_meanwhile("abort")
    freed = waiting.answer()
    assert checked(aborted) >= 1, "abort returns the number of open connections"
    assert freed.peer_fault
    assert freed.ended - aborted.started < FREED_WITHIN_S
    again = waiting.ask_meanwhile("abort")
    assert again.error is None, "abort is idempotent"


def test_abort_while_idle_fails_next_collective(ranks: Ranks) -> None:
    members = ranks.spawn(2)
    build(members, "epoch/1")
    checked(members[0].ask_meanwhile("abort"))
    for rank in members:
        rank.start("gather")
    assert all(rank.answer().peer_fault for rank in members)


def test_collective_outlasts_rendezvous_timeout(ranks: Ranks) -> None:
    members = ranks.spawn(3)
    build(members, "epoch/1")
    for rank in members[:2]:
        rank.start("gather")
    assert not members[0].answers_within(RENDEZVOUS_TIMEOUT_S + 0.5)
    members[2].start("gather")
    assert [checked(rank.answer()) for rank in members] == [[0.0, 1.0, 2.0]] * 3


def test_rendezvous_times_out_without_a_member(ranks: Ranks) -> None:
    (alone,) = ranks.spawn(1)
    alone.start("build", "epoch/1", 0, 2)
    answer = alone.answer()
    assert answer.error is not None and answer.error.startswith("PeerLost: ")
    assert answer.peer_fault
    assert RENDEZVOUS_TIMEOUT_S <= answer.seconds < RENDEZVOUS_TIMEOUT_S + SLACK_S
    build([alone], "epoch/2")
    assert all_do([alone], "gather") == [[0.0]]


def test_peer_death_during_rendezvous(ranks: Ranks) -> None:
    first, second, dead = ranks.spawn(3)
    build([first, second, dead], "epoch/1")
    all_do([first, second, dead], "release")
    dead.kill()
    for group_rank, rank in enumerate((first, second)):
        rank.start("build", "epoch/2", group_rank, 3)
    assert [rank.answer().peer_fault for rank in (first, second)] == [True, True]
    build([first, second], "epoch/3")
    assert all_do([first, second], "gather") == [[0.0, 1.0]] * 2


def test_regroups_leak_no_fds_or_threads(ranks: Ranks) -> None:
    members = ranks.spawn(2)

    def rebuild(epochs: range) -> None:
        for epoch in epochs:
            build(members, f"epoch/{epoch}")
            assert all_do(members, "gather") == [[0.0, 1.0]] * 2
            all_do(members, "release")

    rebuild(range(3))
    before = all_do(members, "settled_resources")
    rebuild(range(3, 23))
    deadline = time.monotonic() + 10
    while (after := all_do(members, "resources")) != before and time.monotonic() < deadline:
        time.sleep(0.05)  # a group's threads exit shortly after it is closed
    assert after == before


def test_broken_group_is_released_while_its_error_is_handled(ranks: Ranks) -> None:
    survivor, dead = ranks.spawn(2)
    build([survivor, dead], "epoch/1")
    all_do([survivor, dead], "release")
    (before,) = all_do([survivor], "settled_resources")
    build([survivor, dead], "epoch/2")
    (during,) = all_do([survivor], "resources")
    assert during["fds"] > before["fds"]
    survivor.start("gather_and_release")
    dead.kill()
    assert checked(survivor.answer()) == before


def test_failed_rendezvous_leaks_no_fds_or_threads(ranks: Ranks) -> None:
    members = ranks.spawn(2)
    build(members, "epoch/1")
    all_do(members, "release")
    (before,) = all_do(members[:1], "settled_resources")
    members[0].start("build", "epoch/2", 0, 2)
    assert members[0].answer().peer_fault
    deadline = time.monotonic() + 10
    while all_do(members[:1], "resources") != [before] and time.monotonic() < deadline:
        time.sleep(0.05)
    assert all_do(members[:1], "resources") == [before]


def test_abort_interrupts_rendezvous() -> None:
    """The next group can form immediately, at the same store."""
    store = RendezvousStore()
    client = TCPStore(store.address.host, store.address.port, is_master=False, wait_for_workers=False)
    aborted = threading.Event()
    threading.Timer(0.2, aborted.set).start()
    started = time.monotonic()
    with pytest.raises(PeerLost, match=r"epoch/1 .*aborted"):
        HostConnections(client, "epoch/1", 0, 2, aborted.is_set)
    with pytest.raises(PeerLost, match="aborted"):
        HostConnections(client, "epoch/1", 1, 2, aborted.is_set)
    HostConnections(client, "epoch/2", 0, 1).close()
    assert time.monotonic() - started < 0.2 + SLACK_S


def test_completed_rendezvous_leaves_no_store_keys() -> None:
    store = RendezvousStore()
    clients = [connect_store(store.address) for _ in range(4)]
    before = clients[0].num_keys()
    with ThreadPoolExecutor(4) as threads:
        connections = list(
            threads.map(lambda group_rank: HostConnections(clients[group_rank], "epoch/1", group_rank, 4), range(4))
        )
    assert clients[0].num_keys() == before
    for group in connections:
        group.close()


def test_rendezvous_completes_if_store_dies_at_the_end() -> None:
    def gone(_key: str) -> bool:
        raise DistNetworkError("Connection reset by peer")

    real = HashStore()
    store = SimpleNamespace(set=real.set, wait=real.wait, check=real.check, multi_get=real.multi_get, delete_key=gone)
    with ThreadPoolExecutor(2) as threads:
        for mesh in list(threads.map(lambda group_rank: connect_mesh(store, group_rank, 2, always_false), range(2))):
            mesh.close()


def test_rendezvous_with_store_slower_than_poll_interval() -> None:
    def time_out(_names: list[str], _timeout: object) -> None:
        assert real.get("0")
        raise DistStoreError("wait timeout")

    real, polls = HashStore(), count()
    slow_store = SimpleNamespace(wait=time_out, check=real.check, multi_get=real.multi_get)
    calls = threading.Event()
    with ThreadPoolExecutor(1) as thread:
        first = thread.submit(connect_mesh, real, 0, 2, calls.is_set)
        try:
            connect_mesh(slow_store, 1, 2, lambda: next(polls) > 1000).close()
            first.result().close()
        finally:
            calls.set()
    assert real.num_keys() == 0


def test_bad_handshakes_are_rejected() -> None:
    store = HashStore()

    def send_bad_handshakes() -> None:
        store.wait(["epoch/1/0"])
        address, port, token = store.get("epoch/1/0").decode().split()
        for payload in (b"", b"GET / HTTP/1.1\r\n\r\n", bytes(TOKEN_BYTES) + b"\0\0\0\1", bytes.fromhex(token)):
            with socket.create_connection((address, int(port))) as client:
                client.sendall(payload)

    with ThreadPoolExecutor(2) as threads:
        first = threads.submit(HostConnections, store, "epoch/1", 0, 2)
        threads.submit(send_bad_handshakes).result()
        second = HostConnections(store, "epoch/1", 1, 2)
        members = [first.result(), second]
        numbers = [torch.tensor([float(group_rank)]) for group_rank in range(2)]
        list(threads.map(lambda group, number: group.host.allreduce([number]), members, numbers))
        assert [float(number) for number in numbers] == [1.0, 1.0]
        for group in members:
            group.close()


def test_slow_handshake_does_not_block_other_peers() -> None:
    """The slow client is not dropped either: it may be a member whose packets are being retransmitted."""
    clients: list[socket.socket] = []
    handshake: list[bytes] = []

    def on_set(_key: str, endpoint: str) -> None:
        address, port, token = endpoint.split()
        clients.extend(opened.enter_context(socket.create_connection((address, int(port)))) for _ in range(2))
        clients[1].sendall(bytes.fromhex(token) + RANK_STRUCT.pack(2))
        handshake.extend(bytes([byte]) for byte in bytes.fromhex(token) + RANK_STRUCT.pack(1))

    def send_next_byte() -> bool:
        if handshake:
            clients[0].sendall(handshake.pop(0))
        return False

    with ExitStack() as opened:
        mesh = connect_mesh(SimpleNamespace(set=on_set, delete_key=bool), 0, 3, send_next_byte)
        opened.callback(mesh.close)
        mesh.exchange({1: memoryview(b"1"), 2: memoryview(b"2")}, {}, lambda: None)
        assert [client.recv(1) for client in clients] == [b"1", b"2"]


def test_many_strangers_take_neither_the_backlog_nor_the_descriptors() -> None:
    store, aborted = HashStore(), threading.Event()
    with ThreadPoolExecutor(1) as thread, ExitStack() as opened:
        opened.callback(aborted.set)
        first = thread.submit(connect_mesh, store, 0, 2, aborted.is_set)
        address, port, _ = store.get("0").decode().split()
        stalled = []
        for _ in range(MAX_PENDING + 50):
            opened.enter_context(socket.create_connection((address, int(port)), 30))  # idle
            stalled.append(opened.enter_context(socket.create_connection((address, int(port)), 30)))
            stalled[-1].sendall(b"x")
        assert all(map(is_closed, stalled[:50]))
        with closing(connect_mesh(store, 1, 2, always_false)) as second, closing(first.result()) as mesh:
            second.exchange({0: memoryview(b"1")}, {}, lambda: None)
            mesh.exchange({}, {1: memoryview(received := bytearray(1))}, lambda: None)
        assert received == b"1"


def test_unresponsive_peer_is_named_and_blocks_no_other(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("elastic_daemon.rank.distributed.socket_mesh.CONNECT_TIMEOUT_S", 0.01)
    store = HashStore()
    with (
        socket.create_server(("127.0.0.2", 0), backlog=0) as unresponsive,
        socket.create_connection(unresponsive.getsockname()),  # fills its accept queue
        socket.create_server(("127.0.0.1", 0)) as responsive,
    ):
        for group_rank, listener in enumerate((unresponsive, responsive)):
            store.set(str(group_rank), "{} {} ab".format(*listener.getsockname()))
        with pytest.raises(PeerLost, match=r"127\.0\.0\.2 timed out"):
            connect_mesh(store, 2, 3, always_false)
        responsive.settimeout(10)
        with responsive.accept()[0] as sock:
            assert sock.recv(100) == b"\xab" + RANK_STRUCT.pack(2)


def test_refused_connection_names_the_address() -> None:
    store = HashStore()
    with socket.socket() as gone:
        gone.bind(("127.0.0.1", 0))
        store.set("0", "{} {} ab".format(*gone.getsockname()))
        with pytest.raises(PeerLost, match=r"127\.0\.0\.1: Connection refused"):
            connect_mesh(store, 1, 2, always_false)


LARGE_NUMEL = 3_000_001  # exceeds the socket buffers, and does not divide evenly among the members


@pytest.mark.parametrize("members", [2, 3])
def test_collectives_larger_than_socket_buffers(members: int) -> None:
    """All members send before any of them receives."""
    store = HashStore()

    def work(group_rank: int) -> list[torch.Tensor]:
        group = HostConnections(store, "epoch/1", group_rank, members)
        local = torch.arange(LARGE_NUMEL) + group_rank
        summed, highest = local.clone(), local.to(torch.int32)
        group.host.allreduce([summed])
        options = AllreduceOptions()
        options.reduceOp = ReduceOp.MAX
        group.host.allreduce([highest], options)
        gathered = local.new_empty((members, LARGE_NUMEL))
        group.host._allgather_base(gathered, local)
        splits = [LARGE_NUMEL // members] * (members - 1) + [LARGE_NUMEL - LARGE_NUMEL // members * (members - 1)]
        exchanged = local.new_empty(splits[group_rank] * members)
        group.host.alltoall_base(exchanged, local, [splits[group_rank]] * members, splits)
        group.close()
        return [summed, highest, gathered, exchanged]

    with ThreadPoolExecutor(members) as threads:
        results = list(threads.map(work, range(members)))
    all_inputs = torch.stack([torch.arange(LARGE_NUMEL) + group_rank for group_rank in range(members)])
    for group_rank, (summed, highest, gathered, exchanged) in enumerate(results):
        assert torch.equal(summed, all_inputs.sum(dim=0))
        assert torch.equal(highest, all_inputs[-1].to(torch.int32))
        assert torch.equal(gathered, all_inputs)
        start = LARGE_NUMEL // members * group_rank
        assert torch.equal(exchanged, all_inputs[:, start : start + len(exchanged) // members].flatten())


def test_heartbeat_continues_while_data_trickles_in() -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        slow = socket.create_connection(listener.getsockname())
        mesh = SocketMesh({1: listener.accept()[0]})
    beats: list[float] = []
    received = bytearray(1000)

    def trickle() -> None:
        while len(beats) < 5:
            slow.sendall(b"x")
            time.sleep(0.01)
        slow.sendall(bytes(len(received)))

    with ThreadPoolExecutor(1) as thread:
        sending = thread.submit(trickle)
        mesh.exchange({}, {1: memoryview(received)}, lambda: beats.append(time.monotonic()))
        sending.result()
    mesh.close()
    slow.close()
    assert received.startswith(b"x")


def test_connections_use_tcp_keepalive() -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener, socket.create_connection(listener.getsockname()) as sock:
        SocketMesh({1: sock})
        assert sock.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE)
        assert sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE) <= 120


def test_heartbeat_continues_during_rendezvous() -> None:
    store, beats = HashStore(), threading.Semaphore(0)
    page = NullHeartbeatPage()
    page.beat = beats.release  # type: ignore[method-assign]
    with ThreadPoolExecutor(1) as thread:
        first = thread.submit(HostConnections, store, "epoch/1", 0, 2, page=page)
        assert all(beats.acquire(timeout=10) for _ in range(5))
        second = HostConnections(store, "epoch/1", 1, 2)
        for group in (first.result(), second):
            group.close()


HIDDEN, TOP_K = 5, 2


def partial_experts(rank: int, hidden: torch.Tensor, weights: torch.Tensor, ids: torch.Tensor) -> torch.Tensor:
    """Fake one rank's experts with a function that differs per rank and depends on every input."""
    return (rank + 1) * hidden * weights.sum(dim=1, keepdim=True) + ids.sum(dim=1, keepdim=True)


@pytest.mark.parametrize(
    ("counts", "hosts"),
    [
        *(([3, 1, 5], ()), ([2, 2, 2], ()), ([1, 1, 7], ()), ([3, 0, 2], ()), ([0, 0, 4], ()), ([0, 0, 0], ())),
        *(([3, 1, 5], (0, 0, 1)), ([3, 0, 2], (0, 1, 1))),
    ],
    ids=str,
)
def test_dispatch_and_combine(ranks: Ranks, counts: list[int], hosts: tuple[int, ...]) -> None:
    members = ranks.spawn(len(counts))
    build(members, "epoch/1", hosts)
    generator = torch.Generator().manual_seed(1)
    inputs = [
        [
            torch.randn((count, HIDDEN), generator=generator),
            torch.rand((count, TOP_K), generator=generator),
            torch.randint(0, 99, (count, TOP_K), generator=generator, dtype=torch.int32),
        ]
        for count in counts
    ]
    for rank, local in zip(members, inputs, strict=True):
        rank.start("exchange", counts, local, partial_experts)
    answers = [checked(rank.answer()) for rank in members]

    all_inputs = [torch.cat(parts) for parts in zip(*inputs, strict=True)]
    total = sum(partial_experts(rank, *all_inputs) for rank in range(len(counts)))
    starts = [0, *accumulate(counts)]
    for group_rank, (dispatched, combined) in enumerate(answers):
        assert all(torch.equal(actual, expected) for actual, expected in zip(dispatched, all_inputs, strict=True))
        assert [tensor.dtype for tensor in dispatched] == [torch.float32, torch.float32, torch.int32]
        torch.testing.assert_close(combined, total[starts[group_rank] : starts[group_rank + 1]])


def test_uneven_gather_sends_no_padding(monkeypatch):
    counts, store, sent, exchange = [500, 1, 2, 1], HashStore(), [], SocketMesh.exchange

    def counting(mesh, outgoing, *rest):
        sent.extend(part.nbytes for part in outgoing.values())
        exchange(mesh, outgoing, *rest)

    def gather(group_rank):
        connections = HostConnections(store, "epoch/1", group_rank, len(counts))
        group = epoch_groups.EpochGroup("ep", group_rank, len(counts), torch.device("cpu"))
        group.bind(connections.host, connections.device)
        (gathered,) = group.device_communicator.all_gatherv([torch.ones(counts[group_rank], HIDDEN)], counts)
        connections.close()
        return gathered

    monkeypatch.setattr(SocketMesh, "exchange", counting)
    with ThreadPoolExecutor(len(counts)) as threads:
        gathered, *_ = threads.map(gather, range(len(counts)))
    assert sum(sent) == (len(counts) - 1) * gathered.nbytes


class SkippedCollectives(epoch_groups.PlaceholderProcessGroup):
    """Collectives that do nothing, like those that a GPU skips after an abort."""

    def allgatherv(self, *_):
        return epoch_groups.CompletedWork()

    allgather_batch = allgatherv


@pytest.mark.parametrize("uniform", [False, True], ids=["packed", "as in a graph"])
@pytest.mark.parametrize("ids", [torch.int32, torch.int64], ids=str)
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.float16, torch.float8_e4m3fn], ids=str)
def test_skipped_gather_routes_to_no_expert(monkeypatch, uniform, ids, dtype):
    monkeypatch.setattr(epoch_groups, "get_forward_context", lambda: SimpleNamespace(dp_metadata=None))
    group = epoch_groups.EpochGroup("ep", 0, 3, torch.device("cpu"))
    group.bind(*[SkippedCollectives(3, 0)] * 2)
    group.num_physical_experts, communicator = 4, group.device_communicator
    if uniform:
        communicator.all_gatherv = lambda tensors, _: communicator._gather_uniform(tensors)
    local = torch.ones(2, 8).to(dtype), torch.ones(2, TOP_K), torch.ones(2, TOP_K, dtype=ids)
    hidden, weights, chosen = communicator.dispatch(*local)
    assert chosen.tolist() == [[epoch_groups.NO_EXPERT] * TOP_K] * 6
    assert hidden.float().abs().max() < 1e-5
    assert weights.abs().max() < 1e-5


@pytest.mark.parametrize("uniform", [False, True], ids=["packed", "as in a graph"])
def test_skipped_large_gather_routes_to_no_expert(monkeypatch, uniform):
    monkeypatch.setattr(epoch_groups, "LARGE_GATHER_BYTES", 0)
    group = epoch_groups.EpochGroup("ep", 0, 3, torch.device("cpu"))
    group.bind(*[SkippedCollectives(3, 0)] * 2)
    local, communicator = [torch.ones(2, 8), torch.ones(2, TOP_K, dtype=torch.int32)], group.device_communicator
    _, ids = communicator._gather_uniform(local, large=True) if uniform else communicator.all_gatherv(local, [2, 0, 5])
    assert ids.max() < 0


def test_packed_rows_are_aligned():
    rows = []
    group = epoch_groups.EpochGroup("ep", 0, 3, torch.device("cpu"))
    group.bind(*[SkippedCollectives(3, 0)] * 2)
    group.device_group.allgatherv = lambda gathered, *_: rows.append(gathered.stride(0)) or epoch_groups.CompletedWork()
    local = [torch.ones(2, 32).to(torch.float8_e4m3fn), torch.ones(2, 3, dtype=torch.int64), torch.ones(2, 1)]
    gathered = group.device_communicator.all_gatherv(local, [2, 0, 5])
    assert rows == [64]
    assert [tuple(tensor.shape) for tensor in gathered] == [(7, 32), (7, 3), (7, 1)]


def test_large_hidden_states_are_gathered_in_place_before_ids(monkeypatch):
    monkeypatch.setattr(epoch_groups, "LARGE_GATHER_BYTES", 6 * HIDDEN * 4)
    counts, store, received, gather = [5, 0, 1], HashStore(), [], HostProcessGroup.allgatherv
    hidden, ids = torch.randn(6, HIDDEN), torch.randint(99, (6, TOP_K))

    def recording(group, output, *rest):
        received.extend([output.data_ptr()] * (group.rank() == 0))
        return gather(group, output, *rest)

    def run_rank(group_rank):
        connections = HostConnections(store, "epoch/1", group_rank, len(counts))
        group = epoch_groups.EpochGroup("ep", group_rank, len(counts), torch.device("cpu"))
        group.bind(connections.host, connections.device)
        actual = group.device_communicator.all_gatherv(
            [tensor.split(counts)[group_rank] for tensor in (hidden, ids)], counts
        )
        connections.close()
        return actual

    monkeypatch.setattr(HostProcessGroup, "allgatherv", recording)
    with ThreadPoolExecutor(len(counts)) as threads:
        results = list(threads.map(run_rank, range(len(counts))))
    assert all(torch.equal(actual[0], hidden) and torch.equal(actual[1], ids) for actual in results)
    assert received == [tensor.data_ptr() for tensor in results[0]]


def test_garbage_expert_ids_are_clamped(monkeypatch: pytest.MonkeyPatch) -> None:
    """After an aborted gather, an id out of range would corrupt the CUDA context."""
    monkeypatch.setattr(epoch_groups, "get_forward_context", lambda: SimpleNamespace(dp_metadata=None))
    group = epoch_groups.EpochGroup("ep", 0, 2, torch.device("cpu"))
    mirror = epoch_groups.WarmupProcessGroup(2, 0)
    group.bind(mirror, mirror)
    ids = torch.tensor([[3, 1 << 30], [-7, 4]], dtype=torch.int32)
    tensors = (torch.randn((2, HIDDEN)), torch.rand((2, TOP_K)), ids)
    assert torch.equal(group.device_communicator.dispatch(*tensors)[2], torch.cat([ids, ids])), (
        "no clamping before the number of experts is set"
    )
    group.num_physical_experts = 4
    assert group.device_communicator.dispatch(*tensors)[2].tolist() == [[3, 3], [epoch_groups.NO_EXPERT, 3]] * 2
    assert ids.tolist() == [[3, 1 << 30], [-7, 4]], "the router's own ids are unchanged"


def test_garbage_expert_ids_are_clamped_without_sequence_parallelism(monkeypatch):
    monkeypatch.setattr(epoch_groups, "get_forward_context", lambda: SimpleNamespace(dp_metadata=None))
    local = epoch_groups.EpochGroups(
        *(epoch_groups.EpochGroup(name, 0, 2, torch.device("cpu")) for name in ("dp", "ep", "eplb"))
    )
    local.set_num_physical_experts(4)
    tensors = (torch.randn((1, HIDDEN)), torch.rand((1, TOP_K)), torch.tensor([[1, 1 << 30]], dtype=torch.int32))
    with local.warmup_mode(0, 2):
        assert TPExpertCommunicator(local.ep, local.dp).dispatch(*tensors)[2].tolist() == [[1, 3]] * 2


def test_reduce_scatter_output_may_alias_its_input():
    """If no other rank has tokens, vLLM's experts write straight to the layer's output."""
    group = epoch_groups.EpochGroup("ep", 0, 2, torch.device("cpu"))
    group.bind(*[epoch_groups.WarmupProcessGroup(2, 0)] * 2)
    output = torch.ones(3, HIDDEN)
    assert torch.equal(group.device_communicator.reduce_scatterv(output, [3, 0], output), torch.full((3, HIDDEN), 2.0))


def test_only_ep_group_uses_the_transfer_factory():
    """On GPUs, a group for expert transfers takes memory for every pair of members."""

    def factory(moves):
        return lambda *_: SimpleNamespace(host=None, moves=moves)

    connections = TPConnections(
        HashStore(), "epoch/1", 0, 2, TPShard(1, 2), always_false, None, factory(False), factory(True)
    )
    assert [group.moves for group in (connections.dp, connections.ep, connections.tp)] == [False, True, False]


def test_shard_aborts_all_groups_before_closing_any():
    """The main thread may see the fence first, and the control thread then finds no connections to abort."""
    calls = []

    def make(*_):
        return SimpleNamespace(host=None, abort=lambda: calls.append("abort") or 1, close=lambda: calls.append("close"))

    TPConnections(HashStore(), "epoch/1", 0, 2, TPShard(1, 2), always_false, None, make, make).close()
    assert calls == ["abort"] * 3 + ["close"] * 3


def test_uniform_gather_is_correct_and_aligned():
    group = epoch_groups.EpochGroup("ep", 0, 3, torch.device("cpu"))
    group.bind(*[epoch_groups.WarmupProcessGroup(3, 0)] * 2)
    tensors = [torch.randn((5, 7)).bfloat16(), torch.rand((3, 5)).t(), torch.arange(5)]
    gathered = group.device_communicator._gather_uniform(tensors)
    for actual, tensor in zip(gathered, tensors, strict=True):
        assert torch.equal(actual, torch.cat([tensor] * 3))
        assert (actual.data_ptr() - gathered[0].data_ptr()) % epoch_groups.TENSOR_ALIGNMENT == 0


def test_group_of_one_keeps_its_tokens(ranks: Ranks) -> None:
    (alone,) = ranks.spawn(1)
    build([alone], "epoch/1")
    local = [torch.randn((4, HIDDEN)), torch.rand((4, TOP_K)), torch.ones((4, TOP_K), dtype=torch.int32)]
    alone.start("exchange", [4], local, partial_experts)
    dispatched, combined = checked(alone.answer())
    assert all(torch.equal(actual, expected) for actual, expected in zip(dispatched, local, strict=True))
    torch.testing.assert_close(combined, partial_experts(0, *local))


def test_find_peer_lost_handles_cyclic_exception_chain() -> None:
    lost, wrapped = PeerLost("gone"), RuntimeError("in a layer")
    lost.__cause__, wrapped.__context__, wrapped.__suppress_context__ = wrapped, lost, True
    assert find_peer_lost(wrapped) is lost
