"""Copies of experts give way to whoever needs their memory.

The kernel cannot take back the pages of a tmpfs: it swaps, or kills a rank. And most copies are made when a rank has
died, in just the memory that this rank needs to come back.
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
from elastic_daemon.controller.health import PlacementView
from elastic_daemon.process.resources import (
    RESERVE_FRACTION,
    Capacity,
    file_system_capacity,
    is_memory_backed,
    memory_capacities,
)
from elastic_daemon.process.runtime_dir import RuntimePaths

FILL_BYTES_PER_S = 10e9
"""What ranks that start may take. The next look comes before they could have reached `LAST.floor`."""
MIN_INTERVAL_S, MAX_INTERVAL_S = 0.02, 1.0


@dataclass(frozen=True)
class Watermarks:
    """Shares of the memory that are free. Below `floor` copies are deleted, until there is `goal`."""

    low: float
    high: float

    def bytes_to_free(self, capacities: Iterable[Capacity]) -> int:
        """Bytes."""
        low = (room for room in capacities if room.free < self.low * room.total)
        return max((int(self.high * room.total) - room.free for room in low), default=0)


REDUNDANT_WATERMARKS = Watermarks(0.15, 0.2)
"""For copies of experts that several ranks hold. Ranks still write above `RESERVE_FRACTION`, so these make room for
others."""
CRITICAL_WATERMARKS = Watermarks(0.08, RESERVE_FRACTION)
"""For all."""


def next_check_delay_s(capacities: Sequence[Capacity]) -> float:
    """`rooms`: as of `directory_capacities`. The file system is often full for good, and copies alone fill it fast."""
    left_s = ((room.free - CRITICAL_WATERMARKS.low * room.total) / FILL_BYTES_PER_S for room in capacities[:-1])
    return max(MIN_INTERVAL_S, min([MAX_INTERVAL_S, *left_s]))


def directory_capacities(directory: Path) -> list[Capacity]:
    """All that files in it count against, their file system last. Nothing on a disk: the kernel takes back the memory
    of those by itself."""
    with contextlib.suppress(OSError):  # the keeper is about to make it anew
        if is_memory_backed(directory):
            return [*memory_capacities(), file_system_capacity(directory)]
    return []


class HostCopyEvictor:
    """`placement`: what the controller knows now; `tell`: to it."""

    def __init__(
        self,
        runtime: RuntimePaths,
        placement: Callable[[], PlacementView | None],
        dispatch: Callable[[p.Event], None],
        get_capacities: Callable[[Path], Sequence[Capacity]] = directory_capacities,
    ) -> None:
        self._runtime, self._placement, self._dispatch, self._get_capacities = (
            runtime,
            placement,
            dispatch,
            get_capacities,
        )
        self._view_without_redundant: PlacementView | None = None
        self._executor = ThreadPoolExecutor(1, "eviction")
        """Of its own: those of the loop may be busy for clients, or wait for a disk."""

    async def run(self) -> None:
        """Until it is cancelled."""
        while True:
            await asyncio.sleep(await self.check())

    async def check(self) -> float:
        """Returns the time until the next one."""
        aside = partial(asyncio.get_running_loop().run_in_executor, self._executor)
        rooms = await aside(self._get_capacities, self._runtime.experts_dir)
        if not (lacking := REDUNDANT_WATERMARKS.bytes_to_free(rooms)):
            return next_check_delay_s(rooms)
        view = self._placement()
        if view is None or not view.host_copies:
            return MAX_INTERVAL_S
        if not view.is_same(self._view_without_redundant):  # to find them takes milliseconds
            if spare := await aside(view.redundant_host_copies):
                self._dispatch(await aside(self._evict, spare, lacking))
                return MIN_INTERVAL_S
            self._view_without_redundant = view
        if lacking := CRITICAL_WATERMARKS.bytes_to_free(rooms):
            self._dispatch(await aside(self._evict, view.host_copies, lacking))
        return next_check_delay_s(rooms)

    def _evict(self, copies: Iterable[tuple[int, int]], size: int) -> p.CopiesDropped:
        """As many of them as have `size` bytes."""
        gone, freed = [], 0
        for copy in copies:
            if freed >= size:
                break
            gone.append(copy)
            with contextlib.suppress(OSError):  # somebody else has tidied up
                path = self._runtime.expert_copy_path(*copy)
                taken = path.stat().st_size
                path.unlink()
                freed += taken
        return p.CopiesDropped(tuple(gone), freed)
