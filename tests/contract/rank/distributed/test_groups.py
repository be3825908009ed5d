"""Groups of real processes: what a death does to them, what frees the survivors, and that they go on."""

from __future__ import annotations

import socket
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from itertools import accumulate, count
from types import SimpleNamespace

import pytest
import torch
from torch.distributed import AllreduceOptions, DistNetworkError, DistStoreError, HashStore, ReduceOp, TCPStore

from elastic_daemon.errors import PeerLost
from elastic_daemon.rank.distributed import epoch_groups as groups
from elastic_daemon.rank.distributed.host_group import HostConnections, HostProcessGroup, find_peer_lost
from elastic_daemon.rank.distributed.interruptible import always_false
from elastic_daemon.rank.distributed.socket_mesh import RANK_STRUCT, TOKEN_BYTES, SocketMesh, connect_mesh
from elastic_daemon.rank.distributed.store_client import connect_store
from elastic_daemon.rank.distributed.tp_groups import TPConnections, TPExpertCommunicator, TPShard
from elastic_daemon.rank.heartbeat.reporter import NullHeartbeatPage
from elastic_daemon.supervisor.rendezvous_store import RendezvousStore
from tests.contract.rank.distributed.group_ranks import (
    MEETING_TIMEOUT_S,
    RankProcess,
    Ranks,
    all_do,
    build,
    checked,
    running,
)
from tests.support.timing import SLACK_S

pytestmark = pytest.mark.contract

FREED_WITHIN_S = 0.5 + SLACK_S
"""A survivor whose connections are broken must be back within this time: a collective's own timeout is ten minutes."""


@pytest.fixture
def ranks() -> Iterator[Ranks]:
    with running() as started:
        yield started


def until_in_collectives(ranks: list[RankProcess]) -> None:
    """Start an endless loop of collectives in all, and wait until each has been through some."""
    for rank in ranks:
        rank.start("gather_for_ever")
    for rank in ranks:
        deadline = time.monotonic() + 60
        while checked(rank.ask_meanwhile("get_rounds")) < 20:
            assert time.monotonic() < deadline


def test_a_death_in_a_collective_frees_all_survivors(ranks: Ranks) -> None:
    members = ranks.spawn(4)
    build(members, "epoch/1")
    until_in_collectives(members)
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


def test_abort_frees_a_rank_whose_peer_hangs(ranks: Ranks) -> None:
    hung, waiting = ranks.spawn(2)
    build([hung, waiting], "epoch/1")
    waiting.start("gather")  # the other never enters
    assert not waiting.answers_within(0.3)
    aborted = waiting.ask_meanwhile("abort")
    freed = waiting.answer()
    assert checked(aborted) >= 1, "connections that were still open"
    assert freed.peer_fault
    assert freed.ended - aborted.started < FREED_WITHIN_S
    again = waiting.ask_meanwhile("abort")
    assert again.error is None, "aborting twice is fine"


def test_abort_when_idle_makes_the_next_collective_fail(ranks: Ranks) -> None:
    members = ranks.spawn(2)
    build(members, "epoch/1")
    checked(members[0].ask_meanwhile("abort"))
    for rank in members:
        rank.start("gather")
    assert all(rank.answer().peer_fault for rank in members)


def test_a_slow_peer_is_waited_for_longer_than_for_a_meeting(ranks: Ranks) -> None:
    members = ranks.spawn(3)
    build(members, "epoch/1")
    for rank in members[:2]:
        rank.start("gather")
    assert not members[0].answers_within(MEETING_TIMEOUT_S + 0.5)
    members[2].start("gather")
    assert [checked(rank.answer()) for rank in members] == [[0.0, 1.0, 2.0]] * 3


def test_a_member_that_never_comes_is_lost_after_the_timeout(ranks: Ranks) -> None:
    (alone,) = ranks.spawn(1)
    alone.start("build", "epoch/1", 0, 2)
    answer = alone.answer()
    assert answer.error is not None and answer.error.startswith("PeerLost: ")
    assert answer.peer_fault
    assert MEETING_TIMEOUT_S <= answer.seconds < MEETING_TIMEOUT_S + SLACK_S
    build([alone], "epoch/2")
    assert all_do([alone], "gather") == [[0.0]]


