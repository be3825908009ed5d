"""A node's resources: free memory under cgroup limits, file system space, and the CPUs local to a GPU."""

import contextlib
import errno
import os
import re
import shutil
from collections.abc import Iterator, Set
from functools import cache
from pathlib import Path
from typing import NamedTuple

import psutil
import structlog

log = structlog.get_logger(__name__)

CGROUP_ROOT = Path("/sys/fs/cgroup")
PROC_CGROUP = Path("/proc/self/cgroup")
PROC_MOUNTINFO = Path("/proc/self/mountinfo")
NUMA_NODES_DIR = Path("/sys/devices/system/node")
SYSFS = Path("/sys")

RESERVE_FRACTION = 0.1
"""The fraction of memory and of a file system that stays free. Copies of weights are optional and must not exhaust a
node, yet all experts are copied when most of them have a single replica."""

COMPILER_BYTES = 5 << 30
"""Per job. nvcc 13.0 took up to 4.5 GiB on a sample of FlashInfer's MoE kernels for Hopper."""
COMPILER_FRACTION = 0.25
"""The share of memory for all jobs. The ranks are running meanwhile."""


class _CgroupFiles(NamedTuple):
    """The file names of one cgroup version. `cached` matches the page cache counters in `memory.stat`."""

    limits: tuple[str, ...]
    used: str
    cached: str


CGROUP_V1 = _CgroupFiles(("memory.limit_in_bytes",), "memory.usage_in_bytes", "total_(?:in)?active_file")
CGROUP_V2 = _CgroupFiles(("memory.max", "memory.high"), "memory.current", "(?:in)?active_file")
"""Above `memory.high` nothing is killed, but the kernel swaps and throttles allocations."""


class Capacity(NamedTuple):
    free: int
    total: int

    def require(self, size: int, resource: str) -> None:
        """Raise OSError(ENOSPC) if allocating `size` bytes would leave less than `RESERVE_FRACTION` free."""
        if self.free - size < RESERVE_FRACTION * self.total:
            raise OSError(errno.ENOSPC, f"{self.free >> 20} of {self.total >> 20} MiB of the {resource} are free")


def require_memory(size: int) -> None:
    """Apply `Capacity.require` to the machine's memory and to each cgroup limit."""
    machine, *cgroups = memory_capacities()
    machine.require(size, "memory")
    for cgroup in cgroups:
        cgroup.require(size, "memory of this container or unit")


def memory_capacities() -> list[Capacity]:
    """Return the capacity of the machine, followed by those of the cgroups."""
    memory = psutil.virtual_memory()
    return [exclude_cpuless_nodes(Capacity(memory.available, memory.total)), *cgroup_capacities()]


