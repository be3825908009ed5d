"""Expert transfers in a real group arrive intact, in rounds of bounded size."""

from itertools import chain

import pytest
import torch

from elastic_daemon.rank.distributed.expert_transfer import TENSOR_ALIGNMENT, ExpertTransfer
from tests.contract.rank.distributed.group_ranks import GroupRank, all_do, build, running

pytestmark = [pytest.mark.contract, pytest.mark.long]

RANKS, ROUND_BYTES = 4, 4096
PLANS = {
    "nothing": {},
    "one feeds all": {(0, peer): [3000, 3, 5000] for peer in (1, 2, 3)},
    "all feed one": {(peer, 3): [2500, 2500] for peer in (0, 1, 2)},
    "to itself, too": {(2, 2): [5000, 1], (0, 2): [9]},
    "two of four, unequal": {(1, 2): [1], (2, 1): [ROUND_BYTES // 2, 0, 7 * ROUND_BYTES + 1]},
}
"""For each (sender, receiver), the sizes of its tensors in 2-byte elements."""


def weights(pair, sizes):
    generator = torch.Generator().manual_seed(RANKS * pair[0] + pair[1])
    return [torch.randint(256, (2 * size,), generator=generator, dtype=torch.uint8) for size in sizes]


class TransferRank(GroupRank):
    def exchange(self, plan):
        """Return whether all data arrived intact, and the bytes sent in each collective."""
        group, sizes = self._groups.ep, []
        collective = group.device_group.alltoall_base

        def recording(output, tensor, *splits):
            sizes.append(tensor.nbytes)
            return collective(output, tensor, *splits)

        group.device_group.alltoall_base = recording
        own_rank, ranks = group.rank_in_group, range(RANKS)
        sends = [weights((own_rank, peer), plan.get((own_rank, peer), [])) for peer in ranks]
        expected = [weights((peer, own_rank), plan.get((peer, own_rank), [])) for peer in ranks]
        receives = [[torch.zeros_like(part) for part in tensors] for tensors in expected]
        max_send_bytes = max(sum(2 * sum(plan[pair]) for pair in plan if pair[0] == rank) for rank in ranks)
        transfer = ExpertTransfer(group, sum(part.nbytes for tensors in expected for part in tensors), ROUND_BYTES)
        received = transfer.exchange(sends, receives, max_send_bytes)
        assert not any(part.any() for tensors in receives for part in tensors), "nothing is written before the commit"
        received.commit()
        return all(torch.equal(*pair) for pair in zip(chain(*receives), chain(*expected), strict=True)), sizes


@pytest.mark.parametrize("plan", PLANS.values(), ids=PLANS)
def test_transfer_is_complete_and_rounds_are_bounded(plan):
    with running() as ranks:
        group = ranks.spawn(RANKS, TransferRank)
        build(group, "rounds")
        intact, sizes = zip(*all_do(group, "exchange", plan), strict=True)
    assert all(intact)
    assert len({len(rounds) for rounds in sizes}) == 1, "all ranks take part in every round"
    assert all(size <= ROUND_BYTES + RANKS * TENSOR_ALIGNMENT for rounds in sizes for size in rounds)
