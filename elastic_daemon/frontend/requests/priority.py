"""Request priorities in the admission queue, for `--scheduling-policy priority`. As in vLLM, lower is more urgent."""

import heapq
import itertools
import mmap
from array import array
from bisect import bisect_right
from collections.abc import Sequence

MAX_SHARED_PRIORITIES = 4096
"""An API server shares the priorities of this many of its least urgent waiting requests."""


def count_less_urgent(priorities: Sequence[int], priority: int) -> int:
    """`priorities` must be sorted."""
    return len(priorities) - bisect_right(priorities, priority)


def count_displaced(priorities: Sequence[Sequence[int]], process: int, excess: int) -> int:
    """Return how many of the `excess` least urgent requests of all API servers are in `process`.

    `priorities` has the sorted priorities of each server's waiting requests. Every server computes the same split, so
    they need no messages. A request is displaced only if a more urgent one waits.
    """
    most_urgent = min((row[0] for row in priorities if row), default=0)
    rows = [zip(reversed(row), itertools.repeat(index)) for index, row in enumerate(priorities)]
    least_urgent = itertools.islice(heapq.merge(*rows, reverse=True), max(excess, 0))
    return sum(index == process and priority > most_urgent for priority, index in least_urgent)


class SharedPriorities:
    """The sorted priorities of each API server's waiting requests, in shared memory. Create this before forking.

    Reads take no lock. An inconsistent one can only misjudge a request that arrives or leaves at that moment.
    """

    def __init__(self, processes: int) -> None:
        self._lengths = memoryview(mmap.mmap(-1, processes * 8)).cast("q")
        self._rows = [memoryview(mmap.mmap(-1, MAX_SHARED_PRIORITIES * 8)).cast("q") for _ in range(processes)]

    def write(self, process: int, priorities: array[int]) -> None:
        shared, row = priorities[-MAX_SHARED_PRIORITIES:], self._rows[process]
        shared[:1] = priorities[:1]  # `count_displaced` needs the most urgent one
        row[: len(shared)] = memoryview(shared)
        self._lengths[process] = len(shared)

    def clear(self, process: int) -> None:
        self._lengths[process] = 0

    def read(self) -> list[Sequence[int]]:
        return [row[:length] for row, length in zip(self._rows, self._lengths, strict=True)]
