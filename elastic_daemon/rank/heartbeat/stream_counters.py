"""Collective counters on the heartbeat page that the GPU writes in stream order.

Counters on the host would run whole steps ahead of the device. The page is therefore mapped for the device, and a write
is enqueued before and after each collective (CUDA driver API, "Stream Memory Operations"). A write stores a constant,
so it cannot be part of a CUDA graph: all collectives of a graph are counted at once, before and after its replay.
"""

from __future__ import annotations

import contextlib
import ctypes
import mmap
from collections.abc import Callable, Iterator, Sequence

import structlog
import torch

from elastic_daemon.rank.distributed.nccl_lifecycle import NcclAbort
from elastic_daemon.rank.heartbeat.device_times import DeviceTimer
from watchdog.heartbeat.layout import COMPLETED, ENTERED, PAGE_BYTES, Collective, Granularity

log = structlog.get_logger(__name__)

CUDA_DRIVER_LIBRARY = "libcuda.so.1"
_WORD_BYTES = 8


class StreamCounters:
    """A heartbeat page's mapping for the GPU, which lasts until the process exits."""

    def __init__(self, device: torch.device) -> None:
        self._device = device
        self._driver: ctypes.CDLL | None = None
        self._page_address = 0
        self.timer: DeviceTimer | None = None  # of the newest group

    def map_page(self, page: mmap.mmap) -> Granularity:
        """Map the page for the device. Fall back to counting steps if the driver refuses, as for a file on disk."""
        try:
            torch.cuda.set_device(self._device)
            torch.cuda.init()
            self._register_page(page, ctypes.CDLL(CUDA_DRIVER_LIBRARY))
        except (OSError, AttributeError, RuntimeError) as error:
            log.warning("heartbeat_per_step", reason=str(error))
            return Granularity.STEP
        return Granularity.DEVICE

    def make_counter(self) -> CollectiveCounter | None:
        """Return the counter for a new group, or None if the page is not mapped. The stream must be idle."""
        if self._driver is None:
            return None
        self.timer = DeviceTimer(
            lambda: torch.cuda.Event(enable_timing=True), is_freeing=lambda: bool(NcclAbort.in_progress())
        )
        return CollectiveCounter(self._write_word, self.timer)

    def _register_page(self, page: mmap.mmap, driver: ctypes.CDLL) -> None:
        # cuStreamWriteValue64 without flags makes earlier writes visible first. The driver's cuMemHostRegister is used
        # because torch would take an error of the runtime's version for its own.
        driver.cuStreamWriteValue64_v2.argtypes = [ctypes.c_void_p, ctypes.c_uint64, ctypes.c_uint64, ctypes.c_uint]
        driver.cuMemHostGetDevicePointer_v2.argtypes = [ctypes.POINTER(ctypes.c_uint64), ctypes.c_void_p, ctypes.c_uint]
        driver.cuMemHostRegister_v2.argtypes = [ctypes.c_void_p, ctypes.c_size_t, ctypes.c_uint]
        address = ctypes.addressof(ctypes.c_char.from_buffer(page))
        mapped = ctypes.c_uint64()
        torch.cuda.synchronize(self._device)  # creates the context
        _check_cuda("cuMemHostRegister", driver.cuMemHostRegister_v2(address, PAGE_BYTES, 0))
        _check_cuda("cuMemHostGetDevicePointer", driver.cuMemHostGetDevicePointer_v2(ctypes.byref(mapped), address, 0))
        self._page_address, self._driver = mapped.value, driver
        self._write_word(ENTERED, 0)

    def _write_word(self, word: int, value: int) -> None:
        assert self._driver is not None
        stream = torch.cuda.current_stream(self._device).cuda_stream
        address = self._page_address + word * _WORD_BYTES
        _check_cuda("cuStreamWriteValue64", self._driver.cuStreamWriteValue64_v2(stream, address, value, 0))


class CollectiveCounter:
    """Counts the collectives of one group, from 0. `write(word, value)` stores to the page in stream order."""

    def __init__(self, write: Callable[[int, int], None], timer: DeviceTimer) -> None:
        self._write = write
        self._timer = timer
        self._entered = [0] * len(Collective)
        self._completed = [0] * len(Collective)
        self._captured: list[int] | None = None

    @contextlib.contextmanager
    def capturing(self) -> Iterator[list[int]]:
        """Count the collectives of a graph capture, by kind, into the yielded list.

        If several groups share this counter, the last one to enter gets the counts of all.
        """
        self._captured = captured = [0] * len(Collective)
        try:
            yield captured
        finally:
            self._captured = None

    @contextlib.contextmanager
    def replaying(self, captured: Sequence[int]) -> Iterator[None]:
        """Count the `captured` collectives of a graph that the block replays."""
        self._timer.skip_step()
        self._add_counts(self._entered, ENTERED, captured)
        yield
        self._add_counts(self._completed, COMPLETED, captured)

    def _add_counts(self, counts: list[int], first_word: int, increments: Sequence[int]) -> None:
        for kind, number in enumerate(increments):
            if number:
                counts[kind] += number
                self._write(first_word + kind, counts[kind])

    def enter(self, kind: Collective) -> None:
        """Call this before enqueuing a collective."""
        if self._captured is not None:
            self._captured[kind] += 1
            return
        self._entered[kind] += 1
        self._write(ENTERED + kind, self._entered[kind])
        self._timer.enter(kind)

    def complete(self, kind: Collective) -> None:
        """Call this once the stream waits for the last enqueued collective."""
        if self._captured is not None:
            return
        self._completed[kind] += 1
        self._timer.complete(kind)
        self._write(COMPLETED + kind, self._completed[kind])


def _check_cuda(name: str, code: int) -> None:
    if code != 0:
        raise OSError(f"{name}: CUDA error {code}")
