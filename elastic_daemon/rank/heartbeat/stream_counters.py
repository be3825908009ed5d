"""Counters of collectives on the heartbeat page, written by the GPU in the order of its stream.

The host only puts collectives on a stream: what it counted would run ahead of the device by steps. So the page is
mapped for the device, and a write is put on the stream before each collective and behind it (CUDA driver API, "Stream
Memory Operations"). A write stores a number, so it would be wrong in a CUDA graph that is replayed: the collectives of
a graph are counted before it and behind it, all at once.
"""

from __future__ import annotations

import contextlib
import ctypes
import mmap
from collections.abc import Callable, Iterator, Sequence

import structlog
import torch

from elastic_daemon.rank.distributed.nccl_lifecycle import NcclAbort
from elastic_daemon.rank.heartbeat.device_times import DeviceTimer, StepTimes
from watchdog.heartbeat.layout import COMPLETED, ENTERED, PAGE_BYTES, Collective, Granularity

log = structlog.get_logger(__name__)

CUDA_DRIVER_LIBRARY = "libcuda.so.1"
_WORD_BYTES = 8


class StreamCounters:
    """What a rank counts collectives with on its GPU. The mapping lasts until the process ends, however it does."""

    def __init__(self, device: torch.device) -> None:
        self._device = device
        self._driver: ctypes.CDLL | None = None
        self._page_address = 0
        self._timer: DeviceTimer | None = None

    def map_page(self, page: mmap.mmap) -> Granularity:
        """Map this process's page for the device. Returns what will be counted.

        That is whole steps, and a line in the log, where the driver does not map it, as for files that are not in
        memory.
        """
        try:
            torch.cuda.set_device(self._device)
            torch.cuda.init()
            self._register_page(page, ctypes.CDLL(CUDA_DRIVER_LIBRARY))
        except (OSError, AttributeError, RuntimeError) as error:
            log.warning("heartbeat_per_step", reason=str(error))
            return Granularity.STEP
        return Granularity.DEVICE

    def make_counter(self) -> CollectiveCounter | None:
        """For the collectives of a new group; nothing may be under way on the stream. None if steps are counted."""
        if self._driver is None:
            return None
        self._timer = DeviceTimer(
            lambda: torch.cuda.Event(enable_timing=True), is_freeing=lambda: bool(NcclAbort.in_progress())
        )
        return CollectiveCounter(self._write_word, self._timer)

    def begin_step(self, number: int, is_prefill: bool) -> StepTimes | None:
        """A step of the newest group is about to be launched. Returns what an earlier one took, once that is known."""
        return self._timer.begin_step(number, is_prefill) if self._timer is not None else None

    def on_step_output(self, is_latest: bool) -> None:
        """The host has the output of a step. `newest`: it has launched none behind that."""
        if self._timer is not None:
            self._timer.on_step_output(is_latest)

    def _register_page(self, page: mmap.mmap, driver: ctypes.CDLL) -> None:
        # CUresult cuStreamWriteValue64(CUstream, CUdeviceptr, cuuint64_t value, unsigned flags); flags 0: what was
        # written before is visible first. cuMemHostGetDevicePointer(CUdeviceptr *, void *, unsigned flags)
        # cuMemHostRegister(void *, size_t, unsigned flags); not the runtime's: torch would take its error for its own.
        driver.cuStreamWriteValue64_v2.argtypes = [ctypes.c_void_p, ctypes.c_uint64, ctypes.c_uint64, ctypes.c_uint]
        driver.cuMemHostGetDevicePointer_v2.argtypes = [ctypes.POINTER(ctypes.c_uint64), ctypes.c_void_p, ctypes.c_uint]
        address = ctypes.addressof(ctypes.c_char.from_buffer(page))
        mapped = ctypes.c_uint64()
        driver.cuMemHostRegister_v2.argtypes = [ctypes.c_void_p, ctypes.c_size_t, ctypes.c_uint]
        torch.cuda.synchronize(self._device)  # the device has a context now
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
        """Collectives go into a graph meanwhile. Yields how many of each kind that are in the end.

        Where groups share this count, the one that began last gets those of all.
        """
        self._captured = captured = [0] * len(Collective)
        try:
            yield captured
        finally:
            self._captured = None

    @contextlib.contextmanager
    def replaying(self, captured: Sequence[int]) -> Iterator[None]:
        """A graph with so many collectives is put on the stream meanwhile."""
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
        """A collective is about to be put on the stream."""
        if self._captured is not None:
            self._captured[kind] += 1
            return
        self._entered[kind] += 1
        self._write(ENTERED + kind, self._entered[kind])
        self._timer.enter(kind)

    def complete(self, kind: Collective) -> None:
        """The stream waits for the collective that was put on it last."""
        if self._captured is not None:
            return
        self._completed[kind] += 1
        self._timer.complete(kind)
        self._write(COMPLETED + kind, self._completed[kind])


def _check_cuda(name: str, code: int) -> None:
    if code != 0:
        raise OSError(f"{name}: CUDA error {code}")
