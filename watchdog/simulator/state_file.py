"""The state file of the simulated GPUs, read and written through the compiled control library.

That library does what Python cannot: ordered stores that other processes never see half of, and futex wake-ups.

The state file as Python sees it. `native/state.h` is the definition; `control.py` compares the two at load.
"""

from __future__ import annotations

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
from typing import Self

from watchdog.policy.state import write_atomically
from watchdog.simulator.library import CONTROL_LIBRARY, NoState, SimulatorError, library_dir

LAYOUT_VERSION = 1
MAX_GPUS = 72
LOST_LISTED = 2
NVLINKS = 18
NVLINK_COUNTERS = 5
EVENT_SLOTS = 1024


class Feature(IntFlag):
    """What a GPU can lack; calls for it then answer NVML_ERROR_NOT_SUPPORTED."""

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
    NVLINK_SUMS = 1 << 10  # NVLink errors of all links in one value
    NVLINK_ERRORS = 1 << 11  # NVLink errors but recoveries: Blackwell
    NVSWITCH = 1 << 12  # without one, GPUs are bridged in pairs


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
        ("fabric_cluster", c_uint8 * 16),
    ]


class EventRecord(Structure):
    """What an injection asks for: `struct sim_event` without its sequence number."""

    _fields_ = [("type", c_uint64), ("data", c_uint64)]


HEADER = struct.Struct("<QII")
"""magic, layout, size: how `struct sim_state` begins."""

MAGIC = int.from_bytes(b"NVMLSIM1", "little")

LOCK_TIMEOUT_MS = 5000
"""A change takes microseconds: one who holds the lock for this long is stopped."""


@cache
def load_control_library() -> ctypes.CDLL:
    """The control library. Raises NotBuilt, and SimulatorError when its layout is another than layout.py's."""
    loaded = ctypes.CDLL(str(library_dir() / CONTROL_LIBRARY), use_errno=True)
    loaded.sim_open.restype = ctypes.c_void_p
    loaded.sim_open.argtypes = [ctypes.c_char_p]
    for name in ("sim_close", "sim_unlock", "sim_count", "sim_wake"):
        getattr(loaded, name).argtypes = [ctypes.c_void_p]
    loaded.sim_count.restype = ctypes.c_uint32
    loaded.sim_lock.argtypes = [ctypes.c_void_p, ctypes.c_uint32]
    loaded.sim_set_count.argtypes = [ctypes.c_void_p, ctypes.c_uint32]
    for name in ("sim_get", "sim_get_locked", "sim_put"):
        getattr(loaded, name).argtypes = [ctypes.c_void_p, ctypes.c_uint32, ctypes.POINTER(GpuRecord)]
    loaded.sim_post.argtypes = [ctypes.c_void_p, ctypes.c_uint32, ctypes.c_uint64, ctypes.c_uint64]
    for name in (
        "sim_close",
        "sim_unlock",
        "sim_set_count",
        "sim_get",
        "sim_get_locked",
        "sim_put",
        "sim_post",
        "sim_wake",
    ):
        getattr(loaded, name).restype = None
    described = [
        LAYOUT_VERSION,
        MAX_GPUS,
        NVLINKS,
        NVLINK_COUNTERS,
        state_file_size(loaded),
        ctypes.sizeof(GpuRecord),
        GpuRecord.flap_start_ns.offset,
        GpuRecord.temperature_c.offset,
        GpuRecord.nvlink_errors.offset,
        GpuRecord.fabric_cluster.offset,
    ]
    if described != list((ctypes.c_uint32 * len(described)).in_dll(loaded, "sim_layout")):
        raise SimulatorError("layout.py and native/state.h describe the simulated GPUs differently")
    return loaded


def state_file_size(library: ctypes.CDLL) -> int:
    """Bytes of a state file."""
    return int((ctypes.c_uint32 * 5).in_dll(library, "sim_layout")[4])


class StateFile:
    """One open state file; its methods may be called from several threads and processes."""

    def __init__(self, handle: int) -> None:
        self._handle: int | None = handle
        self._library = load_control_library()
        self._thread_lock = threading.Lock()  # the file's lock belongs to the process

    @classmethod
    def open(cls, path: Path) -> Self:
        """Raises NoState, NotBuilt."""
        handle = load_control_library().sim_open(os.fsencode(path))
        if handle:
            return cls(handle)
        code = ctypes.get_errno()
        if code == errno.ENOENT:
            raise NoState(
                f"no simulated GPUs in {path.parent}: start the daemon with --device cpu, or name its --runtime-dir"
            )
        if code in (errno.EPROTO, errno.EINVAL):
            raise NoState(f"{path} is of another version of the simulated driver: start the daemon again")
        raise NoState(f"{path} cannot be used: {os.strerror(code)}")

    @classmethod
    def create(cls, path: Path) -> Self:
        """Open it, made anew without GPUs if there is none of this version. Raises SimulatorError, NotBuilt."""
        loaded = load_control_library()
        with contextlib.suppress(NoState):
            return cls.open(path)
        try:
            path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
            # No holes: on a full file system, a store to one through the mapping would end its process with SIGBUS.
            empty = HEADER.pack(MAGIC, LAYOUT_VERSION, state_file_size(loaded)).ljust(state_file_size(loaded), b"\0")
            write_atomically(path, empty, durable=False)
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
        """A consistent copy of each GPU's record."""
        with self._thread_lock:
            handle = self._require_handle()
            return [
                self._read_record(self._library.sim_get, handle, index)
                for index in range(self._library.sim_count(handle))
            ]

    def update(
        self,
        choose: Callable[[list[GpuRecord]], int],
        change: Callable[[GpuRecord], None],
        events: Sequence[EventRecord] = (),
    ) -> None:
        """Change the GPU that `choose` picks, post events of it, wake all waiters: as one step to other writers.

        Nothing is changed if one of the functions raises.
        """
        with self._locked() as handle:
            read = self._library.sim_get_locked
            records = [self._read_record(read, handle, index) for index in range(self._library.sim_count(handle))]
            index = choose(records)
            change(records[index])
            self._library.sim_put(handle, index, records[index])
            for event in events:
                self._library.sim_post(handle, index, event.type, event.data)
            self._library.sim_wake(handle)

    def rewrite(self, count: int, change: Callable[[int, GpuRecord], None]) -> None:
        """Make it `count` GPUs and change each one."""
        with self._locked() as handle:
            for index in range(count):
                record = self._read_record(self._library.sim_get_locked, handle, index)
                change(index, record)
                self._library.sim_put(handle, index, record)
            self._library.sim_set_count(handle, count)
            self._library.sim_wake(handle)

    @staticmethod
    def _read_record(get: Callable[[int, int, GpuRecord], None], handle: int, index: int) -> GpuRecord:
        record = GpuRecord()
        get(handle, index, record)
        return record

    def _require_handle(self) -> int:
        if self._handle is None:
            raise SimulatorError("this simulator has been closed")
        return self._handle

    @contextlib.contextmanager
    def _locked(self) -> Iterator[int]:
        with self._thread_lock:
            handle = self._require_handle()
            if code := self._library.sim_lock(handle, LOCK_TIMEOUT_MS):
                raise SimulatorError(
                    f"the simulated GPUs are being changed by another process that does not finish "
                    f"({LOCK_TIMEOUT_MS / 1000:g} s waited)"
                    if code == errno.ETIMEDOUT
                    else f"the simulated GPUs cannot be locked: {os.strerror(code)}"
                )
            try:
                yield handle
            finally:
                self._library.sim_unlock(handle)
