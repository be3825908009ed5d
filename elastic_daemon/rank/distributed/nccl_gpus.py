"""Keeps NCCL's GPU table consistent on a node that has lost or gained a GPU.

NCCL builds the table once per process from NVML (src/misc/nvmlwrap.cc). It opens every GPU, visible or not, and queries
the P2P status of each pair; if one GPU fails, the process never gets a communicator. Ranks also exchange indices into
the table, which shift when a GPU disappears or appears. So a rank that starts on such a node answers those NVML calls
itself: every GPU keeps its original index, and a lost GPU gets a placeholder.
"""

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
    """Wrap the creation of a process's first communicator. Does nothing if all GPUs respond and none has moved."""
    with enumerate_gpus() as gpus, contextlib.ExitStack() as stack:
        table = restore_gpu_indices(initial_pci_addresses(), gpus)
        handles = [gpu.handle for gpu in gpus if gpu]
        statuses = [_get_p2p_status(*pair, P2P_READ) for pair in itertools.pairwise(handles)]
        if handles and (table != gpus or None in gpus or None in statuses):
            default_status = next((status for status in statuses if status is not None), nv.NVML_P2P_STATUS_OK)
            try:
                stack.enter_context(_override_nvml(table, default_status))
            except (OSError, AttributeError) as error:
                log.warning("nccl_gpus_not_shown", error=str(error))
            else:
                log.info("nccl_gpus_shown", slots=[gpu and gpu.pci_address for gpu in table])
        yield


def restore_gpu_indices(initial_slots: Sequence[str | None], gpus: Sequence[GpuInfo | None]) -> list[GpuInfo | None]:
    """Put each GPU at the original index of its PCI slot. A GPU in a new slot takes a free index or is appended."""
    pairs = zip(initial_slots, gpus, strict=False)
    if len(initial_slots) == len(gpus) and all(gpu is None or slot in (None, gpu.pci_address) for slot, gpu in pairs):
        return list(gpus)
    present = [gpu for gpu in gpus if gpu]
    known = {g.pci_address: g for g in present if g.pci_address is not None and g.pci_address in initial_slots}
    new = (gpu for gpu in present if gpu.pci_address not in known)
    return [*[known.get(slot) if slot else next(new, None) for slot in initial_slots], *new]


def _get_p2p_status(device: Any, peer: Any, kind: int) -> int | None:
    try:
        return int(nv.nvmlDeviceGetP2PStatus(device, peer, kind))
    except nv.NVMLError:
        return None


@contextlib.contextmanager
def _override_nvml(table: Sequence[GpuInfo | None], default_p2p_status: int) -> Iterator[None]:
    """Answer NVML calls from `table`. Lost GPUs report `default_p2p_status`, as their replacements will."""
    # A placeholder handle is a small integer, which no real NVML handle is.
    handles = [ctypes.cast(gpu.handle, c_void_p).value if gpu else 1 + index for index, gpu in enumerate(table)]
    gpus = dict(zip(handles, table, strict=True))

    @CFUNCTYPE(c_int, POINTER(c_uint))
    def count(out: Any) -> int:
        out[0] = len(table)
        return int(nv.NVML_SUCCESS)

    @CFUNCTYPE(c_int, c_uint, POINTER(c_void_p))
    def handle(index: int, out: Any) -> int:
        if index >= len(handles):
            return int(nv.NVML_ERROR_INVALID_ARGUMENT)
        out[0] = handles[index]
        return int(nv.NVML_SUCCESS)

    @CFUNCTYPE(c_int, c_void_p, POINTER(c_int), POINTER(c_int))
    def capability(device: int, major: Any, minor: Any) -> int:
        major[0], minor[0] = gpu.capability if (gpu := gpus.get(device)) else (0, 0)
        return int(nv.NVML_SUCCESS)

    @CFUNCTYPE(c_int, c_void_p, c_void_p, c_int, POINTER(c_int))
    def p2p(device: int, peer: int, kind: int, out: Any) -> int:
        gpu, peer_gpu = gpus.get(device), gpus.get(peer)
        status = _get_p2p_status(gpu.handle, peer_gpu.handle, kind) if gpu and peer_gpu else None
        out[0] = default_p2p_status if status is None else status
        return int(nv.NVML_SUCCESS)

    library = ctypes.CDLL(NVML_LIBRARY)
    # Make pynvml cache the real function before the redirect, or `p2p` would call itself.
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
