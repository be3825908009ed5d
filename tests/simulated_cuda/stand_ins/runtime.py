"""Streams, events, memory statistics and driver calls of a device that finishes all work as it is queued."""

from __future__ import annotations

import ctypes
import enum
import functools
import sys
import time
from types import ModuleType, SimpleNamespace

import torch

from tests.simulated_cuda.stand_ins import nccl

FREE_BYTES, TOTAL_BYTES = 60 << 30, 80 << 30


def do_nothing(*_, **__) -> None:
    pass


class Event:
    def __init__(self, *_, **__) -> None:
        self._recorded_at = 0.0

    def record(self, stream=None) -> None:
        self._recorded_at = time.monotonic()

    def query(self) -> bool:
        if nccl.is_freeing_older_group():
            nccl.report_misuse("an event was queried, with the GIL held, while an older group was being freed")
        return True

    def elapsed_time(self, end_event: Event) -> float:
        return 1000 * (end_event._recorded_at - self._recorded_at)

    wait = synchronize = do_nothing


class Stream:
    device = torch.device("cpu")
    cuda_stream = stream_id = device_index = device_type = 0

    def record_event(self, event: Event | None = None) -> Event:
        event = event or Event()
        event.record(self)
        return event

    def query(self) -> bool:
        return True

    def __enter__(self) -> Stream:
        return self

    __init__ = __exit__ = wait_event = wait_stream = synchronize = do_nothing


def _without_pinning(factory):
    @functools.wraps(factory)
    def allocate(*args, pin_memory=False, **options):
        return factory(*args, **options)

    return allocate


@ctypes.CFUNCTYPE(ctypes.c_int, ctypes.c_void_p, ctypes.c_size_t, ctypes.c_uint)
def _register_host_memory(_address, _size, _flags) -> int:
    return 0


@ctypes.CFUNCTYPE(ctypes.c_int, ctypes.POINTER(ctypes.c_uint64), ctypes.c_void_p, ctypes.c_uint)
def _get_device_pointer(result, address, _flags) -> int:
    result[0] = address
    return 0


@ctypes.CFUNCTYPE(ctypes.c_int, ctypes.c_void_p, ctypes.c_uint64, ctypes.c_uint64, ctypes.c_uint)
def _write_value(_stream, address, value, _flags) -> int:
    ctypes.c_uint64.from_address(address).value = value
    return 0


LIBRARY = SimpleNamespace(
    cuMemHostRegister_v2=_register_host_memory,
    cuMemHostGetDevicePointer_v2=_get_device_pointer,
    cuStreamWriteValue64_v2=_write_value,
)
"""The functions of libcuda with which the device writes to the heartbeat page."""


def _make_bindings() -> ModuleType:
    """Return `cuda.bindings` with the calls that prepare a group for graphs. No graph is ever captured."""
    result = enum.Enum("CUresult", ["CUDA_SUCCESS"])
    calls = ("cuCtxGetCurrent", "cuCtxSetCurrent", "cuModuleLoadData", "cuModuleGetFunction", "cuLaunchKernel")
    bindings = ModuleType("cuda.bindings")
    bindings.driver = SimpleNamespace(
        CUresult=result,
        CUkernelNodeAttrID=enum.Enum("CUkernelNodeAttrID", ["CU_LAUNCH_ATTRIBUTE_DEVICE_UPDATABLE_KERNEL_NODE"]),
        **dict.fromkeys(calls, lambda *_: (result.CUDA_SUCCESS, object())),
    )
    return bindings


def install() -> None:
    """Call this after importing vLLM's CPU worker, which puts its own placeholders in some of the same places."""
    cuda = torch.cuda
    torch.Event = cuda.Event = Event
    torch.Stream = cuda.Stream = Stream
    torch.accelerator.current_stream = cuda.current_stream = cuda.stream = lambda *_, **__: Stream()
    for name in ("init", "set_device", "synchronize", "empty_cache", "reset_peak_memory_stats", "set_rng_state"):
        setattr(cuda, name, functools.partial(do_nothing))  # distinct objects: Dynamo tells functions apart by identity
    cuda.get_rng_state = lambda *_: torch.zeros(16, dtype=torch.uint8)
    cuda.mem_get_info = lambda *_: (FREE_BYTES, TOTAL_BYTES)
    cuda.memory_allocated = cuda.max_memory_allocated = lambda *_: 0
    cuda.get_allocator_backend = lambda: "native"
    cuda.memory_snapshot = lambda: []
    torch.empty, torch.zeros = _without_pinning(torch.empty), _without_pinning(torch.zeros)
    sys.modules["cuda"], sys.modules["cuda.bindings"] = ModuleType("cuda"), _make_bindings()
