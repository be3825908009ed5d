"""NCCL's table of the host's GPUs, on a host that has lost or gained one.

NCCL makes it once in a process, from NVML (src/misc/nvmlwrap.cc). It opens every GPU, whichever the process may use,
and asks each pair whether it can talk. If one does not answer, this process never gets a communicator. And ranks tell
each other indices of that table, which shift when a GPU goes or comes. So a rank that starts on such a host answers
these questions itself: each GPU has the index that it had at first, and one that is lost has a stand-in.
"""

from __future__ import annotations

import contextlib
import ctypes
import itertools
from collections.abc import Iterator, Sequence
from ctypes import CFUNCTYPE, POINTER, c_int, c_uint, c_void_p
from typing import Any

import pynvml as nv
import structlog

from elastic_daemon.patches import elf
from elastic_daemon.vllm_compat.devices import GpuInfo, enumerate_gpus, initial_pci_addresses

log = structlog.get_logger(__name__)

NVML_LIBRARY = "libnvidia-ml.so.1"
P2P_READ = 0


@contextlib.contextmanager
def stable_nvml_indices() -> Iterator[None]:
    """Around the first communicator of a process. Where all GPUs answer and are in their places, it does nothing."""
    with enumerate_gpus() as gpus, contextlib.ExitStack() as stack:
        table = restore_gpu_indices(initial_pci_addresses(), gpus)
        opened = [gpu.handle for gpu in gpus if gpu]
        talk = [_get_p2p_status(*pair, P2P_READ) for pair in itertools.pairwise(opened)]
        if opened and (table != gpus or None in gpus or None in talk):
            usual = next((status for status in talk if status is not None), nv.NVML_P2P_STATUS_OK)
            try:
                stack.enter_context(_override_nvml(table, usual))
            except (OSError, AttributeError) as error:
                log.warning("nccl_gpus_not_shown", error=str(error))
            else:
                log.info("nccl_gpus_shown", slots=[gpu and gpu.pci_address for gpu in table])
        yield


def restore_gpu_indices(initial_slots: Sequence[str | None], gpus: Sequence[GpuInfo | None]) -> list[GpuInfo | None]:
    """`gpus` at the indices that their slots had at `first`; one in a new slot at a free index, or behind all. Pure."""
    pairs = zip(initial_slots, gpus, strict=False)
    if len(initial_slots) == len(gpus) and all(gpu is None or slot in (None, gpu.pci_address) for slot, gpu in pairs):
        return list(gpus)
    there = [gpu for gpu in gpus if gpu]
    known = {gpu.pci_address: gpu for gpu in there if gpu.pci_address is not None and gpu.pci_address in initial_slots}
    new = (gpu for gpu in there if gpu.pci_address not in known)
    return [*[known.get(slot) if slot else next(new, None) for slot in initial_slots], *new]


def _get_p2p_status(one: Any, other: Any, kind: int) -> int | None:
    try:
        return int(nv.nvmlDeviceGetP2PStatus(one, other, kind))
    except nv.NVMLError:
        return None


@contextlib.contextmanager
def _override_nvml(table: Sequence[GpuInfo | None], default_p2p_status: int) -> Iterator[None]:
    """`usual`: what two GPUs say of each other, and so a replacement will, whose rank may join this one."""
    # A stand-in is a small number, where no handle of NVML is.
    handles = [ctypes.cast(gpu.handle, c_void_p).value if gpu else 1 + index for index, gpu in enumerate(table)]
    gpus = dict(zip(handles, table, strict=True))

    @CFUNCTYPE(c_int, POINTER(c_uint))
    def count(answer: Any) -> int:
        answer[0] = len(table)
        return int(nv.NVML_SUCCESS)

    @CFUNCTYPE(c_int, c_uint, POINTER(c_void_p))
    def handle(index: int, answer: Any) -> int:
        if index >= len(handles):
            return int(nv.NVML_ERROR_INVALID_ARGUMENT)
        answer[0] = handles[index]
        return int(nv.NVML_SUCCESS)

    @CFUNCTYPE(c_int, c_void_p, POINTER(c_int), POINTER(c_int))
    def capability(device: int, major: Any, minor: Any) -> int:
        major[0], minor[0] = gpu.capability if (gpu := gpus.get(device)) else (0, 0)
        return int(nv.NVML_SUCCESS)

    @CFUNCTYPE(c_int, c_void_p, c_void_p, c_int, POINTER(c_int))
    def p2p(device: int, peer: int, kind: int, answer: Any) -> int:
        one, other = gpus.get(device), gpus.get(peer)
        status = _get_p2p_status(one.handle, other.handle, kind) if one and other else None
        answer[0] = default_p2p_status if status is None else status
        return int(nv.NVML_SUCCESS)

    library = ctypes.CDLL(NVML_LIBRARY)
    # pynvml keeps what it has looked up: before, or `p2p` would call itself.
    nv._nvmlGetFunctionPointer("nvmlDeviceGetP2PStatus")
    with elf.redirected(
        "nvml.nccl_gpu_table",
        library,
        nvmlDeviceGetCount_v2=count,
        nvmlDeviceGetHandleByIndex=handle,
        nvmlDeviceGetCudaComputeCapability=capability,
        nvmlDeviceGetP2PStatus=p2p,
    ):
        yield
