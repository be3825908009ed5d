"""Test processes that form a group like ranks and execute commands from a test.

Like real ranks, they are forked from a server that has imported vLLM. The main thread may block in a collective while a
control thread keeps accepting commands.
"""

import contextlib
import multiprocessing
import os
import queue
import signal
import threading
import time
import traceback
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from multiprocessing.connection import Connection
from typing import Any

import torch
from torch.distributed import TCPStore
from vllm import forward_context

from elastic_daemon.errors import PeerLost
from elastic_daemon.head.supervisor.rendezvous.store import RendezvousStore
from elastic_daemon.rank.distributed import socket_mesh
from elastic_daemon.rank.distributed.epoch_groups import EpochGroup, EpochGroups
from elastic_daemon.rank.distributed.host_group import HostConnections, find_peer_lost
from elastic_daemon.rank.heartbeat.reporter import HeartbeatPage, NullHeartbeatPage, open_heartbeat_page

SPAWN = multiprocessing.get_context("forkserver")
# Preload these, or each process would spend seconds importing them.
SPAWN.set_forkserver_preload(
    [
        __name__,
        "tests.contract.rank.experts.respread_ranks",
        "elastic_daemon.rank.tensor_parallel.worker_process",
        "pytest",
    ]
)

REPLY_TIMEOUT_S = 30.0
RENDEZVOUS_TIMEOUT_S = 4.0  # shorter than the daemon's, because no fence reports a missing member here
BOOT_TIMEOUT_S = 120.0  # the first process imports vLLM


@dataclass(frozen=True)
class Reply:
    """The outcome of a command. Times are from the monotonic clock, which all processes share."""

    command: str
    result: Any
    error: str | None
    peer_fault: bool
    started: float
    ended: float

    @property
    def seconds(self) -> float:
        return self.ended - self.started


class GroupRank:
    """The commands that a test process can execute."""

    def __init__(self, store: tuple[str, int]) -> None:
        socket_mesh.RENDEZVOUS_TIMEOUT_S = RENDEZVOUS_TIMEOUT_S
        self._store = TCPStore(*store, is_master=False, wait_for_workers=False)
        self._groups = EpochGroups(*(EpochGroup(name, 0, 1, torch.device("cpu")) for name in ("dp", "ep", "eplb")))
        self._page: HeartbeatPage = NullHeartbeatPage()
        self.rounds = 0

    def watch(self, directory: str, rank: int) -> None:
        """Write a heartbeat page, starting with the next group."""
        self._page = open_heartbeat_page(directory, rank, rank + 1)
        self._page.begin_epoch(1)

    def build(self, prefix: str, group_rank: int, members: int, hosts: Sequence[int] = ()) -> int:
        self._groups.bind(HostConnections(self._store, prefix, group_rank, members, page=self._page))
        self._groups.set_topology(hosts)
        return self._groups.ep.world_size

    def abort(self) -> int:
        return self._groups.abort()

    def release(self) -> None:
        self._groups.release()

    def gather(self) -> list[float]:
        communicator, group = self._groups.ep.device_communicator, self._groups.ep
        row = torch.full((1, 1), float(group.rank_in_group))
        (gathered,) = communicator.all_gatherv([row], [1] * group.world_size)
        return [float(value) for value in gathered.flatten()]

    def gather_forever(self) -> None:
        self.rounds = 0
        while True:
            self.gather()
            self.rounds += 1

    def gather_and_release(self) -> dict[str, int]:
        """Release the group while the error of a failed collective is still being handled, as a rank does."""
        try:
            self.gather()
        except PeerLost as error:
            traceback.clear_frames(error.__traceback__)
            self._groups.release()
            deadline = time.monotonic() + 10
            while self.resources() != self.baseline and time.monotonic() < deadline:
                time.sleep(0.01)  # a group's threads exit shortly after it is closed
            return self.resources()
        raise AssertionError("the collective did not fail")

    def settled_resources(self) -> dict[str, int]:
        """Return the minimum over half a second, because a group's threads exit shortly after it is closed."""
        samples = []
        for _ in range(25):
            samples.append(self.resources())
            time.sleep(0.02)
        self.baseline = {kind: min(sample[kind] for sample in samples) for kind in samples[0]}
        return self.baseline

    def get_rounds(self) -> int:
        return self.rounds

    def reduce(self, value: float) -> float:
        return float(self._groups.ep.device_communicator.all_reduce(torch.tensor([value])))

    def exchange(self, counts: list[int], inputs: list[torch.Tensor], experts: Callable[..., torch.Tensor]) -> Any:
        """Dispatch, run `experts` and combine, like an MoE layer."""
        metadata = forward_context.DPMetadata(torch.tensor(counts))
        context = forward_context.ForwardContext({}, {}, {}, dp_metadata=metadata)
        with forward_context.override_forward_context(context), metadata.sp_local_sizes(1):
            dispatched = self._groups.ep.dispatch(*inputs)
            combined = self._groups.ep.combine(experts(self._groups.ep.rank_in_group, *dispatched))
        return dispatched, combined

    def resources(self) -> dict[str, int]:
        return {"fds": len(os.listdir("/proc/self/fd")), "threads": len(os.listdir("/proc/self/task"))}


