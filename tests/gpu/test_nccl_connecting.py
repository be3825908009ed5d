"""A member dies while NCCL connects, and the others abort and connect without it. All share one GPU."""

import os
import signal
import threading
import time
from collections.abc import Iterator
from datetime import timedelta
from multiprocessing.connection import Connection
from typing import Any

import pytest
import torch
from torch.distributed import PrefixStore, TCPStore

from bench.lib.child_process import ChildProcess
from elastic_daemon.errors import PeerLost
from elastic_daemon.rank.distributed import nccl_lifecycle
from elastic_daemon.rank.distributed.nccl_lifecycle import NcclAbort
from tests.support import proc

if not torch.cuda.is_available():
    pytest.skip("no CUDA device", allow_module_level=True)

from elastic_daemon.rank.distributed import nccl
from tests.gpu.nccl_members import started_members

pytestmark = [pytest.mark.gpu, pytest.mark.timeout(300)]

ENVIRONMENT = {**nccl.REQUIRED_NCCL_ENV, "NCCL_MULTI_RANK_GPU_ENABLE": "1", "NCCL_CUMEM_ENABLE": "0"}
SURVIVORS = 2
BEFORE_CONNECT, AFTER_CREATE = "before connecting", "after creating the communicator"
STOP_DELAYS_S = (0.02, 0.1, 0.3, 0.6)  # after the victim starts to connect, at whichever stage it is then
STOP_TIMEOUT_S, ABORT_TIMEOUT_S, CONNECT_TIMEOUT_S = 20.0, 1.0, 20.0


def stop_self() -> None:
    os.kill(os.getpid(), signal.SIGSTOP)


def stop_at(point: str | float) -> None:
    if point == BEFORE_CONNECT:
        stop_self()
    elif point == AFTER_CREATE:
        on_created = nccl_lifecycle.PendingCommunicator.on_created

        def create_and_stop(pending: Any, group: Any) -> None:
            on_created(pending, group)
            stop_self()

        nccl_lifecycle.PendingCommunicator.on_created = create_and_stop  # type: ignore[method-assign,assignment]
    elif isinstance(point, float):
        threading.Timer(point, stop_self).start()


def run_member(pipe: Connection, aborted: Any, port: int) -> None:
    """Connect to each requested group, and report the outcome."""
    device = torch.device("cuda", 0)
    torch.ones(1, device=device)
    store = TCPStore("127.0.0.1", port, is_master=False, timeout=timedelta(seconds=30))
    pipe.send("ready")
    while (command := pipe.recv()) is not None:
        prefix, group_rank, members, point, reduce = command
        stop_at(point)
        started = time.monotonic()
        try:
            group = nccl.NcclProcessGroup(PrefixStore(prefix, store), group_rank, members, device, aborted.is_set)
        except PeerLost:
            pipe.send({"connected": False, "seconds": time.monotonic() - started})
            continue
        summed = torch.full((8,), float(group_rank + 1), device=device)
        if reduce:  # otherwise a member may already be stopped
            group.allreduce([summed]).wait()
            group.synchronize()
        result = {"connected": True, "seconds": time.monotonic() - started, "sum": summed[0].item()}
        group.close()
        pipe.send(result)
    for abort in NcclAbort.in_progress():
        abort.wait(5.0)
    pipe.send([thread.name for thread in threading.enumerate()])


@pytest.fixture(scope="module")
def members() -> Iterator[list[ChildProcess]]:
    """The survivors, followed by one victim per test case."""
    with started_members(run_member, SURVIVORS + 2 * (2 + len(STOP_DELAYS_S)), ENVIRONMENT) as started:
        yield started


@pytest.mark.parametrize("first", [False, True], ids=["a-later-member", "position-0"])
@pytest.mark.parametrize("point", [BEFORE_CONNECT, AFTER_CREATE, *STOP_DELAYS_S])
def test_survivors_abort_and_reconnect(members: list[ChildProcess], point: str | float, first: bool) -> None:
    survivors, victim = members[:SURVIVORS], members.pop()
    everyone = [victim, *survivors] if first else [*survivors, victim]
    for group_rank, member in enumerate(everyone):
        member.pipe.send((f"{point}/{first}", group_rank, len(everyone), point if member is victim else None, False))
    _wait_until_stopped(victim)
    victim.kill()
    for survivor in survivors:
        survivor.stop_event.set()
    interrupted = [survivor.receive(ABORT_TIMEOUT_S) for survivor in survivors]
    assert isinstance(point, float) or not any(result["connected"] for result in interrupted)
    for survivor in survivors:
        survivor.stop_event.clear()
    for group_rank, survivor in enumerate(survivors):
        survivor.pipe.send((f"{point}/{first}/again", group_rank, SURVIVORS, None, True))
    reconnected = [survivor.receive(CONNECT_TIMEOUT_S) for survivor in survivors]
    print(f"{point}, first {first}: left {interrupted}, again {reconnected}")
    assert [result.get("sum") for result in reconnected] == [3.0, 3.0]


def _wait_until_stopped(victim: ChildProcess) -> None:
    deadline = time.monotonic() + STOP_TIMEOUT_S
    while proc.state(victim.pid) not in ("T", "t"):
        assert time.monotonic() < deadline, "the victim did not stop"
        time.sleep(0.005)


def test_no_abort_thread_remains(members: list[ChildProcess]) -> None:
    """Must run last. Connect threads that never got a communicator may remain (docs/gpu-recovery.md)."""
    for survivor in members[:SURVIVORS]:
        survivor.pipe.send(None)
        names = survivor.receive(20.0)
        print(f"threads of {survivor.pid}: {names}")
        assert "nccl-abort" not in names
