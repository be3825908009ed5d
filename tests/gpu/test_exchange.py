"""Dispatch and combine over real NCCL, in even and uneven steps. All members share one GPU."""

import contextlib
import itertools
import threading
from datetime import timedelta

import pytest
import torch
from torch.distributed import PrefixStore, TCPStore

from elastic_daemon.errors import PeerLost

if not torch.cuda.is_available():
    pytest.skip("no CUDA device", allow_module_level=True)

from elastic_daemon.rank.distributed import nccl
from elastic_daemon.rank.distributed.epoch_groups import EpochGroup
from tests.gpu.nccl_members import ABORT_TIMEOUT_S, CONNECT_TIMEOUT_S, abort_when, kill_and_abort, started_members

pytestmark = [pytest.mark.gpu, pytest.mark.timeout(300)]

COUNTS = ([8, 8, 8], [1, 2, 3], [0, 5, 1], [9000, 9000, 9000], [4000, 3, 64], [20000, 0, 64])
WIDTH, TOP_K = 1000, 6


def exchange_is_correct(group, counts):
    """Check one MoE layer's exchange, with values whose sums are exact in bfloat16."""
    group_rank, generator = group.rank_in_group, torch.Generator().manual_seed(0)
    hidden, weights, ids = (
        torch.randint(-9, 9, (sum(counts), width), generator=generator).to(group.device, dtype)
        for width, dtype in ((WIDTH, torch.bfloat16), (TOP_K, torch.float32), (TOP_K, torch.int32))
    )
    local = [tensor.split(counts)[group_rank] for tensor in (hidden, weights, ids)]
    gathered = group.device_communicator.all_gatherv(local, counts)
    summed = group.device_communicator.reduce_scatterv(gathered[0] * (group_rank + 1), counts)
    expected = [hidden, weights, ids, local[0] * sum(range(len(counts) + 1))]
    return all(torch.equal(*pair) for pair in zip([*gathered, summed], expected, strict=True))


def run_member(pipe, aborted, port):
    """For each requested group, check all step sizes, then repeat the last two until the group is aborted."""
    device = torch.device("cuda", 0)
    torch.ones(1, device=device)
    store = TCPStore("127.0.0.1", port, is_master=False, timeout=timedelta(seconds=30))
    pipe.send("ready")
    while (command := pipe.recv()) is not None:
        group_rank, members = command
        connections = nccl.NcclProcessGroup(
            PrefixStore(str(members), store), group_rank, members, device, aborted.is_set
        )
        group = EpochGroup("ep", group_rank, members, device)
        group.bind(connections, connections)
        pipe.send([exchange_is_correct(group, counts[:members]) for counts in COUNTS])
        threading.Thread(target=abort_when, args=(aborted, connections), daemon=True).start()
        with contextlib.suppress(PeerLost):
            for counts in itertools.cycle(COUNTS[-2:]):
                exchange_is_correct(group, counts[:members])
        connections.close()
        pipe.send(connections.abort_handle.wait(ABORT_TIMEOUT_S))


@pytest.fixture
def members():
    with started_members(run_member) as started:
        yield started


def assert_exchanges_correct(members):
    for group_rank, member in enumerate(members):
        member.pipe.send((group_rank, len(members)))
    assert [member.receive(CONNECT_TIMEOUT_S) for member in members] == [[True] * len(COUNTS)] * len(members)


def test_exchange_is_correct_before_and_after_a_peer_dies(members):
    assert_exchanges_correct(members)
    victim, *survivors = members
    kill_and_abort(victim, survivors)
    assert_exchanges_correct(survivors)
