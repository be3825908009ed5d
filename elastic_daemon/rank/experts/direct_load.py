"""Loads experts without the model's code: from host copies, or from the checkpoint with a verified load plan.

Threads read files into pinned buffers, which the GPU fetches asynchronously. The CPU is the bottleneck and the threads
share the GIL, so they only read, in few large calls, ahead of the main thread. Copying straight from a mapped file
would reach a tenth of the throughput, because the GPU would wait for every page fault.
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

from elastic_daemon.checkpoint.safetensors_io import Extent, read_ahead, uncached_extents
from elastic_daemon.controller.placement import IntArray
from elastic_daemon.errors import HostCopyUnusable
from elastic_daemon.node.expert_copies.files import (
    DIGEST_MISMATCH,
    HostCopies,
    expert_checksums,
    hash_checksums,
    unpack_weights,
)
from elastic_daemon.rank.experts.checkpoint import RawExpert
from elastic_daemon.rank.experts.load_plans import (
    PermutationLoadPlan,
    ReplayLoadPlan,
    build_permutation_plans,
    build_replay_plans,
)
from elastic_daemon.rank.experts.slots import ExpertSlots, SlotAssignment, group_by_layer
from elastic_daemon.rank.loaded_checkpoint import verify_checkpoint_file
from elastic_daemon.vllm_compat.checkpoint.pinning import CheckpointChangedError
from elastic_daemon.vllm_compat.devices import is_accelerator
from watchdog.system.threads import CallerRunsExecutor

log = structlog.get_logger(__name__)

MAX_READER_THREADS = 12  # each occupies a core, and this many saturate memory bandwidth
MIN_READER_THREADS = 4  # even in a large group: not all ranks are on this node, and not all of them load
NUM_PINNED_BUFFERS, PINNED_BUFFER_BYTES = 21, 12 << 20  # torch rounds the total up to a power of two, 256 MiB
EXTENT_ALIGNMENT = 16  # on the device, enough for any dtype
BATCH_BYTES = 64 << 20  # of experts that are staged on the device at once; a batch has at least one expert
MAX_CPU_REPLAY_BYTES = 2 << 20  # on CPU, staging a larger expert is slower than the model's code on the mapped file
COLD_READ_THRESHOLD_S = 0.1  # a slower batch may have missed the page cache

ReadList = list[tuple[int, Extent]]  # (offset in memory, extent)


@dataclass(frozen=True)
class _BatchLayout:
    """The offsets of a batch's extents in a buffer of `size` bytes."""

    offsets: dict[Extent, int]
    size: int

    @classmethod
    def from_extents(cls, extents: Iterable[Extent]) -> _BatchLayout:
        offsets, size = {}, 0
        for extent in sorted(set(extents), key=lambda extent: (extent.path, extent.offset)):
            offsets[extent] = size
            size += extent.size + -extent.size % EXTENT_ALIGNMENT
        return cls(offsets, size)

    def split_reads(self, buffer_bytes: int) -> Iterator[ReadList]:
        """Yield the reads that fill one pinned buffer after another."""
        runs = self._coalesce()
        for start in range(0, self.size, buffer_bytes):
            reads = []
            for offset, run in runs:
                first, end = max(offset, start), min(offset + run.size, start + buffer_bytes)
                if first < end:
                    reads.append((first - start, Extent(run.path, run.offset + first - offset, end - first)))
            yield reads

    def _coalesce(self) -> ReadList:
        """Merge extents that are adjacent both in the file and in memory."""
        runs: ReadList = []
        for extent, offset in self.offsets.items():
            start, last = runs[-1] if runs else (0, None)
            if last and last.path == extent.path and last.size == extent.offset - last.offset == offset - start:
                runs[-1] = start, Extent(last.path, last.offset, last.size + extent.size)
            else:
                runs.append((offset, extent))
        return runs


class _PinnedBuffer:
    """Host memory that a reader thread fills and the device copies from, in turn."""

    def __init__(self, memory: torch.Tensor, device: torch.device) -> None:
        self._memory, self._bytes = memory, memoryview(memory.numpy())
        self._copied_event = torch.cuda.Event(blocking=True) if is_accelerator(device) else None

    def fill(self, reads: ReadList) -> set[str]:
        """Perform the reads, and return the paths that could not be read."""
        if self._copied_event is not None:
            self._copied_event.synchronize()
        return {extent.path for at, extent in reads if not _read_extent(extent, self._bytes[at : at + extent.size])}

    def copy_to(self, target: torch.Tensor) -> None:
        target.copy_(self._memory[: len(target)], non_blocking=True)
        if self._copied_event is not None:
            self._copied_event.record()


