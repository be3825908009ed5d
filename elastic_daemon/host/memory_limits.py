"""Limits of memory that this process is under beside the machine's: those of its container, or of its systemd unit."""

from __future__ import annotations

import errno
import re
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

import psutil

GROUPS = Path("/sys/fs/cgroup")
OWN = Path("/proc/self/cgroup")

RESERVE = 0.1
"""Share of the memory, the machine's and the container's, and of a file system, that stays free: a copy of weights is a
convenience, not worth a host that runs out of any. Where most experts have a single copy, all of them are asked for."""


class _Files(NamedTuple):
    """What a version of control groups calls them."""

    limit: str
    used: str
    cached: str


V1 = _Files("memory.limit_in_bytes", "memory.usage_in_bytes", "total_inactive_file")
V2 = _Files("memory.max", "memory.current", "inactive_file")


class Room(NamedTuple):
    free: int
    total: int

    def require(self, size: int, what: str) -> None:
        """Raises OSError with ENOSPC if so many bytes would leave less than RESERVE free."""
        if self.free - size < RESERVE * self.total:
            raise OSError(errno.ENOSPC, f"{self.free >> 20} of {self.total >> 20} MiB of the {what} are free")


def require_memory(size: int) -> None:
    """As `Room.require`, of the machine and of each limit."""
    memory = psutil.virtual_memory()
    Room(memory.available, memory.total).require(size, "memory")
    for room in rooms():
        room.require(size, "memory of this container or unit")


def rooms(groups: Path = GROUPS, own: Path = OWN) -> Iterator[Room]:
    """One for each group with a limit that this process is in.

    Files that were read and are not in use count as free, as in the machine's own figure: else a checkpoint that was
    read would fill a container.
    """
    for folder, files in _folders(groups, own):
        try:
            limit, used = ((folder / name).read_text().strip() for name in (files.limit, files.used))
            cached = re.search(rf"^{files.cached} (\d+)$", (folder / "memory.stat").read_text(), re.MULTILINE)
        except OSError:  # the root has no limit, and a container may show less than all
            continue
        if limit != "max":
            yield Room(int(limit) - int(used) + (int(cached[1]) if cached else 0), int(limit))


def _folders(groups: Path, own: Path) -> Iterator[tuple[Path, _Files]]:
    """The group and those above it. A container may see its own as the root, whatever it is called outside."""
    try:
        lines = own.read_text().splitlines()
    except OSError:
        return
    for line in lines:
        _, controllers, path = line.split(":", 2)
        if "memory" in controllers.split(","):
            root, files = groups / "memory", V1
        elif not controllers:
            root, files = groups, V2
        else:
            continue
        group = root / path.strip("/")
        while group != root:
            yield group, files
            group = group.parent
        yield root, files
