"""The GPUs of this host as NVML counts them, for the zygote and its forks. It waits for a GPU that hangs.

A GPU that is lost either keeps its index and cannot be opened, or is left out, and the indices close up.

Which device a rank uses, and what the driver calls it.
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
"""For all processes on one GPU. Each channel keeps a multiprocessor while it waits for peers, and NCCL takes up to 64:
under MPS those that come first would leave none for the last, and all would wait for ever."""


def choose_device(uuid: str | None, index: int, visible: str | None) -> tuple[int, dict[str, str]]:
    """The index of a fork's device, and the variables it needs before it first touches CUDA. Pure.

    Each process counts GPUs anew, so that an index means another GPU once one is gone: a rank sees its own GPU alone,
    by UUID. `index` serves where no UUID is known; `visible`: CUDA_VISIBLE_DEVICES as it is.
    """
    if uuid is not None:
        return 0, {VISIBLE_DEVICES_ENV: uuid}
    names = [name.strip() for name in (visible or "").split(",")]
    if index < len(names) and names[index].startswith(("GPU-", "MIG-")):
        return 0, {VISIBLE_DEVICES_ENV: names[index]}
    return index, {DEVICE_ORDER_ENV: "PCI_BUS_ID"}  # as NVML counts; CUDA's own default is the fastest first


def nccl_channel_env(processes: int) -> dict[str, str]:
    """The variables for each of so many on one GPU."""
    return {NCCL_CHANNELS_ENV: str(max(1, NCCL_CHANNELS_PER_GPU // processes))} if processes > 1 else {}


def get_device_uuid(device: torch.device) -> str | None:
    """As NVML calls the GPU, None on CPU. Initializes CUDA."""
    if device.type != "cuda":
        return None
    import torch

    uuid = getattr(torch.cuda.get_device_properties(device), "uuid", None)
    return f"GPU-{uuid}" if uuid is not None else None


MAX_NVML_REFCOUNT = 10_000
"""NVML does not tell how many it has, and a driver may take a shutdown too many for no error."""


@dataclass(frozen=True)
class GpuInfo:
    """`slot`: its address on the bus. `handle`: good for as long as NVML stays initialized."""

    uuid: str
    pci_address: str | None
    capability: tuple[int, int]
    handle: Any


@contextlib.contextmanager
def enumerate_gpus() -> Iterator[list[GpuInfo | None]]:
    """By index; None: it does not answer. There are none where NVML as a whole does not."""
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
    """By index, at the first call. The zygote makes that, so that all ranks of a host have the same."""
    with enumerate_gpus() as gpus:
        return tuple(gpu.pci_address if gpu else None for gpu in gpus)


def shutdown_nvml() -> None:
    """Shut NVML down as often as it was initialized, which torch does whenever it counts GPUs.

    Else this process would hold them against a reset, and its forks would never see one that has been replaced.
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
