"""Reads and writes the state file of the simulated GPUs through the compiled control library.

The library provides what Python cannot: ordered stores that other processes never see half done, and futex wake-ups.
`native/state.h` defines the layout, and the structures here are checked against it when the library is loaded.
"""

import contextlib
import ctypes
import errno
import os
import struct
import threading
from collections.abc import Callable, Iterator, Sequence
from ctypes import Structure, c_char, c_uint8, c_uint32, c_uint64
from enum import IntFlag
from functools import cache
from pathlib import Path
from typing import Any, Self

from watchdog.policy.state import write_atomically
from watchdog.simulator.library import CONTROL_LIBRARY, NoState, SimulatorError, library_dir

LAYOUT_VERSION = 2
MAX_GPUS = 72
LOST_LISTED = 2
NVLINKS = 18
NVLINK_COUNTERS = 5


class Feature(IntFlag):
    """Features that a GPU can lack. Calls for them then return NVML_ERROR_NOT_SUPPORTED."""

    ECC = 1 << 0
    REMAPPED_ROWS = 1 << 1
    RECOVERY_ACTION = 1 << 2
    NVLINK = 1 << 3
    FABRIC = 1 << 4
    PCIE_REPLAY = 1 << 5
    CLOCK_REASONS = 1 << 6
    TEMPERATURE = 1 << 7
    EVENTS = 1 << 8
    NEW_EVENTS = 1 << 9  # GPU unavailable, recovery action
    NVLINK_SUMS = 1 << 10  # NVLink error counts summed over all links
    NVLINK_ERRORS = 1 << 11  # NVLink error counts other than recoveries, which Blackwell lacks
    NVSWITCH = 1 << 12  # without it, GPUs are bridged in pairs


class EventType(IntFlag):
    """As in nvml.h (nvidia-ml-py 13.615.71, `nvmlEventType*`)."""

    SINGLE_BIT_ECC = 0x1
    DOUBLE_BIT_ECC = 0x2
    XID = 0x8
    GPU_UNAVAILABLE = 0x4000
    RECOVERY_ACTION = 0x8000


class GpuRecord(Structure):
    """`struct sim_gpu`."""

    _fields_ = [
        ("uuid", c_char * 48),
        ("name", c_char * 64),
        ("generation", c_uint32),
        ("spare", c_uint32),
        ("lost", c_uint32),
        ("reset_required", c_uint32),
        ("hang", c_uint32),
        ("latency_ms", c_uint32),
        ("flap_start_ns", c_uint64),
        ("flap_period_ns", c_uint64),
        ("unsupported", c_uint64),
        ("clock_reasons", c_uint64),
        ("memory_total", c_uint64),
        ("memory_used", c_uint64),
        ("ecc", c_uint64 * 2 * 2),
        ("temperature_c", c_uint32),
        ("power_mw", c_uint32),
        ("utilization_percent", c_uint32),
        ("recovery_action", c_uint32),
        ("remapped_corrected", c_uint32),
        ("remapped_uncorrected", c_uint32),
        ("remap_pending", c_uint32),
        ("remap_failure", c_uint32),
        ("pcie_replays", c_uint32),
        ("nvlinks", c_uint32),
        ("nvlinks_up", c_uint64),
        ("nvlink_errors", c_uint64 * NVLINK_COUNTERS * NVLINKS),
        ("fabric_state", c_uint32),
        ("fabric_status", c_uint32),
        ("fabric_clique", c_uint32),
        ("fabric_health", c_uint32),
        ("fabric_summary", c_uint32),
        ("error", c_uint32),
        ("process", c_uint32),
        ("pcie_width", c_uint32),
        ("fabric_cluster", c_uint8 * 16),
    ]


class EventRecord(Structure):
    """An event to post. As in nvml.h, `data` is 0 for every type but Xid."""

    _fields_ = [("type", c_uint64), ("data", c_uint64)]


HEADER = struct.Struct("<QII")
"""The first fields of `struct sim_state`: magic, layout and size."""

MAGIC = int.from_bytes(b"NVMLSIM1", "little")

LOCK_TIMEOUT_MS = 5000
"""A change takes microseconds, so a process that holds the lock this long is stopped."""


@cache
def load_control_library(runtime_dir: Path) -> ctypes.CDLL:
    """Load the control library. Raises NotBuilt, or SimulatorError if it is unusable or has another layout."""
    try:
        library = ctypes.CDLL(str(library_dir(runtime_dir) / CONTROL_LIBRARY), use_errno=True)
    except OSError as error:
        raise SimulatorError(f"{error}; its file system must not be mounted with noexec") from error
    handle, record = ctypes.c_void_p, ctypes.POINTER(GpuRecord)
    prototypes: tuple[tuple[Any, ...], ...] = (
        (library.sim_open, handle, ctypes.c_char_p),
        (library.sim_close, None, handle),
        (library.sim_lock, ctypes.c_int, handle, c_uint32),
        (library.sim_unlock, None, handle),
        (library.sim_count, c_uint32, handle),
        (library.sim_set_count, None, handle, c_uint32),
        (library.sim_get, None, handle, c_uint32, record),
        (library.sim_get_locked, None, handle, c_uint32, record),
        (library.sim_put, None, handle, c_uint32, record),
        (library.sim_post, None, handle, c_uint32, c_uint64, c_uint64),
        (library.sim_wake, None, handle),
    )
    for function, restype, *argtypes in prototypes:
        function.restype, function.argtypes = restype, argtypes
    expected = [
        LAYOUT_VERSION,
        MAX_GPUS,
        NVLINKS,
        NVLINK_COUNTERS,
        state_file_size(library),
        ctypes.sizeof(GpuRecord),
        GpuRecord.flap_start_ns.offset,
        GpuRecord.temperature_c.offset,
        GpuRecord.nvlink_errors.offset,
        GpuRecord.fabric_cluster.offset,
    ]
    if expected != list((c_uint32 * len(expected)).in_dll(library, "sim_layout")):
        raise SimulatorError("state_file.py and native/state.h define different layouts for the simulated GPUs")
    return library


