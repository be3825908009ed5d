"""CUDA graphs with NCCL collectives stop when their group is aborted. All members share one GPU."""

import contextlib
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

if not torch.cuda.is_available():
    pytest.skip("no CUDA device", allow_module_level=True)

from elastic_daemon.rank.distributed import nccl
from tests.gpu.nccl_members import ABORT_TIMEOUT_S, CONNECT_TIMEOUT_S, abort_when, kill_and_abort, started_members

pytestmark = [pytest.mark.gpu, pytest.mark.timeout(300)]

LAYERS, ROWS, WIDTH = 24, 8, 256


class Step:
    """Layers that gather, compute and scatter, captured in one graph."""

    def __init__(self, group: Any, members: int, device: torch.device) -> None:
        self.tokens = torch.ones(ROWS, WIDTH, device=device)
        self._group, self._members = group, members
        self.run()  # eager warm-up, together with the peers
        self.graph = torch.cuda.CUDAGraph()
        stream = torch.cuda.Stream()
        stream.wait_stream(torch.cuda.current_stream())
        with torch.cuda.stream(stream), group.capturing() as self.captured:
            self.graph.capture_begin(capture_error_mode="thread_local")
            self.output = self.run()
            self.graph.capture_end()
        torch.cuda.current_stream().wait_stream(stream)

    def run(self) -> torch.Tensor:
        tokens, splits = self.tokens, [ROWS] * self._members
        for layer in range(LAYERS):
            gathered = tokens.new_zeros(self._members * ROWS, WIDTH)
            self._group._allgather_base(gathered, tokens).wait()
            mixed = gathered.view(self._members, ROWS, WIDTH).mean(0).repeat(self._members, 1)
            if layer % 2:
                tokens = torch.zeros_like(self.tokens)
                self._group._reduce_scatter_base(tokens, mixed / self._members).wait()
                continue
            received = torch.zeros_like(mixed)
            self._group.alltoall_base(received, mixed, splits, splits).wait()
            tokens = received.view(self._members, ROWS, WIDTH).mean(0)
        return tokens


def run_member(pipe: Connection, aborted: Any, port: int) -> None:
    """For each requested group, capture a step and replay it until the group is aborted."""
    device = torch.device("cuda", 0)
    torch.ones(1, device=device)
    store = TCPStore("127.0.0.1", port, is_master=False, timeout=timedelta(seconds=30))
    pipe.send("ready")
    while (command := pipe.recv()) is not None:
        name, group_rank, members = command
        group = nccl.NcclProcessGroup(PrefixStore(name, store), group_rank, members, device, aborted.is_set)
        step = Step(group, members, device)
        step.tokens.fill_(float(group_rank))
        step.graph.replay()
        torch.cuda.synchronize()
        pipe.send(step.output.mean().item())
        threading.Thread(target=abort_when, args=(aborted, group), daemon=True).start()  # this thread may block
        with contextlib.suppress(PeerLost):
            while True:
                with group.replaying(step.captured):
                    step.graph.replay()
                group.synchronize()
        group.close()
        del step
        pipe.send(group.abort_handle.wait(ABORT_TIMEOUT_S))


@pytest.fixture
def members() -> Iterator[list[ChildProcess]]:
    with started_members(run_member) as started:
        yield started


def test_survivors_leave_graph_replay_when_a_peer_dies(members: list[ChildProcess]) -> None:
    for group_rank, member in enumerate(members):
        member.pipe.send(("three", group_rank, 3))
    assert [member.receive(CONNECT_TIMEOUT_S) for member in members] == [1.0, 1.0, 1.0]
    time.sleep(0.3)  # the kill may hit any replay
    *survivors, victim = members
    kill_and_abort(victim, survivors)
    for group_rank, survivor in enumerate(survivors):
        survivor.pipe.send(("two", group_rank, 2))
    assert [survivor.receive(CONNECT_TIMEOUT_S) for survivor in survivors] == [0.5, 0.5]
