"""Transfers expert weights between ranks, in rounds that fit on a full GPU.

A rank may send and receive gigabytes for one layer, and vLLM gives all memory that a step leaves free to the KV cache.
"""

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass

import torch

from elastic_daemon.rank.distributed.epoch_groups import TENSOR_ALIGNMENT, EpochGroup

ROUND_BYTES = 128 << 20  # the most that a rank sends in one collective, and so the size of its send buffer

TensorsByRank = Sequence[Sequence[torch.Tensor]]  # flat byte tensors for each rank, including this one


@dataclass(frozen=True)
class ReceivedWeights:
    """Weights that wait in the receive buffer, and their destinations."""

    sources: Sequence[torch.Tensor]
    destinations: Sequence[torch.Tensor]

    def get_received(self, targets: Iterable[torch.Tensor]) -> list[torch.Tensor]:
        """Return the bytes that wait for each of these tensors of `receives`. One that came in parts is copied."""
        by_address = {target.data_ptr(): source for source, target in zip(self.sources, self.destinations, strict=True)}
        received = []
        for target in targets:
            parts = [by_address[target.data_ptr()]]
            while (size := total_bytes(parts)) < target.nbytes:
                parts.append(by_address[target.data_ptr() + size])
            received.append(parts[0] if len(parts) == 1 else torch.cat(parts))
        return received

    def commit(self) -> None:
        """Copy the weights to their destinations. This involves no peer, so a peer's failure cannot interrupt it."""
        if self.destinations:  # in one launch, because the GPU is idle until then
            torch._foreach_copy_(list(self.destinations), list(self.sources))


class ExpertTransfer:
    """Moves expert weights over the current epoch's group, as raw bytes, because layers may differ in format.

    vLLM's EPLB communicators are permanently bound to torch's global process groups. `buffer_bytes` is the most that
    this rank can receive in one exchange.
    """

    def __init__(self, group: EpochGroup, buffer_bytes: int, round_bytes: int = ROUND_BYTES) -> None:
        self._group = group
        self._round_bytes = round_bytes
        self._recv_buffer = torch.empty(buffer_bytes, dtype=torch.uint8, device=group.device)
        sources, destinations = self._recv_buffer.new_zeros((2, 2, TENSOR_ALIGNMENT))
        ReceivedWeights(sources.unbind(), destinations.unbind()).commit()  # load the kernel before clients wait for it

    def exchange(self, sends: TensorsByRank, receives: TensorsByRank, max_send_bytes: int) -> ReceivedWeights:
        """Exchange weights with all ranks. `receives` is written only when the result is committed. Raises PeerLost.

        Sends and receives are matched by order. `max_send_bytes` is the largest total of any sender, on all ranks.
        """
        rounds = -(-max_send_bytes // self._round_bytes)
        outgoing, incoming = ([_split_into_rounds(tensors, rounds) for tensors in side] for side in (sends, receives))
        destinations: list[torch.Tensor] = []
        filled = 0
        for _ in range(rounds):
            sent, received = ([next(shares) for shares in side] for side in (outgoing, incoming))
            splits = [[total_bytes(parts) for parts in side] for side in (received, sent)]
            packed = torch.cat([self._recv_buffer[:0], *(part for parts in sent for part in parts)])
            output = self._recv_buffer.narrow(0, filled, sum(splits[0]))
            self._group.device_group.alltoall_base(output, packed, *splits).wait()
            del packed  # before the next round allocates its own
            destinations += [part for parts in received for part in parts]
            filled += len(output)
        sources = self._recv_buffer[:filled].split_with_sizes([part.nbytes for part in destinations])
        self._group.device_group.synchronize()
        return ReceivedWeights(sources, destinations)


def total_bytes(tensors: Sequence[torch.Tensor]) -> int:
    return sum(tensor.nbytes for tensor in tensors)


def _split_into_rounds(tensors: Sequence[torch.Tensor], rounds: int) -> Iterator[list[torch.Tensor]]:
    """Yield the views of `tensors` to transfer in each round. Sender and receiver split identically."""
    share = -(-total_bytes(tensors) // (rounds * TENSOR_ALIGNMENT)) * TENSOR_ALIGNMENT
    remaining = list(reversed(tensors))
    for _ in range(rounds):
        parts, capacity = [], share
        while remaining and capacity:
            part = remaining.pop()
            if part.nbytes > capacity:
                remaining.append(part[capacity:])
                part = part[:capacity]
            parts.append(part)
            capacity -= part.nbytes
        yield parts