def state_file_size(library: ctypes.CDLL) -> int:
    return int((c_uint32 * 5).in_dll(library, "sim_layout")[4])


class StateFile:
    """An open state file. It is safe to use from multiple threads and processes."""

    def __init__(self, library: ctypes.CDLL, handle: int) -> None:
        self._handle: int | None = handle
        self._library = library
        self._thread_lock = threading.Lock()  # the file lock does not exclude this process's other threads

    @classmethod
    def open(cls, path: Path) -> Self:
        """Open an existing state file. Raises NoState or NotBuilt."""
        library = load_control_library(path.parent)
        if handle := library.sim_open(os.fsencode(path)):
            return cls(library, handle)
        code = ctypes.get_errno()
        if code == errno.ENOENT:
            raise NoState(
                f"no simulated GPUs in {path.parent}: start the daemon with --device cpu, or pass its --runtime-dir"
            )
        if code in (errno.EPROTO, errno.EINVAL):
            raise NoState(f"{path} is from another version of the simulated driver: restart the daemon")
        raise NoState(f"{path} cannot be used: {os.strerror(code)}")

    @classmethod
    def create(cls, path: Path) -> Self:
        """Open the state file, first creating an empty one if it is missing or incompatible. Raises SimulatorError."""
        size = state_file_size(load_control_library(path.parent))
        with contextlib.suppress(NoState):
            return cls.open(path)
        try:
            path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
            # Not sparse: on a full file system, a store into a hole through the mapping would raise SIGBUS.
            write_atomically(path, HEADER.pack(MAGIC, LAYOUT_VERSION, size).ljust(size, b"\0"), durable=False)
        except OSError as error:
            raise SimulatorError(f"the simulated GPUs cannot be written to {path}: {error.strerror}") from error
        return cls.open(path)

    def close(self) -> None:
        with self._thread_lock:
            if self._handle is not None:
                self._library.sim_close(self._handle)
                self._handle = None

    def __del__(self) -> None:
        self.close()

    def read_all(self) -> list[GpuRecord]:
        """Return a consistent copy of each GPU's record."""
        with self._thread_lock:
            handle = self._require_handle()
            return self._read_records(self._library.sim_get, handle, self._library.sim_count(handle))

    def update(
        self,
        choose: Callable[[list[GpuRecord]], int],
        change: Callable[[GpuRecord], None],
        events: Sequence[EventRecord] = (),
    ) -> None:
        """Atomically change the GPU that `choose` picks, post `events` and wake waiters, unless a callback raises."""
        with self._locked() as handle:
            records = self._read_records(self._library.sim_get_locked, handle, self._library.sim_count(handle))
            index = choose(records)
            change(records[index])
            self._library.sim_put(handle, index, records[index])
            for event in events:
                self._library.sim_post(handle, index, event.type, event.data)
            self._library.sim_wake(handle)

    def rewrite(self, count: int, change: Callable[[int, GpuRecord], None]) -> None:
        """Set the number of GPUs to `count`, and change each one."""
        with self._locked() as handle:
            for index, record in enumerate(self._read_records(self._library.sim_get_locked, handle, count)):
                change(index, record)
                self._library.sim_put(handle, index, record)
            self._library.sim_set_count(handle, count)
            self._library.sim_wake(handle)

    @staticmethod
    def _read_records(read: Callable[[int, int, GpuRecord], None], handle: int, count: int) -> list[GpuRecord]:
        records = [GpuRecord() for _ in range(count)]
        for index, record in enumerate(records):
            read(handle, index, record)
        return records

    def _require_handle(self) -> int:
        if self._handle is None:
            raise SimulatorError("this simulator has been closed")
        return self._handle

    @contextlib.contextmanager
    def _locked(self) -> Iterator[int]:
        with self._thread_lock:
            handle = self._require_handle()
            if code := self._library.sim_lock(handle, LOCK_TIMEOUT_MS):
                timeout = f"another process has held the lock for {LOCK_TIMEOUT_MS / 1000:g} s"
                reason = timeout if code == errno.ETIMEDOUT else os.strerror(code)
                raise SimulatorError(f"the simulated GPUs cannot be locked: {reason}")
            try:
                yield handle
            finally:
                self._library.sim_unlock(handle)
