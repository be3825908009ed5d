"""Assign a GPU to each rank, and enumerate the node's GPUs for the zygote and its forks.

The NVML calls here block on a hung GPU. A lost GPU either keeps its index and fails to open, or disappears and shifts
the indices of the others.
"""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Iterator
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import pynvml as nv

from watchdog.nvml.driver import get_pci_bus_id, to_str

if TYPE_CHECKING:
    import torch

VISIBLE_DEVICES_ENV = "CUDA_VISIBLE_DEVICES"
DEVICE_ORDER_ENV = "CUDA_DEVICE_ORDER"
NCCL_CHANNELS_ENV = "NCCL_MAX_NCHANNELS"

NCCL_CHANNELS_PER_GPU = 32
"""The budget for all processes on one GPU. Each channel occupies an SM while it waits for peers, and NCCL uses up to
64. Under MPS the first processes would leave no SM for the last, and all would deadlock. Large steps can stall
despite this limit: FlashInfer's sort needs 124 of an H200's 132 SMs."""


def is_accelerator(device: torch.device | str) -> bool:
    """Return True if a device, or a device type, runs work asynchronously on streams and in its own memory.

    A rank decides by this wherever it takes another path than on CPU, so that tests can run those paths on CPU tensors.
    Only code that depends on the hardware itself, such as its kernels, speed or identity, looks at the device type.
    """
    return (device if isinstance(device, str) else device.type) != "cpu"


def choose_device(uuid: str | None, index: int, visible: str | None) -> tuple[int, dict[str, str]]:
    """Return a rank's device index, and the variables to set before it initializes CUDA.

    Indices shift when a GPU disappears, so a rank sees only its own GPU, selected by UUID. `index` is the fallback if
    no UUID is known. `visible` is the current value of CUDA_VISIBLE_DEVICES.
    """
    if uuid is not None:
        return 0, {VISIBLE_DEVICES_ENV: uuid}
    names = [name.strip() for name in (visible or "").split(",")]
    if index < len(names) and names[index].startswith(("GPU-", "MIG-")):
        return 0, {VISIBLE_DEVICES_ENV: names[index]}
    return index, {DEVICE_ORDER_ENV: "PCI_BUS_ID"}  # NVML's order. CUDA's default is fastest first.


def shared_gpu_env(processes: int) -> dict[str, str]:
    """Return the variables for each of `processes` processes that share a GPU."""
    if processes == 1:
        return {}
    return {"NCCL_MULTI_RANK_GPU_ENABLE": "1", NCCL_CHANNELS_ENV: str(max(1, NCCL_CHANNELS_PER_GPU // processes))}


def get_device_uuid(device: torch.device) -> str | None:
    """Return the GPU's UUID in NVML's format, or None on CPU. This initializes CUDA."""
    if device.type != "cuda":
        return None
    import torch

    uuid = getattr(torch.cuda.get_device_properties(device), "uuid", None)
    return f"GPU-{uuid}" if uuid is not None else None


MAX_NVML_REFCOUNT = 10_000
"""NVML does not expose its reference count, and a driver may accept an extra shutdown without an error."""


@dataclass(frozen=True)
class GpuInfo:
    """A GPU as NVML reports it. `handle` is valid while NVML stays initialized."""

    uuid: str
    pci_address: str | None
    capability: tuple[int, int]
    handle: Any


@contextlib.contextmanager
def enumerate_gpus() -> Iterator[list[GpuInfo | None]]:
    """Yield the GPUs by index, with None for one that fails to respond. The list is empty if NVML itself fails."""
    with contextlib.ExitStack() as stack:
        try:
            nv.nvmlInit()
            stack.callback(nv.nvmlShutdown)
            count = nv.nvmlDeviceGetCount()
        except nv.NVMLError:
            count = 0
        yield [_query_gpu(index) for index in range(count)]


@functools.cache
def initial_pci_addresses() -> tuple[str | None, ...]:
    """Return the PCI addresses by index. The zygote makes the first call, so all ranks of a node see the same."""
    with enumerate_gpus() as gpus:
        return tuple(gpu.pci_address if gpu else None for gpu in gpus)


def shutdown_nvml() -> None:
    """Release all references to NVML, which torch initializes each time it counts GPUs.

    Otherwise this process would block a GPU reset, and its forks would never see a replacement GPU.
    """
    with contextlib.suppress(nv.NVMLError):
        nv.nvmlInit()
        for _ in range(MAX_NVML_REFCOUNT):
            nv.nvmlShutdown()


def _query_gpu(index: int) -> GpuInfo | None:
    try:
        handle = nv.nvmlDeviceGetHandleByIndex(index)
        capability = nv.nvmlDeviceGetCudaComputeCapability(handle)
        return GpuInfo(to_str(nv.nvmlDeviceGetUUID(handle)), get_pci_bus_id(handle), capability, handle)
    except nv.NVMLError:
        return None
