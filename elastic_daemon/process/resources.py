"""The processors next to a GPU. From another socket each launch of a kernel and each copy crosses the link between the
two.

Only threads are bound. Linux takes memory from the node on which a thread runs, and from others when that one is full.
A strict binding of memory would end a rank instead, whose copies of experts may be larger than its node.

Limits of memory that this process is under beside the machine's: those of its container, or of its systemd unit.
"""

from __future__ import annotations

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

RESERVE_FRACTION = 0.1
"""Share of the memory, the machine's and the container's, and of a file system, that stays free: a copy of weights is a
convenience, not worth a host that runs out of any. Where most experts have a single copy, all of them are asked for."""


class _CgroupFiles(NamedTuple):
    """What a version of control groups calls them. `cached`: a pattern for the lines that count the page cache."""

    limits: tuple[str, ...]
    used: str
    cached: str


CGROUP_V1 = _CgroupFiles(("memory.limit_in_bytes",), "memory.usage_in_bytes", "total_(?:in)?active_file")
CGROUP_V2 = _CgroupFiles(("memory.max", "memory.high"), "memory.current", "(?:in)?active_file")
"""Above `memory.high` nobody is killed, but the kernel swaps and holds up whoever wants memory."""


class Capacity(NamedTuple):
    free: int
    total: int

    def require(self, size: int, resource: str) -> None:
        """Raises OSError with ENOSPC if so many bytes would leave less than RESERVE free."""
        if self.free - size < RESERVE_FRACTION * self.total:
            raise OSError(errno.ENOSPC, f"{self.free >> 20} of {self.total >> 20} MiB of the {resource} are free")


def require_memory(size: int) -> None:
    """As `Room.require`, of the machine and of each limit."""
    machine, *limited = memory_capacities()
    machine.require(size, "memory")
    for room in limited:
        room.require(size, "memory of this container or unit")


def memory_capacities() -> list[Capacity]:
    """That of the machine comes first."""
    memory = psutil.virtual_memory()
    return [exclude_cpuless_nodes(Capacity(memory.available, memory.total)), *cgroup_capacities()]


def exclude_cpuless_nodes(machine: Capacity, nodes_dir: Path = NUMA_NODES_DIR) -> Capacity:
    """Without the NUMA nodes that have no processors. On Grace these are the GPUs, and that of a lost rank would pass
    for free memory of the host: the rank could not come back if copies went there."""
    free, total = machine
    for node in nodes_dir.glob("node[0-9]*"):
        try:
            said = "" if (node / "cpulist").read_text().strip() else (node / "meminfo").read_text()
        except OSError:
            continue
        sizes = {name: int(size) << 10 for name, size in re.findall(r"(\S+): +(\d+) kB", said)}
        free -= sum(sizes.get(name, 0) for name in ("MemFree", "Active(file)", "Inactive(file)"))
        total -= sizes.get("MemTotal", 0)
    return (
        Capacity(max(free, 0), total) if total > 0 else machine
    )  # a container may show its own figure as the machine's


def file_system_capacity(directory: Path) -> Capacity:
    """As `df` counts its percentage: blocks that the file system keeps back are no part of it. Raises OSError."""
    space = shutil.disk_usage(directory)
    return Capacity(space.free, space.used + space.free)


def is_memory_backed(directory: Path) -> bool:
    """Whether files in it have no disk behind them. Raises OSError."""
    return _is_tmpfs_device(directory.stat().st_dev)


@cache
def _is_tmpfs_device(device: int) -> bool:
    mount = rf"^\d+ \d+ {os.major(device)}:{os.minor(device)} .* - (tmpfs|ramfs) "
    return re.search(mount, PROC_MOUNTINFO.read_text(errors="replace"), re.MULTILINE) is not None


def cgroup_capacities(cgroup_root: Path = CGROUP_ROOT, proc_cgroup: Path = PROC_CGROUP) -> Iterator[Capacity]:
    """One for each group with a limit that this process is in.

    The page cache counts as free, as in the machine's own figure: else a checkpoint would fill a container. The kernel
    calls it active as soon as two ranks have read it.
    """
    for folder, files in _iter_cgroups(cgroup_root, proc_cgroup):
        try:
            limits = [(folder / name).read_text().strip() for name in files.limits if (folder / name).exists()]
            used = int((folder / files.used).read_text())
            cached = re.findall(rf"^{files.cached} (\d+)$", (folder / "memory.stat").read_text(), re.MULTILINE)
        except OSError:  # the root has no limit, and a container may show less than all
            continue
        if numbers := [int(limit) for limit in limits if limit != "max"]:
            yield Capacity(min(numbers) - used + sum(map(int, cached)), min(numbers))


def warn_if_oom_kills_cgroup(cgroup_root: Path = CGROUP_ROOT, proc_cgroup: Path = PROC_CGROUP) -> None:
    """Kubernetes asks for it in each container, since 1.28."""
    for folder, _ in _iter_cgroups(cgroup_root, proc_cgroup):
        try:
            together = (folder / "memory.oom.group").read_text().strip() == "1"
        except OSError:  # the root has none, nor has version 1
            continue
        if together:
            log.warning(
                "oom_kills_all",
                reason=f"{folder}/memory.oom.group is 1: a rank killed for want of memory takes all processes along",
                hint="set singleProcessOOMKill in the kubelet's configuration, or OOMPolicy=continue in a systemd unit",
            )
            return


def _iter_cgroups(cgroup_root: Path, proc_cgroup: Path) -> Iterator[tuple[Path, _CgroupFiles]]:
    """The group and those above it. A container may see its own as the root, whatever it is called outside."""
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


SYSFS = Path("/sys")


def find_gpu_local_cpus(pci_address: str, allowed: Set[int], force: bool, sysfs: Path = SYSFS) -> set[int] | str:
    """Those of `allowed` that are next to the PCI device of this address, or why a process stays as it is.

    Who has narrowed `allowed` down has a plan of his own, which holds unless they `insist`.
    """
    try:
        node = int((sysfs / "bus/pci/devices" / pci_address / "numa_node").read_text())
        online = _read_cpu_list(sysfs / "devices/system/cpu/online")
        near = _read_cpu_list(sysfs / f"devices/system/node/node{node}/cpulist") if node >= 0 else online
    except (OSError, ValueError) as error:
        return f"the kernel does not say where the GPU is: {error}"
    if allowed <= near:
        return "no processor is nearer than another"
    if not force and not online <= allowed:
        return "the daemon may use only some processors; --numa-bind chooses among these"
    return (near & allowed) or f"the daemon may use no processor of node {node}"


def _read_cpu_list(path: Path) -> set[int]:
    """A file with ranges, such as 0-47,96-143."""
    ranges = [part.split("-") for part in path.read_text().strip().split(",") if part]
    return {number for ends in ranges for number in range(int(ends[0]), int(ends[-1]) + 1)}


def bind_threads(cpus: Set[int]) -> None:
    """All of this process; those that they start inherit it. Raises OSError."""
    for thread in os.listdir("/proc/self/task"):
        with contextlib.suppress(ProcessLookupError):  # it has ended since
            os.sched_setaffinity(int(thread), cpus)