def test_a_death_while_a_group_is_built(ranks: Ranks) -> None:
    first, second, dead = ranks.spawn(3)
    build([first, second, dead], "epoch/1")
    all_do([first, second, dead], "release")
    dead.kill()
    for position, rank in enumerate((first, second)):
        rank.start("build", "epoch/2", position, 3)
    assert [rank.answer().peer_fault for rank in (first, second)] == [True, True]
    build([first, second], "epoch/3")
    assert all_do([first, second], "gather") == [[0.0, 1.0]] * 2


def test_rebuilding_leaves_nothing_behind(ranks: Ranks) -> None:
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
        time.sleep(0.05)  # a group's thread ends a moment after the group
    assert after == before


def test_a_broken_group_is_gone_while_its_error_is_still_handled(ranks: Ranks) -> None:
    survivor, dead = ranks.spawn(2)
    build([survivor, dead], "epoch/1")
    all_do([survivor, dead], "release")
    (before,) = all_do([survivor], "settled_resources")
    build([survivor, dead], "epoch/2")
    (during,) = all_do([survivor], "resources")
    assert during["fds"] > before["fds"]
    survivor.start("gather_and_leave")
    dead.kill()
    assert checked(survivor.answer()) == before


def test_a_failed_meeting_leaves_nothing_behind(ranks: Ranks) -> None:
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


def test_a_rank_leaves_a_group_that_nobody_waits_for_any_more() -> None:
    """The next group can be built at once, at the same store."""
    store = RendezvousStore()
    client = TCPStore(store.address.host, store.address.port, is_master=False, wait_for_workers=False)
    void = threading.Event()
    threading.Timer(0.2, void.set).start()
    started = time.monotonic()
    with pytest.raises(PeerLost, match="group epoch/1 of 2 was not complete: left"):
        HostConnections(client, "epoch/1", 0, 2, void.is_set)
    with pytest.raises(PeerLost, match="left"):
        HostConnections(client, "epoch/1", 1, 2, void.is_set)
    HostConnections(client, "epoch/2", 0, 1).close()
    assert time.monotonic() - started < 0.2 + SLACK_S


def test_a_complete_group_leaves_nothing_in_the_store() -> None:
    store = RendezvousStore()
    clients = [connect_store(store.address) for _ in range(4)]
    before = store._store.num_keys()
    with ThreadPoolExecutor(4) as threads:
        made = list(threads.map(lambda position: HostConnections(clients[position], "epoch/1", position, 4), range(4)))
    assert store._store.num_keys() == before
    for group in made:
        group.close()


def test_a_group_is_complete_though_the_store_ends_just_then() -> None:
    def gone(_key: str) -> bool:
        raise DistNetworkError("Connection reset by peer")

    real = HashStore()
    store = SimpleNamespace(set=real.set, wait=real.wait, check=real.check, multi_get=real.multi_get, delete_key=gone)
    with ThreadPoolExecutor(2) as threads:
        for mesh in list(threads.map(lambda position: connect_mesh(store, position, 2, always_false), range(2))):
            mesh.close()


def test_members_meet_though_the_store_answers_later_than_they_look_up() -> None:
    def too_late(_names: list[str], _timeout: object) -> None:
        assert real.get("0")
        raise DistStoreError("wait timeout")

    real, looks = HashStore(), count()
    far = SimpleNamespace(wait=too_late, check=real.check, multi_get=real.multi_get)
    done = threading.Event()
    with ThreadPoolExecutor(1) as thread:
        first = thread.submit(connect_mesh, real, 0, 2, done.is_set)
        try:
            connect_mesh(far, 1, 2, lambda: next(looks) > 1000).close()
            first.result().close()
        finally:
            done.set()
    assert real.num_keys() == 0


