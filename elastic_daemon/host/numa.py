"""The processors next to a GPU. From another socket each launch of a kernel and each copy crosses the link between the
two.

Only threads are bound. Linux takes memory from the node on which a thread runs, and from others when that one is full.
A strict binding of memory would end a rank instead, whose copies of experts may be larger than its node.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Set
from pathlib import Path

SYSFS = Path("/sys")


def processors_for(address: str, allowed: Set[int], insist: bool, sysfs: Path = SYSFS) -> set[int] | str:
    """Those of `allowed` that are next to the PCI device of this address, or why a process stays as it is.

    Who has narrowed `allowed` down has a plan of his own, which holds unless they `insist`.
    """
    try:
        node = int((sysfs / "bus/pci/devices" / address / "numa_node").read_text())
        online = _listed(sysfs / "devices/system/cpu/online")
        near = _listed(sysfs / f"devices/system/node/node{node}/cpulist") if node >= 0 else online
    except (OSError, ValueError) as error:
        return f"the kernel does not say where the GPU is: {error}"
    if allowed <= near:
        return "no processor is nearer than another"
    if not insist and not online <= allowed:
        return "the daemon may use only some processors; --numa-bind chooses among these"
    return (near & allowed) or f"the daemon may use no processor of node {node}"


def _listed(path: Path) -> set[int]:
    """A file with ranges, such as 0-47,96-143."""
    ranges = [part.split("-") for part in path.read_text().strip().split(",") if part]
    return {number for ends in ranges for number in range(int(ends[0]), int(ends[-1]) + 1)}


def bind_threads(processors: Set[int]) -> None:
    """All of this process; those that they start inherit it. Raises OSError."""
    for thread in os.listdir("/proc/self/task"):
        with contextlib.suppress(ProcessLookupError):  # it has ended since
            os.sched_setaffinity(int(thread), processors)
