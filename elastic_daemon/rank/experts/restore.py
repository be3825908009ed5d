"""Loads missing experts during a repair: from a host copy if there is a valid one, otherwise from the checkpoint."""

import time
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from functools import partial

import structlog
import torch

from elastic_daemon.controller.placement import SlotLoad, Source
from elastic_daemon.controller.policy import CHECKPOINT_OUTAGE_TIMEOUT_S
from elastic_daemon.errors import HostCopyUnusable
from elastic_daemon.node.expert_copies.files import HostCopies, Weights
from elastic_daemon.rank.experts.direct_load import DirectLoader
from elastic_daemon.rank.experts.respread import gb_per_s
from elastic_daemon.rank.experts.slots import ExpertSlots, SlotAssignment
from elastic_daemon.vllm_compat.checkpoint.pinning import CheckpointChangedError
from elastic_daemon.vllm_compat.devices import is_accelerator
from watchdog.system.threads import CallerRunsExecutor

log = structlog.get_logger(__name__)

RETRY_INTERVAL_S = 0.2
NUM_READER_THREADS = 4  # for host copies on CPU; each occupies a core and holds one more expert in memory
MIN_PARALLEL_READ_BYTES = 8 << 20  # less is read faster than threads start


@dataclass(frozen=True)
class LoadStats:
    bytes: int
    seconds: float


@dataclass(frozen=True)
class LoadResult:
    by_source: dict[Source, LoadStats]
    unusable_copies: tuple[tuple[int, int], ...]  # (layer, expert) of the host copies that were rejected


def load_slots(
    slots: ExpertSlots, direct: DirectLoader, copies: HostCopies | None, loads: Iterable[SlotLoad]
) -> LoadResult:
    """Perform the loads of a repair. Requires the current vLLM config to be set."""
    from_host: list[SlotAssignment] = []
    from_checkpoint: list[SlotAssignment] = []
    for load in loads:
        targets = from_host if copies is not None and load.source is Source.HOST else from_checkpoint
        targets.append(SlotAssignment(load.layer, load.slot, load.expert))
    stats: dict[Source, LoadStats] = {}
    unusable: list[SlotAssignment] = []
    if copies is not None and from_host:
        stats[Source.HOST], unusable = _load_from_host_copies(slots, direct, copies, from_host)
    if remaining := [*from_checkpoint, *unusable]:
        stats[Source.CHECKPOINT] = _load_from_checkpoint(slots, direct, remaining)
    log.info(
        "experts_loaded",
        slots=len(from_host) + len(from_checkpoint),
        bytes=sum(stat.bytes for stat in stats.values()),
        seconds={source: round(stat.seconds, 4) for source, stat in stats.items()},
        gb_per_s={source: gb_per_s(stat.bytes, stat.seconds) for source, stat in stats.items()},
    )
    return LoadResult(stats, tuple((target.layer, target.expert) for target in unusable))


def _load_from_host_copies(
    slots: ExpertSlots, direct: DirectLoader, copies: HostCopies, assignments: list[SlotAssignment]
) -> tuple[LoadStats, list[SlotAssignment]]:
    """Return the statistics and the slots whose copy was unusable."""
    started, written, unusable = time.monotonic(), 0, []
    load = direct.load_from_host_copies if is_accelerator(slots.device) else partial(_load_host_copies_on_cpu, slots)
    for target, result in zip(assignments, load(copies, assignments), strict=True):
        if isinstance(result, HostCopyUnusable):
            unusable.append(target)
            log.warning("host_copy_unusable", layer=target.layer, expert=target.expert, because=str(result))
        else:
            written += result
    return LoadStats(written, time.monotonic() - started), unusable


def _load_host_copies_on_cpu(
    slots: ExpertSlots, copies: HostCopies, assignments: list[SlotAssignment]
) -> Iterator[int | HostCopyUnusable]:
    def read(target: SlotAssignment) -> Weights | HostCopyUnusable:
        try:
            return copies.read(target.layer, target.expert, slots.get_slot_weights(target.layer, target.slot))
        except HostCopyUnusable as error:
            return error

    def read_in_parallel() -> Iterator[Weights | HostCopyUnusable]:
        with CallerRunsExecutor(NUM_READER_THREADS, "host-copies") as readers:
            for first in range(0, len(assignments), NUM_READER_THREADS):
                yield from readers.map(read, assignments[first : first + NUM_READER_THREADS])

    is_small = len(assignments) * slots.expert_bytes < MIN_PARALLEL_READ_BYTES
    for target, result in zip(assignments, map(read, assignments) if is_small else read_in_parallel(), strict=True):
        slots.on_progress()
        yield result if isinstance(result, HostCopyUnusable) else slots.fill(target, result)


def _load_from_checkpoint(slots: ExpertSlots, direct: DirectLoader, assignments: list[SlotAssignment]) -> LoadStats:
    """Retry while the checkpoint is unavailable. The timeout restarts whenever more experts have been loaded."""
    started = time.monotonic()
    written: dict[SlotAssignment, int] = {}
    num_written_at_failure, deadline = -1, 0.0
    while True:
        try:
            for load in (direct.load_from_checkpoint, slots.load):
                load([target for target in assignments if target not in written], written)
            break
        except (CheckpointChangedError, OSError) as error:
            if num_written_at_failure != len(written):
                num_written_at_failure, deadline = len(written), time.monotonic() + CHECKPOINT_OUTAGE_TIMEOUT_S
                log.warning("checkpoint_awaited", seconds=CHECKPOINT_OUTAGE_TIMEOUT_S, because=str(error))
            if time.monotonic() >= deadline:
                raise
        time.sleep(RETRY_INTERVAL_S)
    if is_accelerator(slots.device):  # include the pending copies in the measured time
        torch.cuda.current_stream(slots.device).synchronize()
    return LoadStats(sum(written.values()), time.monotonic() - started)