def _run(rank: GroupRank, connection: Connection, lock: threading.Lock, name: str, args: tuple[Any, ...]) -> None:
    started = time.monotonic()
    result, error, peer_lost = None, None, False
    try:
        result = getattr(rank, name)(*args)
    except Exception as caught:
        error, peer_lost = f"{type(caught).__name__}: {caught}", find_peer_lost(caught) is not None
    answer = Reply(name, result, error, peer_lost, started, time.monotonic())
    with lock:
        connection.send(answer)


def _main(connection: Connection, store: tuple[str, int], rank_class: type[GroupRank]) -> None:
    torch.set_num_threads(1)
    rank, lock = rank_class(store), threading.Lock()
    work: queue.SimpleQueue[tuple[str, tuple[Any, ...]]] = queue.SimpleQueue()

    def control() -> None:
        with contextlib.suppress(EOFError):
            while True:
                name, args, out_of_band = connection.recv()
                if out_of_band:
                    _run(rank, connection, lock, name, args)
                else:
                    work.put((name, args))
        os._exit(0)

    threading.Thread(target=control, daemon=True).start()
    while True:
        name, args = work.get()
        _run(rank, connection, lock, name, args)


class RankProcess:
    """A test's handle on one process."""

    def __init__(self, store: RendezvousStore, rank_class: type[GroupRank]) -> None:
        self._connection, child_end = SPAWN.Pipe()
        self._early: list[Reply] = []
        self.process = SPAWN.Process(
            target=_main, args=(child_end, (store.address.host, store.address.port), rank_class), daemon=True
        )
        self.process.start()
        child_end.close()

    def boot(self) -> None:
        self._connection.send(("resources", (), True))
        checked(self._receive(BOOT_TIMEOUT_S))

    def start(self, name: str, *args: Any) -> None:
        """Start a command in the main thread."""
        self._connection.send((name, args, False))

    def ask_meanwhile(self, name: str, *args: Any) -> Reply:
        """Run a command in the control thread. Replies of the main thread that arrive first are kept for `answer`."""
        self._connection.send((name, args, True))
        while (answer := self._receive()).command != name:
            self._early.append(answer)
        return answer

    def answers_within(self, seconds: float) -> bool:
        return bool(self._early) or self._connection.poll(seconds)

    def answer(self) -> Reply:
        """Return the main thread's next reply."""
        return self._early.pop(0) if self._early else self._receive()

    def _receive(self, timeout_s: float = REPLY_TIMEOUT_S) -> Reply:
        assert self._connection.poll(timeout_s), "no reply"
        answer: Reply = self._connection.recv()
        return answer

    def kill(self) -> float:
        """Kill the process and return the time of the kill."""
        assert self.process.pid is not None
        os.kill(self.process.pid, signal.SIGKILL)
        killed = time.monotonic()
        self.process.join()
        return killed

    def close(self) -> None:
        self._connection.close()
        self.process.kill()
        self.process.join()


class Ranks:
    """A rendezvous store and the processes that use it."""

    def __init__(self) -> None:
        self.store = RendezvousStore()
        self._all: list[RankProcess] = []

    def spawn(self, count: int, rank_class: type[GroupRank] = GroupRank) -> list[RankProcess]:
        self._all += (new := [RankProcess(self.store, rank_class) for _ in range(count)])
        for rank in new:
            rank.boot()  # now, so that boot time does not count against the rendezvous timeout
        return new

    def close(self) -> None:
        for rank in self._all:
            rank.close()


@contextlib.contextmanager
def running() -> Iterator[Ranks]:
    ranks = Ranks()
    try:
        yield ranks
    finally:
        ranks.close()


def all_do(ranks: list[RankProcess], name: str, *args: Any) -> list[Any]:
    """Run a command in all processes concurrently, and return their results."""
    for rank in ranks:
        rank.start(name, *args)
    return [checked(rank.answer()) for rank in ranks]


def build(ranks: list[RankProcess], prefix: str, hosts: Sequence[int] = ()) -> None:
    for group_rank, rank in enumerate(ranks):
        rank.start("build", prefix, group_rank, len(ranks), hosts)
    assert [checked(rank.answer()) for rank in ranks] == [len(ranks)] * len(ranks)


def checked(answer: Reply) -> Any:
    assert answer.error is None, answer.error
    return answer.result
