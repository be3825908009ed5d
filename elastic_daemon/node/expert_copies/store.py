"""Lists one node's host copies of experts, and evicts them under memory pressure.

The kernel cannot reclaim tmpfs pages: it swaps, or kills a rank. Most copies are written after a rank has died, into
the same memory that this rank needs to restart. Each node decides by itself, because it cannot wait for the head node.
"""

import asyncio
import contextlib
import math
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from elastic_daemon.controller import protocol as p
from elastic_daemon.node.resources import (
    RESERVE_FRACTION,
    Capacity,
    file_system_capacity,
    is_memory_backed,
    memory_capacities,
)
from elastic_daemon.node.runtime.directory import RuntimePaths
from elastic_daemon.wire.node_messages import KnownCopies
from watchdog.system.threads import CallerRunsExecutor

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


class CopyStore:
    """The host copies in a node's runtime directory. `report` tells the controller which exist, and which are gone."""

    def __init__(self, runtime: RuntimePaths, report: Callable[[p.CopiesListed | p.CopiesDropped], None]) -> None:
        self._runtime = runtime
        self._report = report
        self._known = KnownCopies()
        self._verified: tuple[KnownCopies, int | None] | None = None  # with the directory's modification time
        self._executor = CallerRunsExecutor(1, "eviction")  # the default one may be busy with clients or a slow disk

    def update(self, known: KnownCopies) -> None:
        self._known = known

    def report_all(self) -> None:
        """Tell a new supervisor which copies exist."""
        self._report(p.CopiesListed(tuple(sorted(self._runtime.list_expert_copies()))))

    async def clear(self) -> None:
        """Delete the copies of a previous daemon, which may have had other weights. Its ranks must have exited."""
        self._known = KnownCopies()
        in_thread = partial(asyncio.get_running_loop().run_in_executor, self._executor)
        await in_thread(lambda: self._delete(self._runtime.list_expert_copies()))

    async def run(self) -> None:
        while True:
            await asyncio.sleep(await self.check())

    async def check(self) -> float:
        """Delete what must go, report all copies that are gone, and return the seconds until the next check."""
        known = self._known
        if known == KnownCopies():
            return MAX_INTERVAL_S
        in_thread = partial(asyncio.get_running_loop().run_in_executor, self._executor)
        if unused := (*known.obsolete, *await in_thread(self._find_vanished, known)):
            await self._drop(unused, math.inf, low_memory=False)
            return MIN_INTERVAL_S
        capacities = await in_thread(directory_capacities, self._runtime.experts_dir)
        for copies, watermarks in ((known.redundant, REDUNDANT_WATERMARKS), (known.needed, CRITICAL_WATERMARKS)):
            if copies and (shortfall := watermarks.bytes_to_free(capacities)):
                await self._drop(copies, shortfall, low_memory=True)
                return MIN_INTERVAL_S
        return next_check_delay_s(capacities)

    def _find_vanished(self, known: KnownCopies) -> list[tuple[int, int]]:
        """Return the known copies without a file: a cleanup job may have deleted them, or a report was overtaken."""
        modified_at = None
        with contextlib.suppress(OSError):
            modified_at = self._runtime.experts_dir.stat().st_mtime_ns
        if self._verified is not None and self._verified[0] is known and self._verified[1] == modified_at:
            return []
        self._verified, stored = (known, modified_at), self._runtime.list_expert_copies()
        return [copy for copy in (*known.needed, *known.redundant) if copy not in stored]

    async def _drop(self, copies: Iterable[tuple[int, int]], bytes_to_free: float, *, low_memory: bool) -> None:
        loop = asyncio.get_running_loop()
        deleted, freed = await loop.run_in_executor(self._executor, self._delete, copies, bytes_to_free)
        gone, known = set(deleted), self._known
        groups = known.needed, known.redundant, known.obsolete
        self._known = KnownCopies(*(tuple(copy for copy in group if copy not in gone) for group in groups))
        self._report(p.CopiesDropped(tuple(deleted), freed, low_memory=low_memory))

    def _delete(
        self, copies: Iterable[tuple[int, int]], bytes_to_free: float = math.inf
    ) -> tuple[list[tuple[int, int]], int]:
        """Return the deleted copies and their total size."""
        deleted, freed = [], 0
        for copy in copies:
            if freed >= bytes_to_free:
                break
            deleted.append(copy)
            with contextlib.suppress(OSError):  # another process has deleted it
                path = self._runtime.expert_copy_path(*copy)
                size = path.stat().st_size
                path.unlink()
                freed += size
        return deleted, freed
