"""What the driver says of GPUs, their memory and the processes on them. Everything is empty where there is none."""

from __future__ import annotations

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
    """`used`: MiB. `pids`: of the processes on it."""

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
    """Of the real driver; None without one, or where it does not answer in time: a call to it might never return."""
    answer: list[DriverInfo | None] = []
    thread = threading.Thread(target=lambda: answer.append(_query_nvml()), daemon=True)
    thread.start()
    thread.join(QUERY_TIMEOUT_S)
    return answer[0] if answer else None


def _query_nvml() -> DriverInfo | None:
    import pynvml

    try:
        pynvml.nvmlInit()
    except pynvml.NVMLError:
        return None
    try:
        count = pynvml.nvmlDeviceGetCount()
        return DriverInfo(
            to_str(pynvml.nvmlSystemGetDriverVersion()), tuple(_query_gpu(pynvml, index) for index in range(count))
        )
    finally:
        with contextlib.suppress(pynvml.NVMLError):
            pynvml.nvmlShutdown()


def _query_gpu(nvml: Any, index: int) -> Gpu:
    handle, pids = nvml.nvmlDeviceGetHandleByIndex(index), frozenset[int]()
    with contextlib.suppress(nvml.NVMLError):
        pids = frozenset(one.pid for one in nvml.nvmlDeviceGetComputeRunningProcesses(handle))
    uuid, name = to_str(nvml.nvmlDeviceGetUUID(handle)), to_str(nvml.nvmlDeviceGetName(handle))
    return Gpu(uuid, name, nvml.nvmlDeviceGetMemoryInfo(handle).used / MIB, pids)


def used_memory_mib(gpus: Collection[str], pid: int) -> float:
    """In use on the GPUs with these UUIDs, whoever uses it; without a driver, what the daemon with this pid and all
    below it hold of the host's."""
    if (driver := query_driver()) is not None:
        return sum(gpu.used_mib for gpu in driver.gpus if gpu.uuid in gpus)
    return process_stats.total_pss_mib(pid)


def compare_pids(rank_pids: Collection[int], driver_pids: Collection[int]) -> str:
    """Whether the processes that the driver sees are our ranks; begins with DISAGREES if they cannot be."""
    own, theirs = set(rank_pids), set(driver_pids)
    if not theirs:
        return "the driver lists no processes"
    if own <= theirs:
        return f"agrees; {len(theirs - own)} processes of others"
    if not own & theirs and len(own) == len(theirs):
        return "as many processes as ranks, with pids of another namespace"
    return f"DISAGREES: ranks {sorted(own)}, the driver sees {sorted(theirs)}"


def nccl_versions() -> dict[str, str]:
    """Packages that bring NCCL, each as it is imported: the first of its name on the path."""
    names = {package.metadata["Name"] or "" for package in metadata.distributions()}
    return {name: metadata.version(name) for name in sorted(names) if name.startswith("nvidia-nccl")}
