"""How bytes of files get to a device: threads read them into pinned memory, from which a GPU takes them by itself.

Processors set the pace, and the threads share the GIL. So these do nothing but read, in few calls, and ahead of the
main thread. Straight from a mapped file a GPU would take a tenth as much in a second, and wait for each page.
"""

from __future__ import annotations

import os
from collections import deque
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from itertools import chain, tee

import torch

from elastic_daemon.model_size.extents import Extent
from watchdog.threads import ThreadsOrCaller

READERS = 12
"""At most: each keeps a core busy, and memory is busy with these."""
FEWEST_READERS = 4
"""However many ranks there are: not all are on this host, and not all load."""
PIECES, PIECE_BYTES = 21, 12 << 20
"""torch pins a power of two: 256 MiB."""
ALIGNMENT = 16
"""Of an extent on the device, so that it can hold any type."""

Reads = list[tuple[int, Extent]]
"""Each with its place in memory."""


@dataclass(frozen=True)
class _Layout:
    """Extents one behind the other, in `size` bytes."""

    places: dict[Extent, int]
    size: int

    @classmethod
    def of(cls, extents: Iterable[Extent]) -> _Layout:
        places, size = {}, 0
        for extent in sorted(set(extents), key=lambda extent: (extent.path, extent.first)):
            places[extent] = size
            size += extent.size + -extent.size % ALIGNMENT
        return cls(places, size)

    def pieces(self, piece_bytes: int) -> Iterator[Reads]:
        runs = self._runs()
        for start in range(0, self.size, piece_bytes):
            reads = []
            for place, run in runs:
                first, end = max(place, start), min(place + run.size, start + piece_bytes)
                if first < end:
                    reads.append((first - start, Extent(run.path, run.first + first - place, end - first)))
            yield reads

    def _runs(self) -> Reads:
        """Neighbours both in their file and in memory are read as one."""
        runs: Reads = []
        for extent, place in self.places.items():
            start, last = runs[-1] if runs else (0, None)
            if last and last.path == extent.path and last.size == extent.first - last.first == place - start:
                runs[-1] = start, Extent(last.path, last.first, last.size + extent.size)
            else:
                runs.append((place, extent))
        return runs


class _Piece:
    """Host memory that a reader fills and the device empties, in turn."""

    def __init__(self, memory: torch.Tensor, device: torch.device) -> None:
        self._memory, self._bytes = memory, memoryview(memory.numpy())
        self._taken = torch.cuda.Event(blocking=True) if device.type == "cuda" else None

    def fill(self, reads: Reads) -> set[str]:
        """Returns the files that could not be read."""
        if self._taken is not None:
            self._taken.synchronize()
        return {extent.path for place, extent in reads if not _read(extent, self._bytes[place : place + extent.size])}

    def send(self, target: torch.Tensor) -> None:
        target.copy_(self._memory[: len(target)], non_blocking=True)
        if self._taken is not None:
            self._taken.record()


def _read(extent: Extent, into: memoryview) -> bool:
    done = 0
    try:
        file = os.open(extent.path, os.O_RDONLY)
        try:
            while done < extent.size and (more := os.preadv(file, [into[done:]], extent.first + done)):
                done += more
        finally:
            os.close(file)
    except OSError:
        return False
    return done == extent.size


class Staging:
    """Belongs to a rank for as long as it lives: to pin memory takes longer than to fill it."""

    def __init__(self, expert_bytes: int, device: torch.device, processes: int) -> None:
        """`processes`: that a loss leaves. They load at once, and more readers than cores slow all of them down."""
        cores = len(os.sched_getaffinity(0))
        self._readers = min(READERS, cores, max(FEWEST_READERS, -(-cores // processes)))
        self._piece_bytes = min(PIECE_BYTES, expert_bytes)
        memory = torch.empty((PIECES, self._piece_bytes), dtype=torch.uint8, pin_memory=device.type == "cuda")
        self._pieces = [_Piece(own, device) for own in memory]
        self._device = device

    def bring(self, batches: Iterable[Iterable[Extent]]) -> Iterator[dict[Extent, torch.Tensor]]:
        """The bytes of one batch after the other, for the current stream of the device. Those of a file that cannot be
        read are left out. Later batches are asked for and read meanwhile."""
        layouts, ahead = tee(map(_Layout.of, batches))
        unread = chain.from_iterable(layout.pieces(self._piece_bytes) for layout in ahead)
        with ThreadsOrCaller(self._readers, "staging") as readers:
            first = zip(self._pieces, unread, strict=False)
            filling = deque((piece, readers.submit(piece.fill, reads)) for piece, reads in first)
            for layout in layouts:
                there = torch.empty(layout.size, dtype=torch.uint8, device=self._device)
                failed: set[str] = set()
                for start in range(0, layout.size, self._piece_bytes):
                    piece, filled = filling.popleft()
                    failed |= filled.result()
                    piece.send(there[start : start + self._piece_bytes])
                    if (reads := next(unread, None)) is not None:
                        filling.append((piece, readers.submit(piece.fill, reads)))
                yield {it: there[at : at + it.size] for it, at in layout.places.items() if it.path not in failed}