def test_who_is_no_member_gets_no_connection() -> None:
    store = HashStore()

    def intrude() -> None:
        store.wait(["epoch/1/0"])
        address, port, token = store.get("epoch/1/0").decode().split()
        for said in (b"", b"GET / HTTP/1.1\r\n\r\n", bytes(TOKEN_BYTES) + b"\0\0\0\1", bytes.fromhex(token)):
            with socket.create_connection((address, int(port))) as stranger:
                stranger.sendall(said)

    with ThreadPoolExecutor(2) as threads:
        first = threads.submit(HostConnections, store, "epoch/1", 0, 2)
        threads.submit(intrude).result()
        second = HostConnections(store, "epoch/1", 1, 2)
        groups = [first.result(), second]
        numbers = [torch.tensor([float(position)]) for position in range(2)]
        list(threads.map(lambda group, number: group.host.allreduce([number]), groups, numbers))
        assert [float(number) for number in numbers] == [1.0, 1.0]
        for group in groups:
            group.close()


def test_nobody_waits_behind_one_who_comes_and_says_nothing() -> None:
    """Nor is that one sent away: it may be a member whose words were lost on the way, and come again."""
    callers: list[socket.socket] = []
    words: list[bytes] = []

    def come(_key: str, place: str) -> None:
        address, port, token = place.split()
        callers.extend(opened.enter_context(socket.create_connection((address, int(port)))) for _ in range(2))
        callers[1].sendall(bytes.fromhex(token) + RANK_STRUCT.pack(2))
        words.extend(bytes([byte]) for byte in bytes.fromhex(token) + RANK_STRUCT.pack(1))

    def speak_slowly() -> bool:
        if words:
            callers[0].sendall(words.pop(0))
        return False

    with ExitStack() as opened:
        mesh = connect_mesh(SimpleNamespace(set=come, delete_key=bool), 0, 3, speak_slowly)
        opened.callback(mesh.close)
        mesh.exchange({1: memoryview(b"1"), 2: memoryview(b"2")}, {}, lambda: None)
        assert [caller.recv(1) for caller in callers] == [b"1", b"2"]