def _read_extent(extent: Extent, buffer: memoryview) -> bool:
    done = 0
    try:
        fd = os.open(extent.path, os.O_RDONLY)
        try:
            while done < extent.size and (count := os.preadv(fd, [buffer[done:]], extent.offset + done)):
                done += count
        finally:
            os.close(fd)
    except OSError:
        return False
    return done == extent.size


class StagingReader:
    """Reads file extents to the device. A rank keeps one for life, because pinning memory is slower than filling it.

    `num_processes` is how many processes survive a loss. They load at the same time, and so share the cores.
    """

    def __init__(self, expert_bytes: int, device: torch.device, num_processes: int) -> None:
        cores = len(os.sched_getaffinity(0))
        self._num_readers = min(MAX_READER_THREADS, cores, max(MIN_READER_THREADS, -(-cores // num_processes)))
        self._buffer_bytes = min(PINNED_BUFFER_BYTES, expert_bytes)
        memory = torch.empty(
            NUM_PINNED_BUFFERS, self._buffer_bytes, dtype=torch.uint8, pin_memory=is_accelerator(device)
        )
        self._buffers = [_PinnedBuffer(row, device) for row in memory]
        self._device = device

    def read_batches(self, batches: Iterable[Iterable[Extent]]) -> Iterator[dict[Extent, torch.Tensor]]:
        """Yield the bytes of each batch on the current stream, reading ahead. Unreadable files are left out."""
        layouts, ahead = tee(map(_BatchLayout.from_extents, batches))
        unread = chain.from_iterable(layout.split_reads(self._buffer_bytes) for layout in ahead)
        with CallerRunsExecutor(self._num_readers, "staging") as readers:
            first = zip(self._buffers, unread, strict=False)
            filling = deque((buffer, readers.submit(buffer.fill, reads)) for buffer, reads in first)
            for layout in layouts:
                staged = torch.empty(layout.size, dtype=torch.uint8, device=self._device)
                failed: set[str] = set()
                for start in range(0, layout.size, self._buffer_bytes):
                    buffer, future = filling.popleft()
                    failed |= future.result()
                    buffer.copy_to(staged[start : start + self._buffer_bytes])
                    if (reads := next(unread, None)) is not None:
                        filling.append((buffer, readers.submit(buffer.fill, reads)))
                yield {e: staged[at : at + e.size] for e, at in layout.offsets.items() if e.path not in failed}


class DirectLoader:
    """Fills the slots of one process through a `StagingReader`. `plans` has the layers that have a load plan."""

    def __init__(
        self, slots: ExpertSlots, staging: StagingReader, plans: Mapping[int, PermutationLoadPlan | ReplayLoadPlan]
    ) -> None:
        self._slots, self._staging, self.plans = slots, staging, plans
        self._batch_size = max(1, BATCH_BYTES // slots.expert_bytes)

    @classmethod
    def create(cls, slots: ExpertSlots, expert_map: IntArray, num_processes: int) -> DirectLoader:
        """Build the load plans and warm up, so that no recovery has to. Requires the current vLLM config to be set."""
        started = time.monotonic()
        staging = StagingReader(slots.expert_bytes, slots.device, num_processes)
        samples = [SlotAssignment(layer, int(row.argmax()), int(row.max())) for layer, row in enumerate(expert_map)]
        permutations: Mapping[int, PermutationLoadPlan] = {}
        replays: Mapping[int, ReplayLoadPlan] = {}
        with contextlib.suppress(torch.OutOfMemoryError):  # needs memory for more experts than vLLM's loaders do
            permutations = build_permutation_plans(slots, _read_samples(slots, staging, samples))
        if is_accelerator(slots.device) or slots.expert_bytes <= MAX_CPU_REPLAY_BYTES:
            samples = [sample for sample in samples if sample.layer not in permutations]
            with contextlib.suppress(torch.OutOfMemoryError):
                replays = build_replay_plans(slots, _read_samples(slots, staging, samples))
        if is_accelerator(slots.device):
            torch.cuda.empty_cache()  # NCCL may need that memory
            # Leave two batches in torch's cache: after a rank dies, the driver is busy and slow to allocate.
            torch.empty(2 * BATCH_BYTES, dtype=torch.uint8, device=slots.device)
        hash_checksums([expert_checksums(slots.get_slot_weights(0, 0))] * 2)  # loads the checksum kernels
        layers, seconds = len(expert_map), round(time.monotonic() - started, 3)
        log.info(
            "load_plans_prepared",
            layers=layers,
            without_loaders=len(permutations),
            by_calls=len(replays),
            seconds=seconds,
        )
        return cls(slots, staging, {**permutations, **replays})

    def load_from_host_copies(
        self, copies: HostCopies, assignments: Sequence[SlotAssignment]
    ) -> list[int | HostCopyUnusable]:
        """Return for each slot the bytes written, or why its copy is unusable, in which case it may hold garbage.

        The CPU is the bottleneck, so the device verifies the experts after they are in their slots.
        """
        weights = {target: self._slots.get_slot_weights(target.layer, target.slot) for target in assignments}
        results: dict[SlotAssignment, int | HostCopyUnusable] = {}
        digests: dict[SlotAssignment, bytes] = {}
        sums: dict[SlotAssignment, torch.Tensor] = {}

        def locate(batch: Sequence[SlotAssignment]) -> dict[SlotAssignment, Extent]:
            extents = {}
            for target in batch:
                try:
                    extents[target], digests[target] = copies.locate(target.layer, target.expert, weights[target])
                except HostCopyUnusable as error:
                    results[target] = error
            return extents

        located, ahead = tee(map(locate, self._batches(assignments)))
        for batch, staged in zip(located, self._staging.read_batches(batch.values() for batch in ahead), strict=True):
            self._slots.on_progress()
            for target, extent in batch.items():
                if extent in staged:
                    results[target] = self._slots.fill(target, unpack_weights(staged[extent], weights[target]))
                    sums[target] = expert_checksums(weights[target])
                else:
                    results[target] = HostCopyUnusable("the file could not be read completely")
        for target, digest in zip(sums, hash_checksums([*sums.values()]), strict=True):
            if digest != digests[target]:
                results[target] = HostCopyUnusable(DIGEST_MISMATCH)
        return [results[target] for target in assignments]

    def load_from_checkpoint(
        self, assignments: Sequence[SlotAssignment], written: dict[SlotAssignment, int] | None = None
    ) -> dict[SlotAssignment, int]:
        """Load the slots that a plan covers, adding the bytes of each to `written` as it completes, and return that.

        Other slots need `ExpertSlots.load`. Requires the current vLLM config to be set. Raises CheckpointChangedError.
        """
        located = {target: self._slots.locate(target) for target in assignments if target.layer in self.plans}
        covered = [target for target, by_role in located.items() if tuple(by_role) == self.plans[target.layer].roles]
        batches = list(self._batches(covered))
        extents = [[extent for target in batch for extent in located[target].values()] for batch in batches]
        written = {} if written is None else written
        for batch, staged in zip(batches, self._read_checkpoint(extents), strict=True):
            self._slots.on_progress()
            for layer, targets in group_by_layer(batch).items():
                raw = {target: {role: staged[e] for role, e in located[target].items()} for target in targets}
                self.plans[layer].fill(self._slots, raw)
                written |= dict.fromkeys(targets, self._slots.get_expert_bytes(layer))
        return written

    def _read_checkpoint(self, batches: Sequence[Sequence[Extent]]) -> Iterator[Mapping[Extent, torch.Tensor]]:
        """Yield the staged batches, and start readahead for the rest after the first slow one.

        Readahead takes time even for cached pages, and not every file system reports which pages are cached.
        """
        for path in {extent.path for batch in batches for extent in batch}:
            verify_checkpoint_file(path)
        cached, since = True, time.monotonic()
        for index, staged in enumerate(self._staging.read_batches(batches)):
            for path in {extent.path for extent in batches[index]}:
                verify_checkpoint_file(path)  # it may have been replaced while it was read
            if unread := [extent.path for extent in batches[index] if extent not in staged]:
                raise CheckpointChangedError(f"the checkpoint cannot be read: {unread[0]}: a read failed")
            if cached and time.monotonic() - since > COLD_READ_THRESHOLD_S:
                cached = False
                read_ahead(self._slots.with_progress(uncached_extents(chain.from_iterable(batches[index + 1 :]))))
            yield staged
            since = time.monotonic()

    def _batches(self, assignments: Sequence[SlotAssignment]) -> Iterator[Sequence[SlotAssignment]]:
        return (assignments[i : i + self._batch_size] for i in range(0, len(assignments), self._batch_size))


def _read_samples(
    slots: ExpertSlots, staging: StagingReader, samples: Sequence[SlotAssignment]
) -> Iterator[tuple[SlotAssignment, RawExpert]]:
    """Yield each sample with its bytes from the checkpoint, skipping those that cannot be read completely."""
    located = [slots.locate(sample) for sample in samples]
    batches = staging.read_batches(by_role.values() for by_role in located)
    for sample, by_role, staged in zip(samples, located, batches, strict=True):
        if all(extent in staged for extent in by_role.values()):
            yield sample, {role: staged[extent] for role, extent in by_role.items()}
