"""A page of memory in which a child says which driver call it is in, so that its parent can tell when it never returns.

A call that hangs takes its whole process with it, so the child cannot report it: it writes before and after each call,
the parent looks. First the present call: completed cycles; its start in CLOCK_MONOTONIC ns, 0 between calls; its
number; the CPU time that the process had used then, in ns; and 48 bytes: the GPU's UUID, `index:N` while it is not
known yet, empty for a call that concerns none. Then the latest call for a GPU that has returned: when, for which.
"""

from __future__ import annotations

import mmap
import os
import struct
import time
from typing import NamedTuple

from watchdog.system import linux

CALL_NAMES = ("none", "init", "count", "handle", "identity", "fields", "links", "clocks", "ecc", "rows", "pcie",
"fabric",
         "temperature", "processes", "event_set", "register", "wait", "shutdown")  # fmt: skip
"""Names of calls by number."""

_CALL_STRUCT = struct.Struct("=QQQQ48s")
_RESPONSE_STRUCT = struct.Struct("=Q48s")
_RESPONSE_OFFSET = 128
_PAGE_BYTES = 4096


class CallRecord(NamedTuple):
    """`started`: monotonic seconds, None between calls. `gpu`: empty when it concerns none. `cpu_s`: used before."""

    cycles: int
    started: float | None
    gpu: str
    name: str
    cpu_s: float


def create_page_fd() -> int:
    """A file descriptor to hand to a child."""
    fd = linux.memfd_create("driver-calls", inheritable=True)
    os.ftruncate(fd, _PAGE_BYTES)
    return fd


class CallPage:
    """Both ends: the child enters and leaves calls, the parent reads."""

    def __init__(self, fd: int) -> None:
        self._map = mmap.mmap(fd, _PAGE_BYTES)
        self._cycles = 0
        self._gpu = b""

    def begin_call(self, call: str, gpu: str = "") -> None:
        self._gpu = gpu.encode()
        now, cpu = time.monotonic_ns(), time.process_time_ns()
        _CALL_STRUCT.pack_into(self._map, 0, self._cycles, now, CALL_NAMES.index(call), cpu, self._gpu)

    def end_call(self) -> None:
        """The driver has answered, be it with an error."""
        if self._gpu:
            _RESPONSE_STRUCT.pack_into(self._map, _RESPONSE_OFFSET, time.monotonic_ns(), self._gpu)
            self._gpu = b""
        _CALL_STRUCT.pack_into(self._map, 0, self._cycles, 0, 0, 0, b"")

    def count_cycle(self) -> None:
        self._cycles += 1
        self.end_call()

    def read(self) -> CallRecord:
        cycles, started, call, cpu, gpu = _CALL_STRUCT.unpack_from(self._map)
        return CallRecord(
            cycles, started / 1e9 if started else None, _decode_name(gpu), CALL_NAMES[call % len(CALL_NAMES)], cpu / 1e9
        )

    def last_response(self) -> tuple[str, float]:
        """The GPU that the driver has answered for last, and when in monotonic seconds; ("", 0.0) before the first."""
        at, gpu = _RESPONSE_STRUCT.unpack_from(self._map, _RESPONSE_OFFSET)
        return _decode_name(gpu), at / 1e9

    def close(self) -> None:
        self._map.close()


def _decode_name(name: bytes) -> str:
    return name.rstrip(b"\0").decode(errors="replace")