def test_a_member_that_does_not_answer_holds_up_no_other_and_is_named(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("elastic_daemon.rank.distributed.socket_mesh.CONNECT_TIMEOUT_S", 0.01)
    store = HashStore()
    with (
        socket.create_server(("127.0.0.2", 0), backlog=0) as deaf,
        socket.create_connection(deaf.getsockname()),  # its queue is full now
        socket.create_server(("127.0.0.1", 0)) as sound,
    ):
        for position, listener in enumerate((deaf, sound)):
            store.set(str(position), "{} {} ab".format(*listener.getsockname()))
        with pytest.raises(PeerLost, match=r"no answer from 127\.0\.0\.2 within"):
            connect_mesh(store, 2, 3, always_false)
        sound.settimeout(10)
        with sound.accept()[0] as link:
            assert link.recv(100) == b"\xab" + RANK_STRUCT.pack(2)


def test_a_member_that_refuses_is_named() -> None:
    store = HashStore()
    with socket.socket() as gone:
        gone.bind(("127.0.0.1", 0))
        store.set("0", "{} {} ab".format(*gone.getsockname()))
        with pytest.raises(PeerLost, match=r"no connection to 127\.0\.0\.1: Connection refused"):
            connect_mesh(store, 1, 2, always_false)


MUCH = 3_000_001
"""Numbers: more than the buffers of a connection hold, and than members can share evenly."""


@pytest.mark.parametrize("members", [2, 3])
def test_much_at_once(members: int) -> None:
    """All send before anybody receives."""
    store = HashStore()

    def work(position: int) -> list[torch.Tensor]:
        group = HostConnections(store, "epoch/1", position, members)
        own = torch.arange(MUCH) + position
        summed, highest = own.clone(), own.to(torch.int32)
        group.host.allreduce([summed])
        options = AllreduceOptions()
        options.reduceOp = ReduceOp.MAX
        group.host.allreduce([highest], options)
        gathered = own.new_empty((members, MUCH))
        group.host._allgather_base(gathered, own)
        splits = [MUCH // members] * (members - 1) + [MUCH - MUCH // members * (members - 1)]
        turned = own.new_empty(splits[position] * members)
        group.host.alltoall_base(turned, own, [splits[position]] * members, splits)
        group.close()
        return [summed, highest, gathered, turned]

    with ThreadPoolExecutor(members) as threads:
        found = list(threads.map(work, range(members)))
    everybody = torch.stack([torch.arange(MUCH) + position for position in range(members)])
    for position, (summed, highest, gathered, turned) in enumerate(found):
        assert torch.equal(summed, everybody.sum(dim=0))
        assert torch.equal(highest, everybody[-1].to(torch.int32))
        assert torch.equal(gathered, everybody)
        start = MUCH // members * position
        assert torch.equal(turned, everybody[:, start : start + len(turned) // members].flatten())


def test_a_member_beats_while_data_comes_slowly() -> None:
    """Nobody is to take it for one that hangs."""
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


def test_an_idle_connection_is_heard_of_before_a_firewall_forgets_it() -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener, socket.create_connection(listener.getsockname()) as link:
        SocketMesh({1: link})
        assert link.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE)
        assert link.getsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE) <= 120


def test_a_member_beats_while_others_load_experts() -> None:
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
    """A stand-in for the experts of one rank: linear, different on each rank, and sensitive to every input."""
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
    random = torch.Generator().manual_seed(1)
    inputs = [
        [
            torch.randn((count, HIDDEN), generator=random),
            torch.rand((count, TOP_K), generator=random),
            torch.randint(0, 99, (count, TOP_K), generator=random, dtype=torch.int32),
        ]
        for count in counts
    ]
    for rank, own in zip(members, inputs, strict=True):
        rank.start("exchange", counts, own, partial_experts)
    answers = [checked(rank.answer()) for rank in members]

    everything = [torch.cat(parts) for parts in zip(*inputs, strict=True)]
    total = sum(partial_experts(rank, *everything) for rank in range(len(counts)))
    starts = [0, *accumulate(counts)]
    for position, (dispatched, combined) in enumerate(answers):
        assert all(torch.equal(got, want) for got, want in zip(dispatched, everything, strict=True))
        assert [tensor.dtype for tensor in dispatched] == [torch.float32, torch.float32, torch.int32]
        torch.testing.assert_close(combined, total[starts[position] : starts[position + 1]])


def test_a_long_prompt_on_one_rank_is_sent_once(monkeypatch):
    """Padded to it, the tokens of the others would be as many bytes each."""
    counts, store, sent, exchange = [500, 1, 2, 1], HashStore(), [], SocketMesh.exchange

    def counted(mesh, outgoing, *rest):
        sent.extend(part.nbytes for part in outgoing.values())
        exchange(mesh, outgoing, *rest)

    def gather(position):
        connections = HostConnections(store, "epoch/1", position, len(counts))
        group = groups.EpochGroup("ep", position, len(counts), torch.device("cpu"))
        group.bind(connections.host, connections.device)
        (everyone,) = group.device_communicator.all_gatherv([torch.ones(counts[position], HIDDEN)], counts)
        connections.close()
        return everyone

    monkeypatch.setattr(SocketMesh, "exchange", counted)
    with ThreadPoolExecutor(len(counts)) as threads:
        everyone, *_ = threads.map(gather, range(len(counts)))
    assert sum(sent) == (len(counts) - 1) * everyone.nbytes


class PassedOver(groups.PlaceholderProcessGroup):
    """As the collectives that a device has queued when their group is aborted."""

    def allgatherv(self, *_):
        return groups.CompletedWork()

    allgather_batch = allgatherv


@pytest.mark.parametrize("alike", [False, True], ids=["packed", "as in a graph"])
@pytest.mark.parametrize("ids", [torch.int32, torch.int64], ids=str)
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.float16, torch.float8_e4m3fn], ids=str)
def test_a_gather_that_is_passed_over_gives_no_expert_any_work(monkeypatch, alike, ids, dtype):
    monkeypatch.setattr(groups, "get_forward_context", lambda: SimpleNamespace(dp_metadata=None))
    group = groups.EpochGroup("ep", 0, 3, torch.device("cpu"))
    group.bind(*[PassedOver(3, 0)] * 2)
    group.num_physical_experts, communicator = 4, group.device_communicator
    if alike:
        communicator.all_gatherv = lambda tensors, _: communicator._gather_uniform(tensors)
    own = torch.ones(2, 8).to(dtype), torch.ones(2, TOP_K), torch.ones(2, TOP_K, dtype=ids)
    hidden, weights, chosen = communicator.dispatch(*own)
    assert chosen.tolist() == [[groups.NO_EXPERT] * TOP_K] * 6
    assert hidden.float().abs().max() < 1e-5
    assert weights.abs().max() < 1e-5


