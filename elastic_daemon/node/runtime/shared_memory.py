"""A record and a log in shared memory that survive their writer, even if it is killed in the middle of a write.

Forks share them. The kernel allocates only the pages that are written.
"""

import mmap
from typing import Final

MAX_RECORD_BYTES: Final = 4 << 20
LOG_HALF_BYTES: Final = 1 << 20
_HEADER_BYTES: Final = mmap.PAGESIZE


class SharedRecord:
    """A double-buffered record: the writer fills the inactive slot and then makes it the active one."""

    def __init__(self) -> None:
        self._memory = mmap.mmap(-1, _HEADER_BYTES + 2 * MAX_RECORD_BYTES)
        # The active slot (1 or 2; 0 before the first write), then the length of each slot's record.
        self._header = memoryview(self._memory)[:_HEADER_BYTES].cast("Q")

    def write(self, record: bytes) -> None:
        """Replace the record. If the new one is too large, raise ValueError and keep the old one."""
        if len(record) > MAX_RECORD_BYTES:
            raise ValueError(f"a record of {len(record)} bytes exceeds the limit of {MAX_RECORD_BYTES}")
        slot = 2 if self._header[0] == 1 else 1
        start = _slot_offset(slot)
        self._memory[start : start + len(record)] = record
        self._header[slot] = len(record)
        self._header[0] = slot

    def read(self) -> bytes | None:
        """Return the last complete record, or None if there is none."""
        slot = self._header[0]
        return self._memory[_slot_offset(slot) : _slot_offset(slot) + self._header[slot]] if slot else None


def _slot_offset(slot: int) -> int:
    return _HEADER_BYTES + (slot - 1) * MAX_RECORD_BYTES


class SharedLog:
    """The most recent lines of a log, with one writer at a time.

    When the active half is full, the other half is cleared and becomes active, so about `LOG_HALF_BYTES` or more are
    kept. A line becomes visible only once its length is added.
    """

    def __init__(self) -> None:
        self._memory = mmap.mmap(-1, _HEADER_BYTES + 2 * LOG_HALF_BYTES)
        # The active half (0 or 1), then the bytes used in each half.
        self._header = memoryview(self._memory)[:_HEADER_BYTES].cast("Q")

    def append(self, line: bytes) -> None:
        """Append a line that has no line break. A line longer than a half is dropped."""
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
        """Return the lines, oldest first."""
        newer = self._header[0]
        return [line for half in (1 - newer, newer) for line in self._read_half(half).splitlines()]

    def _read_half(self, half: int) -> bytes:
        return self._memory[_half_offset(half) : _half_offset(half) + self._header[1 + half]]


def _half_offset(half: int) -> int:
    return _HEADER_BYTES + half * LOG_HALF_BYTES
