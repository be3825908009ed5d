"""Weights go between the ranks of a real group in rounds of a bounded size."""

from __future__ import annotations

from itertools import chain

import pytest
import torch

from elastic_daemon.rank.distributed.expert_transfer import TENSOR_ALIGNMENT, ExpertTransfer
from tests.contract.rank.distributed.group_ranks import GroupRank, all_do, build, running

pytestmark = pytest.mark.contract

RANKS, ROUND = 4, 4096
PLANS = {
    "nothing": {},
    "one feeds all": {(0, peer): [3000, 3, 5000] for peer in (1, 2, 3)},
    "all feed one": {(peer, 3): [2500, 2500] for peer in (0, 1, 2)},
    "to itself, too": {(2, 2): [5000, 1], (0, 2): [9]},
    "two of four, unequal": {(1, 2): [1], (2, 1): [ROUND // 2, 0, 7 * ROUND + 1]},
}
"""Pairs of bytes in the tensors that go from one rank to another."""


def weights(pair, sizes):
    generator = torch.Generator().manual_seed(RANKS * pair[0] + pair[1])
    return [torch.randint(256, (2 * size,), generator=generator, dtype=torch.uint8) for size in sizes]


class Exchanging(GroupRank):
    def exchange(self, plan):
        """Whether all has come as it was sent, and the bytes sent in each collective."""
        group, sizes = self._groups.ep, []
        collective = group.device_group.alltoall_base

        def noted(output, tensor, *splits):
            sizes.append(tensor.nbytes)
            return collective(output, tensor, *splits)

        group.device_group.alltoall_base = noted
        own, ranks = group.rank_in_group, range(RANKS)
        sends = [weights((own, peer), plan.get((own, peer), [])) for peer in ranks]
        wanted = [weights((peer, own), plan.get((peer, own), [])) for peer in ranks]
        came = [[torch.zeros_like(one) for one in some] for some in wanted]
        most = max(sum(2 * sum(plan[pair]) for pair in plan if pair[0] == rank) for rank in ranks)
        transfers = ExpertTransfer(group, sum(one.nbytes for some in wanted for one in some), ROUND)
        arrived = transfers.exchange(sends, came, most)
        assert not any(one.any() for some in came for one in some), "a death may still come"
        arrived.commit()
        return all(map(torch.equal, chain(*came), chain(*wanted))), sizes


@pytest.mark.parametrize("plan", PLANS.values(), ids=PLANS)
def test_all_arrives_and_no_round_is_large(plan):
    with running() as ranks:
        group = ranks.spawn(RANKS, Exchanging)
        build(group, "rounds")
        same, sizes = zip(*all_do(group, "exchange", plan), strict=True)
    assert all(same)
    assert len({len(own) for own in sizes}) == 1, "all take part in each round"
    assert all(size <= ROUND + RANKS * TENSOR_ALIGNMENT for own in sizes for size in own)
