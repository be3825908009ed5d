"""Loads that need none of the model's code: copies in host memory, and experts of the checkpoint in proven ways.

How bytes of files get to a device: threads read them into pinned memory, from which a GPU takes them by itself.

Processors set the pace, and the threads share the GIL. So these do nothing but read, in few calls, and ahead of the
main thread. Straight from a mapped file a GPU would take a tenth as much in a second, and wait for each page.
"""

from __future__ import annotations

import contextlib
import os
import time
from collections import deque
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import chain, tee

import structlog
import torch

from elastic_daemon.checkpoint.expert_copies import (
    DIGEST_MISMATCH,
    HostCopies,
    expert_checksums,
    hash_checksums,
    unpack_weights,
)
from elastic_daemon.errors import HostCopyUnusable
from elastic_daemon.model_size.safetensors_io import Extent, read_ahead, uncached_extents
from elastic_daemon.placement import IntArray
from elastic_daemon.rank.experts.checkpoint import RawExpert, TensorRole
from elastic_daemon.rank.experts.load_plans import (
    PermutationLoadPlan,
    ReplayLoadPlan,
    build_permutation_plans,
    build_replay_plans,
)
from elastic_daemon.rank.experts.slots import ExpertSlots, SlotAssignment, group_by_layer
from elastic_daemon.vllm_compat.checkpoint.identity import CheckpointChangedError
from elastic_daemon.vllm_compat.rank_plan import verify_checkpoint_file
from watchdog.system.threads import CallerRunsExecutor

MAX_READER_THREADS = 12
"""At most: each keeps a core busy, and memory is busy with these."""
MIN_READER_THREADS = 4
"""However many ranks there are: not all are on this host, and not all load."""
NUM_PINNED_BUFFERS, PINNED_BUFFER_BYTES = 21, 12 << 20
"""torch pins a power of two: 256 MiB."""
EXTENT_ALIGNMENT = 16
"""Of an extent on the device, so that it can hold any type."""

ReadList = list[tuple[int, Extent]]
"""Each with its place in memory."""


@dataclass(frozen=True)
class _BatchLayout:
    """Extents one behind the other, in `size` bytes."""

    offsets: dict[Extent, int]
    size: int

    @classmethod
    def from_extents(cls, extents: Iterable[Extent]) -> _BatchLayout:
        places, size = {}, 0
        for extent in sorted(set(extents), key=lambda extent: (extent.path, extent.offset)):
            places[extent] = size
            size += extent.size + -extent.size % EXTENT_ALIGNMENT
        return cls(places, size)

    def split_reads(self, buffer_bytes: int) -> Iterator[ReadList]:
        runs = self._coalesce()
        for start in range(0, self.size, buffer_bytes):
            reads = []
            for place, run in runs:
                first, end = max(place, start), min(place + run.size, start + buffer_bytes)
                if first < end:
                    reads.append((first - start, Extent(run.path, run.offset + first - place, end - first)))
            yield reads

    def _coalesce(self) -> ReadList:
        """Neighbours both in their file and in memory are read as one."""
        runs: ReadList = []
        for extent, place in self.offsets.items():
            start, last = runs[-1] if runs else (0, None)
            if last and last.path == extent.path and last.size == extent.offset - last.offset == place - start:
                runs[-1] = start, Extent(last.path, last.offset, last.size + extent.size)
            else:
                runs.append((place, extent))
        return runs


class _PinnedBuffer:
    """Host memory that a reader fills and the device empties, in turn."""

    def __init__(self, memory: torch.Tensor, device: torch.device) -> None:
        self._memory, self._bytes = memory, memoryview(memory.numpy())
        self._copied_event = torch.cuda.Event(blocking=True) if device.type == "cuda" else None

    def fill(self, reads: ReadList) -> set[str]:
        """Returns the files that could not be read."""
        if self._copied_event is not None:
            self._copied_event.synchronize()
        return {
            extent.path for place, extent in reads if not _read_extent(extent, self._bytes[place : place + extent.size])
        }

    def copy_to(self, target: torch.Tensor) -> None:
        target.copy_(self._memory[: len(target)], non_blocking=True)
        if self._copied_event is not None:
            self._copied_event.record()


def _read_extent(extent: Extent, into: memoryview) -> bool:
    done = 0
    try:
        file = os.open(extent.path, os.O_RDONLY)
        try:
            while done < extent.size and (more := os.preadv(file, [into[done:]], extent.offset + done)):
                done += more
        finally:
            os.close(file)
    except OSError:
        return False
    return done == extent.size


