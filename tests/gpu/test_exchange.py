"""Dispatch and combine over real NCCL, on one GPU that all members share, in even and uneven steps."""

from __future__ import annotations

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
from tests.gpu.nccl_members import FREED_S, MET_S, abort_when, lose, started_members

pytestmark = [pytest.mark.gpu, pytest.mark.timeout(300)]

COUNTS = ([8, 8, 8], [1, 2, 3], [0, 5, 1], [9000, 9000, 9000], [4000, 3, 64], [20000, 0, 64])
WIDTH, CHOSEN = 1000, 6


def is_right(group, counts):
    """One expert layer, with numbers whose sums bfloat16 holds exactly."""
    position, random = group.rank_in_group, torch.Generator().manual_seed(0)
    hidden, weights, ids = (
        torch.randint(-9, 9, (sum(counts), width), generator=random).to(group.device, dtype)
        for width, dtype in ((WIDTH, torch.bfloat16), (CHOSEN, torch.float32), (CHOSEN, torch.int32))
    )
    own = [tensor.split(counts)[position] for tensor in (hidden, weights, ids)]
    gathered = group.device_communicator.all_gatherv(own, counts)
    summed = group.device_communicator.reduce_scatterv(gathered[0] * (position + 1), counts)
    expected = [hidden, weights, ids, own[0] * sum(range(len(counts) + 1))]
    return all(map(torch.equal, [*gathered, summed], expected))


def take_part(orders, void, port):
    """A member: tries all steps in each group that it is told to meet, and repeats the last two until that is over."""
    device = torch.device("cuda", 0)
    torch.ones(1, device=device)
    store = TCPStore("127.0.0.1", port, is_master=False, timeout=timedelta(seconds=30))
    orders.send("ready")
    while (order := orders.recv()) is not None:
        position, members = order
        connections = nccl.NcclProcessGroup(PrefixStore(str(members), store), position, members, device, void.is_set)
        group = EpochGroup("ep", position, members, device)
        group.bind(connections, connections)
        orders.send([is_right(group, counts[:members]) for counts in COUNTS])
        threading.Thread(target=abort_when, args=(void, connections), daemon=True).start()
        with contextlib.suppress(PeerLost):
            for counts in itertools.cycle(COUNTS[-2:]):
                is_right(group, counts[:members])
        connections.close()
        orders.send(connections.abort_handle.wait(FREED_S))


@pytest.fixture
def members():
    with started_members(take_part) as started:
        yield started


def assert_right(members):
    for position, member in enumerate(members):
        member.pipe.send((position, len(members)))
    assert [member.receive(MET_S) for member in members] == [[True] * len(COUNTS)] * len(members)


def test_all_get_what_they_should_before_and_after_a_death(members):
    assert_right(members)
    victim, *survivors = members
    lose(victim, survivors)
    assert_right(survivors)
