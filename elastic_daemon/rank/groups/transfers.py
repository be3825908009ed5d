"""Expert weights on their way between ranks, in rounds for which a full GPU has room.

A rank may send and receive gigabytes of one layer, and vLLM gives the KV cache what a step leaves free.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Sequence

import torch
from torch.distributed import ReduceOp
from vllm.distributed.eplb.eplb_communicator import EplbCommunicator

from elastic_daemon.rank.groups.epoch_groups import ALIGNMENT, EpochGroup, byte_view

ROUND_BYTES = 128 << 20
"""What a rank sends in one collective, and what it receives. Both take memory for as long."""


class EpochTransfers(EplbCommunicator):
    """Moves expert weights between ranks over the group of the current epoch.

    vLLM's communicators are bound to groups that torch knows globally, for good. What two ranks exchange is matched by
    order, so both sides must add it in the same one, which vLLM's plan ensures.
    """

    def __init__(self, group: EpochGroup, round_bytes: int = ROUND_BYTES) -> None:
        self._group = group
        self._round_bytes = round_bytes
        self.received_bytes = 0
        self._sends: dict[int, list[torch.Tensor]] = defaultdict(list)
        self._receives: dict[int, list[torch.Tensor]] = defaultdict(list)

    def add_send(self, tensors: list[torch.Tensor], dst_rank: int, expert_id: int) -> None:
        self._sends[dst_rank] += tensors

    def add_recv(self, tensors: list[torch.Tensor], src_rank: int, expert_id: int) -> None:
        self._receives[src_rank] += tensors

    def execute(self) -> None:
        """Complete all transfers. Raises PeerLost; what was to receive, vLLM's buffers, may hold anything then."""
        ranks = range(self._group.world_size)
        sends, receives = ([side.pop(rank, []) for rank in ranks] for side in (self._sends, self._receives))
        sent, received = (sum(map(_size, side)) for side in (sends, receives))
        most = torch.tensor([max(sent, received)], dtype=torch.int64, device="cpu")
        torch.distributed.all_reduce(most, op=ReduceOp.MAX, group=self._group.cpu_group)
        rounds = -(-int(most) // self._round_bytes)
        outgoing, incoming = ([_shares(tensors, rounds) for tensors in side] for side in (sends, receives))
        for _ in range(rounds):
            self._exchange([next(shares) for shares in outgoing], [next(shares) for shares in incoming])
        self.received_bytes += received

    def _exchange(self, outgoing: Sequence[list[torch.Tensor]], incoming: Sequence[list[torch.Tensor]]) -> None:
        """Bytes for each rank, and room for those of each."""
        nothing = torch.empty(0, dtype=torch.uint8, device=self._group.device)
        packed = torch.cat([nothing, *(part for parts in outgoing for part in parts)])
        splits = [[_size(parts) for parts in side] for side in (incoming, outgoing)]
        received = nothing.new_empty(sum(splits[0]))
        self._group.device_group.alltoall_base(received, packed, *splits).wait()
        self._group.device_group.synchronize()
        start = 0
        for parts in incoming:
            for part in parts:
                part.copy_(received[start : start + len(part)])
                start += len(part)


def _size(tensors: Sequence[torch.Tensor]) -> int:
    return sum(tensor.nbytes for tensor in tensors)


def _shares(tensors: Sequence[torch.Tensor], rounds: int) -> Iterator[list[torch.Tensor]]:
    """Views of the bytes of contiguous tensors, for one round after the other. Sender and receiver cut alike."""
    share = -(-_size(tensors) // (rounds * ALIGNMENT)) * ALIGNMENT
    left = [byte_view(tensor) for tensor in reversed(tensors)]
    for _ in range(rounds):
        parts, room = [], share
        while left and room:
            part = left.pop()
            if len(part) > room:
                left.append(part[room:])
                part = part[:room]
            parts.append(part)
            room -= len(part)
        yield parts