@pytest.mark.parametrize("alike", [False, True], ids=["packed", "as in a graph"])
def test_neither_does_a_large_one_whose_hidden_states_are_not_filled(monkeypatch, alike):
    monkeypatch.setattr(groups, "LARGE_GATHER_BYTES", 0)
    group = groups.EpochGroup("ep", 0, 3, torch.device("cpu"))
    group.bind(*[PassedOver(3, 0)] * 2)
    own, communicator = [torch.ones(2, 8), torch.ones(2, TOP_K, dtype=torch.int32)], group.device_communicator
    _, ids = communicator._gather_uniform(own, large=True) if alike else communicator.all_gatherv(own, [2, 0, 5])
    assert ids.max() < 0


def test_the_part_of_each_rank_begins_where_nccl_copies_fast():
    rows = []
    group = groups.EpochGroup("ep", 0, 3, torch.device("cpu"))
    group.bind(*[PassedOver(3, 0)] * 2)
    group.device_group.allgatherv = lambda gathered, *_: rows.append(gathered.stride(0)) or groups.CompletedWork()
    own = [torch.ones(2, 32).to(torch.float8_e4m3fn), torch.ones(2, 3, dtype=torch.int64), torch.ones(2, 1)]
    gathered = group.device_communicator.all_gatherv(own, [2, 0, 5])
    assert rows == [64]
    assert [tuple(one.shape) for one in gathered] == [(7, 32), (7, 3), (7, 1)]


def test_large_hidden_states_arrive_where_they_are_used_and_before_the_ids(monkeypatch):
    monkeypatch.setattr(groups, "LARGE_GATHER_BYTES", 6 * HIDDEN * 4)
    counts, store, received, gather = [5, 0, 1], HashStore(), [], HostProcessGroup.allgatherv
    hidden, ids = torch.randn(6, HIDDEN), torch.randint(99, (6, TOP_K))

    def noted(group, output, *rest):
        received.extend([output.data_ptr()] * (group.rank() == 0))
        return gather(group, output, *rest)

    def take_part(position):
        connections = HostConnections(store, "epoch/1", position, len(counts))
        group = groups.EpochGroup("ep", position, len(counts), torch.device("cpu"))
        group.bind(connections.host, connections.device)
        got = group.device_communicator.all_gatherv([one.split(counts)[position] for one in (hidden, ids)], counts)
        connections.close()
        return got

    monkeypatch.setattr(HostProcessGroup, "allgatherv", noted)
    with ThreadPoolExecutor(len(counts)) as threads:
        results = list(threads.map(take_part, range(len(counts))))
    assert all(torch.equal(got[0], hidden) and torch.equal(got[1], ids) for got in results)
    assert received == [one.data_ptr() for one in results[0]]


def test_expert_ids_that_a_broken_gather_has_left_are_ids_of_experts(monkeypatch: pytest.MonkeyPatch) -> None:
    """A device goes on with whatever is in the buffer; ids out of range would end its context."""
    monkeypatch.setattr(groups, "get_forward_context", lambda: SimpleNamespace(dp_metadata=None))
    group = groups.EpochGroup("ep", 0, 2, torch.device("cpu"))
    rubbish = groups.WarmupProcessGroup(2, 0)
    group.bind(rubbish, rubbish)
    ids = torch.tensor([[3, 1 << 30], [-7, 4]], dtype=torch.int32)
    tensors = (torch.randn((2, HIDDEN)), torch.rand((2, TOP_K)), ids)
    assert torch.equal(group.device_communicator.dispatch(*tensors)[2], torch.cat([ids, ids])), "not known yet"
    group.num_physical_experts = 4
    assert group.device_communicator.dispatch(*tensors)[2].tolist() == [[3, 3], [groups.NO_EXPERT, 3]] * 2
    assert ids.tolist() == [[3, 1 << 30], [-7, 4]], "those of its own tokens stay for the router"


