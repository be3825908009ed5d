"""The latest lines that processes have written, in memory that outlives them.

A record in memory that outlives the process that writes it.

Memory that forks share, and programs that inherit its descriptor.
"""

from __future__ import annotations

import mmap
import os
from typing import Final

from watchdog.system import linux


def map_shared_memory(size: int, fd: int | None = None) -> tuple[int, mmap.mmap]:
    """`size` bytes of it, and its descriptor. The kernel gives memory only for what is written.

    `fd`: of what is there already.
    """
    if fd is None:
        fd = linux.memfd_create("elastic-daemon")
        os.ftruncate(fd, size)
    return fd, mmap.mmap(fd, size)


MAX_RECORD_BYTES: Final = 4 << 20
"""For one record. The kernel gives memory only for what is written."""

_RECORD_HEADER_BYTES: Final = mmap.PAGESIZE


class SharedRecord:
    """The last record that was written here as a whole, for this process, all its forks, and who inherits `fd`.

    There are two places. A writer fills the one that does not count, and then says that it does: if it is killed before
    that, the record before stays.
    """

    def __init__(self, fd: int | None = None) -> None:
        """`fd`: of one that is there already."""
        self.fd, self._memory = map_shared_memory(_RECORD_HEADER_BYTES + 2 * MAX_RECORD_BYTES, fd)
        self._header = memoryview(self._memory)[:_RECORD_HEADER_BYTES].cast("Q")
        """Which place counts (0: none yet, 1 or 2), then the lengths of both records."""

    def write(self, record: bytes) -> None:
        """Raises ValueError for one that is too large; the last one stays then."""
        if len(record) > MAX_RECORD_BYTES:
            raise ValueError(f"a record of {len(record)} bytes, and there is room for {MAX_RECORD_BYTES}")
        place = 2 if self._header[0] == 1 else 1
        start = _slot_offset(place)
        self._memory[start : start + len(record)] = record
        self._header[place] = len(record)
        self._header[0] = place

    def read(self) -> bytes | None:
        """None: nothing has been written."""
        place = self._header[0]
        return self._memory[_slot_offset(place) : _slot_offset(place) + self._header[place]] if place else None


def _slot_offset(slot: int) -> int:
    return _RECORD_HEADER_BYTES + (slot - 1) * MAX_RECORD_BYTES


LOG_HALF_BYTES: Final = 1 << 20
"""At least as much of the latest lines is there. The kernel gives memory only for what is written."""


class SharedLog:
    """For this process, all its forks, and who inherits `fd`. One of them writes at a time.

    There are two halves. When one is full, the other one is emptied and goes on. A line counts once its length is
    added, so that one that a killed writer has begun is not there.
    """

    def __init__(self, fd: int | None = None) -> None:
        """`fd`: of one that is there already."""
        self.fd, self._memory = map_shared_memory(mmap.PAGESIZE + 2 * LOG_HALF_BYTES, fd)
        self._header = memoryview(self._memory)[: mmap.PAGESIZE].cast("Q")
        """Which half is written to, 0 or 1, then the bytes in each."""

    def append(self, line: bytes) -> None:
        """`line`: without a line break. One that is longer than a half is left out."""
        entry = line + b"\n"
        if len(entry) > LOG_HALF_BYTES:
            return
        half = self._header[0]
        if self._header[1 + half] + len(entry) > LOG_HALF_BYTES:
            half = 1 - half
            self._header[1 + half] = 0
            self._header[0] = half
        start = _half_offset(half) + self._header[1 + half]
        self._memory[start : start + len(entry)] = entry
        self._header[1 + half] += len(entry)

    def lines(self) -> list[bytes]:
        """Oldest first."""
        newer = self._header[0]
        return [line for half in (1 - newer, newer) for line in self._read_half(half).splitlines()]

    def _read_half(self, half: int) -> bytes:
        return self._memory[_half_offset(half) : _half_offset(half) + self._header[1 + half]]


def _half_offset(half: int) -> int:
    return mmap.PAGESIZE + half * LOG_HALF_BYTES