def max_compiler_jobs() -> int:
    """Return how many kernels may compile at once. ninja would start one job per CPU, whatever the memory limit."""
    limit = min(capacity.total for capacity in memory_capacities())
    return max(1, min(int(limit * COMPILER_FRACTION) // COMPILER_BYTES, len(os.sched_getaffinity(0))))


def exclude_cpuless_nodes(machine: Capacity, nodes_dir: Path = NUMA_NODES_DIR) -> Capacity:
    """Subtract NUMA nodes without CPUs. On Grace these are the GPUs: a lost rank's GPU would count as free host memory,
    and copies stored there would keep the rank from restarting."""
    free, total = machine
    for node in nodes_dir.glob("node[0-9]*"):
        try:
            meminfo = "" if (node / "cpulist").read_text().strip() else (node / "meminfo").read_text()
        except OSError:
            continue
        sizes = {name: int(size) << 10 for name, size in re.findall(r"(\S+): +(\d+) kB", meminfo)}
        free -= sum(sizes.get(name, 0) for name in ("MemFree", "Active(file)", "Inactive(file)"))
        total -= sizes.get("MemTotal", 0)
    # In a container, `machine` may be the container's own, smaller figure.
    return Capacity(max(free, 0), total) if total > 0 else machine


def file_system_capacity(directory: Path) -> Capacity:
    """Return the capacity without reserved blocks, as `df` computes its percentage. Raise OSError."""
    space = shutil.disk_usage(directory)
    return Capacity(space.free, space.used + space.free)


def is_memory_backed(directory: Path) -> bool:
    """Return whether `directory` is on tmpfs or ramfs. Raise OSError."""
    return _is_tmpfs_device(directory.stat().st_dev)


@cache
def _is_tmpfs_device(device: int) -> bool:
    mount = rf"^\d+ \d+ {os.major(device)}:{os.minor(device)} .* - (tmpfs|ramfs) "
    return re.search(mount, PROC_MOUNTINFO.read_text(errors="replace"), re.MULTILINE) is not None


def cgroup_capacities(cgroup_root: Path = CGROUP_ROOT, proc_cgroup: Path = PROC_CGROUP) -> Iterator[Capacity]:
    """Yield the capacity of each enclosing cgroup that has a memory limit.

    The page cache counts as free, as it does for the machine; otherwise a checkpoint would fill a container. This
    includes active pages, because the kernel marks a page active once two ranks have read it.
    """
    for cgroup, files in _iter_cgroups(cgroup_root, proc_cgroup):
        try:
            limits = [(cgroup / name).read_text().strip() for name in files.limits if (cgroup / name).exists()]
            used = int((cgroup / files.used).read_text())
            cached = re.findall(rf"^{files.cached} (\d+)$", (cgroup / "memory.stat").read_text(), re.MULTILINE)
        except OSError:  # the root has no limit, and a container may hide some cgroups
            continue
        if numbers := [int(limit) for limit in limits if limit != "max"]:
            yield Capacity(min(numbers) - used + sum(map(int, cached)), min(numbers))


def warn_if_oom_kills_cgroup(cgroup_root: Path = CGROUP_ROOT, proc_cgroup: Path = PROC_CGROUP) -> None:
    """Warn if `memory.oom.group` is set, as Kubernetes does for every container since 1.28."""
    for cgroup, _ in _iter_cgroups(cgroup_root, proc_cgroup):
        try:
            kills_group = (cgroup / "memory.oom.group").read_text().strip() == "1"
        except OSError:  # absent in the root cgroup and in cgroup v1
            continue
        if kills_group:
            log.warning(
                "oom_kills_all",
                reason=f"{cgroup}/memory.oom.group is 1: an OOM kill of one rank kills all of the daemon's processes",
                hint="set singleProcessOOMKill in the kubelet's configuration, or OOMPolicy=continue in a systemd unit",
            )
            return


def _iter_cgroups(cgroup_root: Path, proc_cgroup: Path) -> Iterator[tuple[Path, _CgroupFiles]]:
    """Yield this process's cgroup and its ancestors, including the root, where a container may see its own cgroup."""
    try:
        lines = proc_cgroup.read_text().splitlines()
    except OSError:
        return
    for line in lines:
        _, controllers, path = line.split(":", 2)
        if "memory" in controllers.split(","):
            root, files = cgroup_root / "memory", CGROUP_V1
        elif not controllers:
            root, files = cgroup_root, CGROUP_V2
        else:
            continue
        group = root / path.strip("/")
        while group != root:
            yield group, files
            group = group.parent
        yield root, files


def find_gpu_local_cpus(pci_address: str, allowed: Set[int], force: bool, sysfs: Path = SYSFS) -> set[int] | str:
    """Return the `allowed` CPUs on the GPU's NUMA node, or the reason not to bind.

    From another socket, every kernel launch and copy crosses the interconnect. An affinity that the operator has
    already restricted is kept unless `force` is set.
    """
    try:
        node = int((sysfs / "bus/pci/devices" / pci_address / "numa_node").read_text())
        online = _read_cpu_list(sysfs / "devices/system/cpu/online")
        local = _read_cpu_list(sysfs / f"devices/system/node/node{node}/cpulist") if node >= 0 else online
    except (OSError, ValueError) as error:
        return f"the GPU's NUMA node is unknown: {error}"
    if allowed <= local:
        return "all allowed CPUs are local to the GPU"
    if not force and not online <= allowed:
        return "the daemon's CPU affinity is already restricted; pass --numa-bind to bind within it"
    return (local & allowed) or f"the daemon's CPU affinity has no CPU of NUMA node {node}"


def _read_cpu_list(path: Path) -> set[int]:
    """Parse a file of ranges such as 0-47,96-143."""
    ranges = [part.split("-") for part in path.read_text().strip().split(",") if part]
    return {cpu for bounds in ranges for cpu in range(int(bounds[0]), int(bounds[-1]) + 1)}


def bind_threads(cpus: Set[int]) -> None:
    """Bind all current and future threads of this process to `cpus`. Raise OSError.

    Memory is not bound. Linux prefers the thread's NUMA node anyway, and a strict binding would kill a rank whose
    expert copies exceed that node.
    """
    for thread in os.listdir("/proc/self/task"):
        with contextlib.suppress(ProcessLookupError):  # the thread has exited
            os.sched_setaffinity(int(thread), cpus)