class StagingReader:
    """Belongs to a rank for as long as it lives: to pin memory takes longer than to fill it."""

    def __init__(self, expert_bytes: int, device: torch.device, num_processes: int) -> None:
        """`processes`: that a loss leaves. They load at once, and more readers than cores slow all of them down."""
        cores = len(os.sched_getaffinity(0))
        self._num_readers = min(MAX_READER_THREADS, cores, max(MIN_READER_THREADS, -(-cores // num_processes)))
        self._buffer_bytes = min(PINNED_BUFFER_BYTES, expert_bytes)
        memory = torch.empty(
            (NUM_PINNED_BUFFERS, self._buffer_bytes), dtype=torch.uint8, pin_memory=device.type == "cuda"
        )
        self._buffers = [_PinnedBuffer(own, device) for own in memory]
        self._device = device

    def read_batches(self, batches: Iterable[Iterable[Extent]]) -> Iterator[dict[Extent, torch.Tensor]]:
        """The bytes of one batch after the other, for the current stream of the device. Those of a file that cannot be
        read are left out. Later batches are asked for and read meanwhile."""
        layouts, ahead = tee(map(_BatchLayout.from_extents, batches))
        unread = chain.from_iterable(layout.split_reads(self._buffer_bytes) for layout in ahead)
        with CallerRunsExecutor(self._num_readers, "staging") as readers:
            first = zip(self._buffers, unread, strict=False)
            filling = deque((piece, readers.submit(piece.fill, reads)) for piece, reads in first)
            for layout in layouts:
                there = torch.empty(layout.size, dtype=torch.uint8, device=self._device)
                failed: set[str] = set()
                for start in range(0, layout.size, self._buffer_bytes):
                    piece, filled = filling.popleft()
                    failed |= filled.result()
                    piece.copy_to(there[start : start + self._buffer_bytes])
                    if (reads := next(unread, None)) is not None:
                        filling.append((piece, readers.submit(piece.fill, reads)))
                yield {it: there[at : at + it.size] for it, at in layout.offsets.items() if it.path not in failed}


log = structlog.get_logger(__name__)

BATCH_BYTES = 64 << 20
"""Of the experts that wait for their slots on the device, and one at least."""
MAX_CPU_REPLAY_BYTES = 2 << 20
"""The model's code takes a mapped file as it is. On CPU, to read a larger expert first costs more than that code."""
COLD_READ_THRESHOLD_S = 0.1
"""A batch that takes longer may have come from a disk. It may also have waited for something else."""


class DirectLoader:
    """Of one process. `ways`: of the layers that have one."""

    def __init__(
        self, slots: ExpertSlots, staging: StagingReader, plans: Mapping[int, PermutationLoadPlan | ReplayLoadPlan]
    ) -> None:
        self._slots, self._staging, self.plans = slots, staging, plans
        self._batch_size = max(1, BATCH_BYTES // slots.expert_bytes)

    @classmethod
    def create(cls, slots: ExpertSlots, expert_map: IntArray, num_processes: int) -> DirectLoader:
        """Does now what a recovery would wait for. Needs the current vLLM config to be set."""
        started = time.monotonic()
        staging = StagingReader(slots.expert_bytes, slots.device, num_processes)
        held = [SlotAssignment(layer, int(row.argmax()), int(row.max())) for layer, row in enumerate(expert_map)]
        recipes: Mapping[int, PermutationLoadPlan] = {}
        calls: Mapping[int, ReplayLoadPlan] = {}
        with contextlib.suppress(torch.OutOfMemoryError):  # it takes room for eight experts, and the loaders for fewer
            recipes = build_permutation_plans(slots, _read_samples(slots, staging, held))
        if slots.device.type != "cpu" or slots.expert_bytes <= MAX_CPU_REPLAY_BYTES:
            with contextlib.suppress(torch.OutOfMemoryError):
                calls = build_replay_plans(
                    slots, _read_samples(slots, staging, [it for it in held if it.layer not in recipes])
                )
        if slots.device.type == "cuda":
            torch.cuda.empty_cache()  # NCCL may need that room
            # torch keeps this for two batches. After a death the driver is busy, and slow to hand out memory.
            torch.empty(2 * BATCH_BYTES, dtype=torch.uint8, device=slots.device)
        hash_checksums([expert_checksums(slots.get_slot_weights(0, 0))] * 2)  # its kernels are loaded
        seconds = round(time.monotonic() - started, 3)
        log.info(
            "loads_prepared", layers=len(expert_map), without_loaders=len(recipes), by_calls=len(calls), seconds=seconds
        )
        return cls(slots, staging, {**recipes, **calls})

    def load_from_host_copies(
        self, copies: HostCopies, contents: Sequence[SlotAssignment]
    ) -> list[int | HostCopyUnusable]:
        """Returns the bytes written for each, or why its copy is not usable: the slot may hold anything then.

        Processors set the pace, so the device checks the experts, when they are in their slots.
        """
        rows = {content: self._slots.get_slot_weights(content.layer, content.slot) for content in contents}
        outcome: dict[SlotAssignment, int | HostCopyUnusable] = {}
        digests: dict[SlotAssignment, bytes] = {}
        sums: dict[SlotAssignment, torch.Tensor] = {}

        def locate(batch: Sequence[SlotAssignment]) -> dict[SlotAssignment, Extent]:
            found = {}
            for content in batch:
                try:
                    found[content], digests[content] = copies.locate(content.layer, content.expert, rows[content])
                except HostCopyUnusable as error:
                    outcome[content] = error
            return found

        located, ahead = tee(map(locate, self._batches(contents)))
        for batch, read in zip(located, self._staging.read_batches(batch.values() for batch in ahead), strict=True):
            self._slots.on_progress()
            for content, extent in batch.items():
                if extent in read:
                    outcome[content] = self._slots.fill(content, unpack_weights(read[extent], rows[content]))
                    sums[content] = expert_checksums(rows[content])
                else:
                    outcome[content] = HostCopyUnusable("it could not be read to its end")
        for content, digest in zip(sums, hash_checksums([*sums.values()]), strict=True):
            if digest != digests[content]:
                outcome[content] = HostCopyUnusable(DIGEST_MISMATCH)
        return [outcome[content] for content in contents]

    def load_from_checkpoint(
        self, contents: Sequence[SlotAssignment], written: dict[SlotAssignment, int] | None = None
    ) -> dict[SlotAssignment, int]:
        """Returns the bytes written for each that it could load, which `written` gets as it goes. The others are for
        the model's code. Needs the current vLLM config to be set. Raises CheckpointChanged."""
        wheres = {content: self._slots.locate(content) for content in contents if content.layer in self.plans}
        plain = {it: where for it, where in wheres.items() if tuple(where) == self.plans[it.layer].roles}
        batches = list(self._batches([*plain]))
        extents = [[extent for content in batch for extent in plain[content].values()] for batch in batches]
        written = {} if written is None else written
        for batch, read in zip(batches, self._read_checkpoint(extents), strict=True):
            self._slots.on_progress()
            for layer, some in group_by_layer(batch).items():
                stored = {it: {role: read[extent] for role, extent in plain[it].items()} for it in some}
                self.plans[layer].fill(self._slots, stored)
                written |= dict.fromkeys(some, self._slots.get_expert_bytes(layer))
        return written

    def _read_checkpoint(self, batches: Sequence[Sequence[Extent]]) -> Iterator[Mapping[Extent, torch.Tensor]]:
        """To ask the disk for all at once takes time also where the page cache has it, and not all file systems say
        whether it has. So a slow batch comes first."""
        for path in {extent.path for batch in batches for extent in batch}:
            verify_checkpoint_file(path)
        cached, since = True, time.monotonic()
        for done, read in enumerate(self._staging.read_batches(batches), 1):
            for path in {extent.path for extent in batches[done - 1]}:
                verify_checkpoint_file(path)  # it may have been replaced while it was read
            if unread := [extent.path for extent in batches[done - 1] if extent not in read]:
                raise CheckpointChangedError(f"the checkpoint cannot be read: {unread[0]}: a read has failed")
            if cached and time.monotonic() - since > COLD_READ_THRESHOLD_S:
                cached = False
                read_ahead(
                    self._slots.with_progress(uncached_extents(extent for batch in batches[done:] for extent in batch))
                )
            yield read
            since = time.monotonic()

    def _batches(self, contents: Sequence[SlotAssignment]) -> Iterator[Sequence[SlotAssignment]]:
        return (contents[first : first + self._batch_size] for first in range(0, len(contents), self._batch_size))


def _read_samples(
    slots: ExpertSlots, staging: StagingReader, held: Sequence[SlotAssignment]
) -> Iterator[tuple[SlotAssignment, RawExpert]]:
    """Those that can be read, with their bytes in the checkpoint."""
    wheres = [slots.locate(content) for content in held]
    for content, where, read in zip(held, wheres, staging.read_batches(it.values() for it in wheres), strict=True):
        if (stored := _assemble_expert(where, read)) is not None:
            yield content, stored


def _assemble_expert(extents: Mapping[TensorRole, Extent], read: Mapping[Extent, torch.Tensor]) -> RawExpert | None:
    """None unless all of an expert was read."""
    stored = {role: read[extent] for role, extent in extents.items() if extent in read}
    return stored if len(stored) == len(extents) else None
