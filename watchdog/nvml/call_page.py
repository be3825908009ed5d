"""A shared memory page on which an NVML child records its current call, so that the parent can detect a hang.

A child that is blocked in the driver cannot report that itself, so it updates the page before and after each call.
"""

import mmap
import os
import struct
import time
from collections.abc import Callable
from typing import NamedTuple

from watchdog.system import linux

CALL_NAMES = ("none", "init", "count", "handle", "identity", "fields", "links", "clocks", "ecc", "rows", "pcie",
              "fabric", "temperature", "processes", "event_set", "register", "wait", "shutdown")  # fmt: skip

_CALL_STRUCT = struct.Struct("=QQQQ48s")  # cycles, start time (ns), index in CALL_NAMES, CPU time (ns), GPU
_RESPONSE_STRUCT = struct.Struct("=Q48s")  # time (ns) and GPU of the last per-GPU call that returned
_RESPONSE_OFFSET = 128
_PAGE_BYTES = 4096


class DriverCall(NamedTuple):
    gpu: str  # a UUID, `index:N` while that is unknown, or empty for a driver-wide call
    name: str
    started: float  # CLOCK_MONOTONIC seconds
    cpu_s: float = 0.0  # the child's CPU time when the call began


def create_page_fd() -> int:
    """Create a page, and return a file descriptor that a child can inherit."""
    fd = linux.memfd_create("driver-calls", inheritable=True)
    os.ftruncate(fd, _PAGE_BYTES)
    return fd


class CallPage:
    """A mapping of the page. The child writes, and the parent reads."""

    def __init__(self, fd: int) -> None:
        self._map = mmap.mmap(fd, _PAGE_BYTES)
        self._cycles = 0

    def call[T](self, name: str, function: Callable[[], T], gpu: str = "") -> T:
        """Run `function` as a recorded driver call. An error also counts as a response from the driver."""
        started, cpu_ns = time.monotonic_ns(), time.process_time_ns()
        _CALL_STRUCT.pack_into(self._map, 0, self._cycles, started, CALL_NAMES.index(name), cpu_ns, gpu.encode())
        try:
            return function()
        finally:
            if gpu:
                _RESPONSE_STRUCT.pack_into(self._map, _RESPONSE_OFFSET, time.monotonic_ns(), gpu.encode())
            self._clear_call()

    def count_cycle(self) -> None:
        self._cycles += 1
        self._clear_call()

    def read(self) -> tuple[int, DriverCall | None]:
        """Return the number of completed cycles and the call in progress."""
        cycles, started, index, cpu_ns, gpu = _CALL_STRUCT.unpack_from(self._map)
        name = CALL_NAMES[index % len(CALL_NAMES)]
        return cycles, DriverCall(_decode_name(gpu), name, started / 1e9, cpu_ns / 1e9) if started else None

    def last_response(self) -> tuple[str, float]:
        """Return the GPU and monotonic time of the driver's last response, or ("", 0.0) before the first."""
        time_ns, gpu = _RESPONSE_STRUCT.unpack_from(self._map, _RESPONSE_OFFSET)
        return _decode_name(gpu), time_ns / 1e9

    def close(self) -> None:
        self._map.close()

    def _clear_call(self) -> None:
        _CALL_STRUCT.pack_into(self._map, 0, self._cycles, 0, 0, 0, b"")


def _decode_name(name: bytes) -> str:
    return name.rstrip(b"\0").decode(errors="replace")
