"""How copies of experts get from host memory into the slots of a GPU: several at once, by pinned memory.

A file is read into memory that the device reads by itself. Meanwhile the device takes the one before. Straight from
the mapped file it would take half as much in a second, and wait for each page. Processors set the pace, so the device
checks the experts, when they are in their slots.
"""

from __future__ import annotations

import os
from concurrent.futures import ThreadPoolExecutor
from queue import SimpleQueue

import torch

from elastic_daemon.errors import HostCopyUnusable
from elastic_daemon.host.expert_copies import DAMAGED, HostCopies, Weights, digests_of_sums
from elastic_daemon.rank.experts.expert_slots import ExpertSlots, SlotContent

LANES = 12
"""At most: each keeps a core busy, and memory is busy with these."""
FEWEST_LANES = 4
"""However many ranks there are: not all are on this host, and not all load."""
PINNED_BYTES = 512 << 20
"""For all lanes of a rank, and for one at least."""


class _Lane:
    """Two pieces of pinned memory: the device takes an expert from one while the next is read into the other."""

    def __init__(self, pieces: torch.Tensor, device: torch.device) -> None:
        self._pieces = pieces
        self._stream = torch.cuda.Stream(device)
        self._taken = [torch.cuda.Event(blocking=True) for _ in pieces]
        self._turn = 0

    def bring(self, slots: ExpertSlots, copies: HostCopies, content: SlotContent) -> bytes:
        """Returns the digest that the sums of the slot must have."""
        self._turn = (self._turn + 1) % len(self._pieces)
        self._taken[self._turn].synchronize()
        like = slots.row(content.layer, content.slot)
        weights, digest = copies.read_unchecked(content.layer, content.expert, like, self._pieces[self._turn])
        with torch.cuda.stream(self._stream):
            slots.fill(content, weights)
            self._taken[self._turn].record()
        return digest

    def finish(self) -> None:
        self._stream.synchronize()


class Staging:
    """Belongs to a rank on a GPU for as long as it lives: to pin memory takes longer than to fill it."""

    def __init__(self, expert_bytes: int, device: torch.device, processes: int) -> None:
        """`processes`: that a loss leaves. They load at once, and more lanes than cores slow all of them down."""
        cores = len(os.sched_getaffinity(0))
        lanes = min(LANES, cores, max(FEWEST_LANES, cores // processes), max(1, PINNED_BYTES // (2 * expert_bytes)))
        pinned = torch.empty((lanes, 2, expert_bytes), dtype=torch.uint8, pin_memory=True)
        self._lanes = [_Lane(pieces, device) for pieces in pinned]
        self._device = device

    def bring(
        self, slots: ExpertSlots, copies: HostCopies, contents: list[SlotContent]
    ) -> list[int | HostCopyUnusable]:
        """Fill slots from host memory. Returns the bytes written for each, or why its copy is not usable: the
        slot may hold anything then."""
        free: SimpleQueue[_Lane] = SimpleQueue()
        for lane in self._lanes:
            free.put(lane)

        def bring(content: SlotContent) -> bytes | HostCopyUnusable:
            lane = free.get()
            try:
                return lane.bring(slots, copies, content)
            except HostCopyUnusable as error:
                return error
            finally:
                free.put(lane)

        with ThreadPoolExecutor(len(self._lanes), "host-copies") as threads:
            brought = list(threads.map(bring, contents))
        for lane in self._lanes:
            lane.finish()
        rows = [slots.row(content.layer, content.slot) for content in contents]
        return list(map(_judged, rows, brought, digests_of_sums(rows)))


def _judged(weights: Weights, expected: bytes | HostCopyUnusable, found: bytes) -> int | HostCopyUnusable:
    if isinstance(expected, HostCopyUnusable):
        return expected
    return sum(part.nbytes for part in weights.values()) if found == expected else HostCopyUnusable(DAMAGED)