def test_ids_are_bounded_too_where_each_process_of_a_rank_has_all_its_tokens(monkeypatch):
    monkeypatch.setattr(groups, "get_forward_context", lambda: SimpleNamespace(dp_metadata=None))
    own = groups.EpochGroups(*(groups.EpochGroup(name, 0, 2, torch.device("cpu")) for name in ("dp", "ep", "eplb")))
    own.set_num_physical_experts(4)
    tensors = (torch.randn((1, HIDDEN)), torch.rand((1, TOP_K)), torch.tensor([[1, 1 << 30]], dtype=torch.int32))
    with own.warmup_mode(0, 2):
        assert TPExpertCommunicator(own.ep, own.dp).dispatch(*tensors)[2].tolist() == [[1, 3]] * 2


def test_sums_come_home_to_the_memory_that_the_experts_have_written():
    """vLLM has them write to the output of the layer if it has as many rows: where no other rank has a token."""
    group = groups.EpochGroup("ep", 0, 2, torch.device("cpu"))
    group.bind(*[groups.WarmupProcessGroup(2, 0)] * 2)
    output = torch.ones(3, HIDDEN)
    assert torch.equal(group.device_communicator.reduce_scatterv(output, [3, 0], output), torch.full((3, HIDDEN), 2.0))


def test_of_the_three_groups_of_a_shard_only_that_of_all_is_made_for_moves():
    """On GPUs such a group takes memory for each pair of its members."""

    def maker(moves):
        return lambda *_: SimpleNamespace(host=None, moves=moves)

    met = TPConnections(HashStore(), "epoch/1", 0, 2, TPShard(1, 2), always_false, None, maker(False), maker(True))
    assert [group.moves for group in (met.dp, met.ep, met.tp)] == [False, True, False]


def test_a_shard_aborts_all_its_groups_before_it_waits_for_its_device():
    """It may see the fence before the thread that aborts does, which then finds no connections."""
    done = []

    def make(*_):
        return SimpleNamespace(host=None, abort=lambda: done.append("abort") or 1, close=lambda: done.append("close"))

    TPConnections(HashStore(), "epoch/1", 0, 2, TPShard(1, 2), always_false, None, make, make).close()
    assert done == ["abort"] * 3 + ["close"] * 3


def test_tensors_that_are_gathered_side_by_side_are_whole_and_aligned():
    group = groups.EpochGroup("ep", 0, 3, torch.device("cpu"))
    group.bind(*[groups.WarmupProcessGroup(3, 0)] * 2)
    tensors = [torch.randn((5, 7)).bfloat16(), torch.rand((3, 5)).t(), torch.arange(5)]
    gathered = group.device_communicator._gather_uniform(tensors)
    for found, own in zip(gathered, tensors, strict=True):
        assert torch.equal(found, torch.cat([own] * 3))
        assert (found.data_ptr() - gathered[0].data_ptr()) % groups.TENSOR_ALIGNMENT == 0


def test_a_group_of_one_keeps_its_tokens(ranks: Ranks) -> None:
    (alone,) = ranks.spawn(1)
    build([alone], "epoch/1")
    own = [torch.randn((4, HIDDEN)), torch.rand((4, TOP_K)), torch.ones((4, TOP_K), dtype=torch.int32)]
    alone.start("exchange", [4], own, partial_experts)
    dispatched, combined = checked(alone.answer())
    assert all(torch.equal(got, want) for got, want in zip(dispatched, own, strict=True))
    torch.testing.assert_close(combined, partial_experts(0, *own))


def test_a_lost_peer_is_found_among_errors_that_were_raised_from_each_other() -> None:
    lost, wrapped = PeerLost("gone"), RuntimeError("in a layer")
    lost.__cause__, wrapped.__context__, wrapped.__suppress_context__ = wrapped, lost, True
    assert find_peer_lost(wrapped) is lost
