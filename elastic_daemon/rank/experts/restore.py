"""Where a regroup's loads come from: host memory where a whole copy is there, else the checkpoint."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Iterator, Sized
from dataclasses import dataclass
from functools import partial

import structlog
import torch
from tenacity import RetryCallState, retry, retry_if_exception_type, wait_fixed

from elastic_daemon.checkpoint.expert_copies import HostCopies
from elastic_daemon.controller.policy import CHECKPOINT_OUTAGE_TIMEOUT_S
from elastic_daemon.errors import HostCopyUnusable
from elastic_daemon.placement import SlotLoad, Source
from elastic_daemon.rank.experts.direct_load import DirectLoader
from elastic_daemon.rank.experts.respread import gb_per_s
from elastic_daemon.rank.experts.slots import ExpertSlots, SlotAssignment
from elastic_daemon.vllm_compat.checkpoint.identity import CheckpointChangedError
from watchdog.system.threads import CallerRunsExecutor

log = structlog.get_logger(__name__)


NUM_READER_THREADS = 4
"""Copies that are read and checked at once: each keeps a core busy. As many experts are in memory twice."""


MIN_PARALLEL_READ_BYTES = 8 << 20
"""Less than this is read before threads would have started: milliseconds count in a recovery."""

ReadResult = dict[str, torch.Tensor] | HostCopyUnusable


@dataclass(frozen=True)
class LoadStats:
    """What has come from one tier, and the time that it took."""

    bytes: int
    seconds: float


@dataclass(frozen=True)
class LoadResult:
    """`unusable`: (layer, expert) of copies in host memory that had to be passed over."""

    by_source: dict[Source, LoadStats]
    unusable_copies: tuple[tuple[int, int], ...]


def load_slots(
    slots: ExpertSlots, direct: DirectLoader, copies: HostCopies | None, loads: Iterable[SlotLoad]
) -> LoadResult:
    """Carry out the loads of a regroup. Needs the current vLLM config to be set."""
    hosted: list[SlotAssignment] = []
    rest: list[SlotAssignment] = []
    for load in loads:
        from_host = copies is not None and load.source is Source.HOST
        (hosted if from_host else rest).append(SlotAssignment(load.layer, load.slot, load.expert))
    tiers: dict[Source, LoadStats] = {}
    unusable: list[SlotAssignment] = []
    if copies is not None and hosted:
        tiers[Source.HOST], unusable = _load_from_host_copies(slots, direct, copies, hosted)
    if left := [*rest, *unusable]:
        tiers[Source.CHECKPOINT] = _load_from_checkpoint(slots, direct, left)
    log.info(
        "experts_loaded",
        slots=len(hosted) + len(rest),
        bytes=sum(tier.bytes for tier in tiers.values()),
        seconds={source: round(tier.seconds, 4) for source, tier in tiers.items()},
        gb_per_s={source: gb_per_s(tier.bytes, tier.seconds) for source, tier in tiers.items()},
    )
    return LoadResult(tiers, tuple((content.layer, content.expert) for content in unusable))


def _load_from_host_copies(
    slots: ExpertSlots, direct: DirectLoader, copies: HostCopies, contents: list[SlotAssignment]
) -> tuple[LoadStats, list[SlotAssignment]]:
    """Fill slots from host memory. Returns also those whose copy was not usable."""
    started, written, unusable = time.monotonic(), 0, []
    bring = partial(_load_host_copies_on_cpu, slots) if slots.device.type == "cpu" else direct.load_from_host_copies
    for content, brought in zip(contents, bring(copies, contents), strict=True):
        if isinstance(brought, HostCopyUnusable):
            unusable.append(content)
            because, where = str(brought), {"layer": content.layer, "expert": content.expert}
            log.warning("host_copy_unusable", **where, because=because)
        else:
            written += brought
    return LoadStats(written, time.monotonic() - started), unusable


class _CheckpointRetryTimeout:
    """With a checkpoint that is away. It begins anew when more experts are `written`."""

    def __init__(self, written: Sized) -> None:
        self._written = written
        self._written_at_failure: int | None = None
        self._since = 0.0

    def should_stop(self, attempt: RetryCallState) -> bool:
        if self._written_at_failure != len(self._written) and attempt.outcome is not None:
            self._written_at_failure, self._since = len(self._written), time.monotonic()
            log.warning(
                "checkpoint_awaited", seconds=CHECKPOINT_OUTAGE_TIMEOUT_S, because=str(attempt.outcome.exception())
            )
        return time.monotonic() - self._since >= CHECKPOINT_OUTAGE_TIMEOUT_S


def _load_from_checkpoint(slots: ExpertSlots, direct: DirectLoader, contents: list[SlotAssignment]) -> LoadStats:
    started = time.monotonic()
    written: dict[SlotAssignment, int] = {}

    @retry(
        retry=retry_if_exception_type((CheckpointChangedError, OSError)),
        stop=_CheckpointRetryTimeout(written).should_stop,
        wait=wait_fixed(0.2),
        reraise=True,
    )
    def load_rest() -> None:
        for load in (direct.load_from_checkpoint, slots.load):
            load([content for content in contents if content not in written], written)

    load_rest()
    if slots.device.type == "cuda":  # or the time would lack what it still has to copy
        torch.cuda.current_stream(slots.device).synchronize()
    return LoadStats(sum(written.values()), time.monotonic() - started)


def _load_host_copies_on_cpu(
    slots: ExpertSlots, copies: HostCopies, contents: list[SlotAssignment]
) -> Iterator[int | HostCopyUnusable]:
    """On CPU."""

    def read(content: SlotAssignment) -> ReadResult:
        try:
            return slots.read_host_copy(content, copies)
        except HostCopyUnusable as error:
            return error

    few = len(contents) * slots.expert_bytes < MIN_PARALLEL_READ_BYTES
    for content, found in zip(contents, map(read, contents) if few else _read_in_parallel(read, contents), strict=True):
        slots.on_progress()
        yield found if isinstance(found, HostCopyUnusable) else slots.fill(content, found)


def _read_in_parallel(
    read: Callable[[SlotAssignment], ReadResult], contents: list[SlotAssignment]
) -> Iterator[ReadResult]:
    """What `read` finds for each, in order."""
    with CallerRunsExecutor(NUM_READER_THREADS, "host-copies") as readers:
        for first in range(0, len(contents), NUM_READER_THREADS):
            yield from readers.map(read, contents[first : first + NUM_READER_THREADS])
