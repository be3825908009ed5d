"""Evicts host copies of experts under memory pressure.

The kernel cannot reclaim tmpfs pages: it swaps, or kills a rank. Most copies are written after a rank has died, into
the same memory that this rank needs to restart.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from elastic_daemon.controller import protocol as p
from elastic_daemon.controller.health_report import PlacementView
from elastic_daemon.process.resources import (
    RESERVE_FRACTION,
    Capacity,
    file_system_capacity,
    is_memory_backed,
    memory_capacities,
)
from elastic_daemon.process.runtime_dir import RuntimePaths

FILL_BYTES_PER_S = 10e9
"""The rate at which starting ranks may allocate. Checks are timed to precede the critical watermark at this rate."""
MIN_INTERVAL_S, MAX_INTERVAL_S = 0.02, 1.0


@dataclass(frozen=True)
class Watermarks:
    """Fractions of free memory. Eviction starts below `low` and continues until `high`."""

    low: float
    high: float

    def bytes_to_free(self, capacities: Iterable[Capacity]) -> int:
        scarce = (capacity for capacity in capacities if capacity.free < self.low * capacity.total)
        return max((int(self.high * capacity.total) - capacity.free for capacity in scarce), default=0)


REDUNDANT_WATERMARKS = Watermarks(0.15, 0.2)
"""For experts that several ranks hold. Ranks write new copies down to `RESERVE_FRACTION`, so these yield to them."""
CRITICAL_WATERMARKS = Watermarks(0.08, RESERVE_FRACTION)
"""For all copies."""


def next_check_delay_s(capacities: Sequence[Capacity]) -> float:
    """Return the time until the next check, given the result of `directory_capacities`.

    The file system is ignored: it is often permanently full, and only the copies themselves fill it quickly.
    """
    left_s = ((memory.free - CRITICAL_WATERMARKS.low * memory.total) / FILL_BYTES_PER_S for memory in capacities[:-1])
    return max(MIN_INTERVAL_S, min([MAX_INTERVAL_S, *left_s]))


def directory_capacities(directory: Path) -> list[Capacity]:
    """Return the limits that files in `directory` count against, with the file system last.

    A directory on disk has none, because the kernel can reclaim its page cache.
    """
    with contextlib.suppress(OSError):  # the master process is about to recreate the directory
        if is_memory_backed(directory):
            return [*memory_capacities(), file_system_capacity(directory)]
    return []


class HostCopyEvictor:
    """Deletes host copies, redundant ones first, and reports them to the controller."""

    def __init__(
        self, runtime: RuntimePaths, placement: Callable[[], PlacementView | None], dispatch: Callable[[p.Event], None]
    ) -> None:
        self._runtime = runtime
        self._placement = placement
        self._dispatch = dispatch
        self._view_without_redundant: PlacementView | None = None
        self._executor = ThreadPoolExecutor(1, "eviction")  # the default one may be busy with clients or a slow disk

    async def run(self) -> None:
        while True:
            await asyncio.sleep(await self.check())

    async def check(self) -> float:
        """Evict copies if memory is low, and return the seconds until the next check."""
        in_thread = partial(asyncio.get_running_loop().run_in_executor, self._executor)
        capacities = await in_thread(directory_capacities, self._runtime.experts_dir)
        if not (shortfall := REDUNDANT_WATERMARKS.bytes_to_free(capacities)):
            return next_check_delay_s(capacities)
        view = self._placement()
        if view is None or not view.host_copies:
            return MAX_INTERVAL_S
        if not view.is_same(self._view_without_redundant):  # the search takes milliseconds
            if redundant := await in_thread(view.redundant_host_copies):
                self._dispatch(await in_thread(self._evict, redundant, shortfall))
                return MIN_INTERVAL_S
            self._view_without_redundant = view
        if shortfall := CRITICAL_WATERMARKS.bytes_to_free(capacities):
            self._dispatch(await in_thread(self._evict, view.host_copies, shortfall))
        return next_check_delay_s(capacities)

    def _evict(self, copies: Iterable[tuple[int, int]], bytes_to_free: int) -> p.CopiesDropped:
        evicted, freed = [], 0
        for copy in copies:
            if freed >= bytes_to_free:
                break
            evicted.append(copy)
            with contextlib.suppress(OSError):  # another process has deleted it
                path = self._runtime.expert_copy_path(*copy)
                size = path.stat().st_size
                path.unlink()
                freed += size
        return p.CopiesDropped(tuple(evicted), freed)
