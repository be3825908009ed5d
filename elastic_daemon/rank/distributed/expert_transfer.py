"""Expert weights on their way between ranks, in rounds for which a full GPU has room.

A rank may send and receive gigabytes of one layer, and vLLM gives the KV cache what a step leaves free.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass

import torch

from elastic_daemon.rank.distributed.epoch_groups import TENSOR_ALIGNMENT, EpochGroup

ROUND_BYTES = 128 << 20
"""What a rank sends in one collective. That takes memory for as long."""

TensorsByRank = Sequence[Sequence[torch.Tensor]]
"""Vectors of bytes for each rank of the group, this one included."""


@dataclass(frozen=True)
class ReceivedWeights:
    """Bytes that wait in the spare memory, and where each piece of them belongs."""

    sources: Sequence[torch.Tensor]
    destinations: Sequence[torch.Tensor]

    def commit(self) -> None:
        """Needs no peer, so that no death cuts it short."""
        if self.destinations:  # in one launch: the GPU waits for the host here
            torch._foreach_copy_(list(self.destinations), list(self.sources))


class ExpertTransfer:
    """Moves expert weights between ranks over the group of the current epoch, as bytes: layers may differ in format.

    vLLM's communicators are bound to groups that torch knows globally, for good.
    """

    def __init__(self, group: EpochGroup, buffer_bytes: int, round_bytes: int = ROUND_BYTES) -> None:
        """`buffer_bytes`: the most that this rank is ever to get in one exchange."""
        self._group = group
        self._round_bytes = round_bytes
        self._recv_buffer = torch.empty(buffer_bytes, dtype=torch.uint8, device=group.device)
        pieces, places = self._recv_buffer.new_zeros((2, 2, TENSOR_ALIGNMENT))
        ReceivedWeights(pieces.unbind(), places.unbind()).commit()  # or clients would wait while a GPU loads its kernel

    def exchange(self, sends: TensorsByRank, receives: TensorsByRank, max_send_bytes: int) -> ReceivedWeights:
        """With all other ranks. Nothing is written to `receives` yet. Raises PeerLost.

        What two ranks exchange is matched by order. `most`: the bytes of the rank that sends most, as all know them.
        """
        rounds = -(-max_send_bytes // self._round_bytes)
        outgoing, incoming = ([_split_into_rounds(tensors, rounds) for tensors in side] for side in (sends, receives))
        places: list[torch.Tensor] = []
        filled = 0
        for _ in range(rounds):
            sent, received = ([next(shares) for shares in side] for side in (outgoing, incoming))
            splits = [[total_bytes(parts) for parts in side] for side in (received, sent)]
            packed = torch.cat([self._recv_buffer[:0], *(part for parts in sent for part in parts)])
            room = self._recv_buffer.narrow(0, filled, sum(splits[0]))
            self._group.device_group.alltoall_base(room, packed, *splits).wait()
            del packed  # before the next one is made
            places += [part for parts in received for part in parts]
            filled += len(room)
        pieces = self._recv_buffer[:filled].split_with_sizes([place.nbytes for place in places])
        self._group.device_group.synchronize()
        return ReceivedWeights(pieces, places)


def total_bytes(tensors: Sequence[torch.Tensor]) -> int:
    return sum(tensor.nbytes for tensor in tensors)


def _split_into_rounds(tensors: Sequence[torch.Tensor], rounds: int) -> Iterator[list[torch.Tensor]]:
    """Views of vectors of bytes, for one round after the other. Sender and receiver cut alike."""
    share = -(-total_bytes(tensors) // (rounds * TENSOR_ALIGNMENT)) * TENSOR_ALIGNMENT
    left = list(reversed(tensors))
    for _ in range(rounds):
        parts, room = [], share
        while left and room:
            part = left.pop()
            if part.nbytes > room:
                left.append(part[room:])
                part = part[:room]
            parts.append(part)
            room -= part.nbytes
        yield parts
