"""Weights go between the ranks of a real group in rounds of a bounded size."""

from __future__ import annotations

import pytest
import torch

from elastic_daemon.rank.groups.transfers import ALIGNMENT, EpochTransfers
from tests.contract.group_ranks import GroupRank, all_do, build, running

pytestmark = pytest.mark.contract

RANKS, ROUND = 4, 4096
PLANS = {
    "nothing": {},
    "one feeds all": {(0, peer): [3000, 3, 5000] for peer in (1, 2, 3)},
    "all feed one": {(peer, 3): [2500, 2500] for peer in (0, 1, 2)},
    "two of four, unequal": {(1, 2): [1], (2, 1): [ROUND // 2, 0, 7 * ROUND + 1]},
}
"""Elements of the tensors that go from one rank to another."""


def weights(pair, sizes):
    generator = torch.Generator().manual_seed(RANKS * pair[0] + pair[1])
    return [torch.randn(size, generator=generator).to(torch.bfloat16) for size in sizes]


class Exchanging(GroupRank):
    def exchange(self, plan):
        """Whether all has come as it was sent, the bytes that came, and the most of each collective."""
        group, sizes, came = self._groups.ep, [], {}
        collective = group.device_group.alltoall_base

        def noted(output, tensor, *splits):
            sizes.append(max(output.nbytes, tensor.nbytes))
            return collective(output, tensor, *splits)

        group.device_group.alltoall_base = noted
        transfers = EpochTransfers(group, ROUND)
        for (source, target), elements in plan.items():
            if source == group.rank_in_group:
                transfers.add_send(weights((source, target), elements), target, 0)
            if target == group.rank_in_group:
                came[source, target] = [torch.zeros(size, dtype=torch.bfloat16) for size in elements]
                transfers.add_recv(came[source, target], source, 0)
        transfers.execute()
        transfers.execute()  # nothing is left
        same = all(all(map(torch.equal, got, weights(pair, plan[pair]))) for pair, got in came.items())
        return same, transfers.received_bytes, sizes


@pytest.mark.parametrize("plan", PLANS.values(), ids=PLANS)
def test_all_arrives_and_no_round_is_large(plan):
    with running() as ranks:
        group = ranks.spawn(RANKS, Exchanging)
        build(group, "rounds")
        same, received, sizes = zip(*all_do(group, "exchange", plan), strict=True)
    assert all(same)
    assert list(received) == [sum(2 * sum(plan[pair]) for pair in plan if pair[1] == rank) for rank in range(RANKS)]
    assert len({len(own) for own in sizes}) == 1, "all take part in each round"
    assert all(size <= ROUND + RANKS * ALIGNMENT for own in sizes for size in own)
