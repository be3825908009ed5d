"""Queries the real NVIDIA driver for GPUs, their memory use and their processes."""

import contextlib
import threading
from collections.abc import Collection
from dataclasses import dataclass
from importlib import metadata
from typing import Any

from bench.lib import process_stats
from watchdog.nvml.driver import to_str

MIB = 1 << 20
QUERY_TIMEOUT_S = 20.0


@dataclass(frozen=True)
class Gpu:
    uuid: str
    name: str
    used_mib: float
    pids: frozenset[int]


@dataclass(frozen=True)
class DriverInfo:
    version: str
    gpus: tuple[Gpu, ...]

    @property
    def name(self) -> str:
        names = sorted({gpu.name for gpu in self.gpus})
        return f"{len(self.gpus)} x {', '.join(names)}" if names else ""


def query_driver() -> DriverInfo | None:
    """Return None if there is no driver or it times out. NVML calls can hang forever, so they run in a thread."""
    results: list[DriverInfo | None] = []
    thread = threading.Thread(target=lambda: results.append(_query_nvml()), daemon=True)
    thread.start()
    thread.join(QUERY_TIMEOUT_S)
    return results[0] if results else None


def _query_nvml() -> DriverInfo | None:
    import pynvml

    try:
        pynvml.nvmlInit()
    except pynvml.NVMLError:
        return None
    try:
        gpus = tuple(_query_gpu(pynvml, index) for index in range(pynvml.nvmlDeviceGetCount()))
        return DriverInfo(to_str(pynvml.nvmlSystemGetDriverVersion()), gpus)
    finally:
        with contextlib.suppress(pynvml.NVMLError):
            pynvml.nvmlShutdown()


def _query_gpu(nvml: Any, index: int) -> Gpu:
    handle, pids = nvml.nvmlDeviceGetHandleByIndex(index), frozenset[int]()
    with contextlib.suppress(nvml.NVMLError):
        pids = frozenset(process.pid for process in nvml.nvmlDeviceGetComputeRunningProcesses(handle))
    uuid, name = to_str(nvml.nvmlDeviceGetUUID(handle)), to_str(nvml.nvmlDeviceGetName(handle))
    return Gpu(uuid, name, nvml.nvmlDeviceGetMemoryInfo(handle).used / MIB, pids)


def used_memory_mib(gpus: Collection[str], pid: int) -> float:
    """Return the memory that all processes use on these GPUs or, without a driver, the PSS of process tree `pid`."""
    if (driver := query_driver()) is not None:
        return sum(gpu.used_mib for gpu in driver.gpus if gpu.uuid in gpus)
    return process_stats.total_pss_mib(pid)


def compare_pids(rank_pids: Collection[int], driver_pids: Collection[int]) -> str:
    """Describe how the driver's process list relates to the ranks. The result starts with DISAGREES on a conflict."""
    ranks, listed = set(rank_pids), set(driver_pids)
    if not listed:
        return "the driver lists no processes"
    if ranks <= listed:
        return f"agrees; {len(listed - ranks)} other processes"
    if not ranks & listed and len(ranks) == len(listed):
        return "as many processes as ranks, in another pid namespace"
    return f"DISAGREES: the ranks are {sorted(ranks)}, the driver lists {sorted(listed)}"


def nccl_versions() -> dict[str, str]:
    """Return the version of each NCCL package. As with imports, the first one on the path wins."""
    names = {package.metadata["Name"] or "" for package in metadata.distributions()}
    return {name: metadata.version(name) for name in sorted(names) if name.startswith("nvidia-nccl")}
