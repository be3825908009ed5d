"""What the processes of a daemon hold: whether changes of the group leave anything behind."""

from __future__ import annotations

import contextlib
import os
import re
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path

PROC = Path("/proc")
TCP_LISTEN_STATE = "0A"

RANK_ROLE = "ranks"
LONG_LIVED_ROLES = ("keeper", "supervisor", "front end", "zygote", "watchdog")
"""Processes that live as long as the daemon. Ranks come and go."""

RESOURCE_NAMES = ("processes", "descriptors", "sockets", "ports", "threads")


def process_title(pid: int) -> str:
    """Its command line. Raises OSError once it has ended."""
    return (PROC / str(pid) / "cmdline").read_bytes().replace(b"\0", b" ").decode(errors="replace").strip()


@dataclass(frozen=True)
class ProcessStats:
    """Sizes in KiB: `rss` is resident, `pss` the proportional share of it. `sockets` holds inodes."""

    pid: int
    role: str
    rss: int
    pss: int
    descriptors: int
    threads: int
    sockets: frozenset[int]

    @classmethod
    def read(cls, pid: int) -> ProcessStats:
        """Raises OSError once it has ended."""
        home = PROC / str(pid)
        sizes = dict(re.findall(r"^(\w+):\s+(\d+) kB", (home / "smaps_rollup").read_text(), re.MULTILINE))
        targets = list(_link_targets(home / "fd"))
        sockets = {int(found[1]) for target in targets if (found := re.fullmatch(r"socket:\[(\d+)\]", target))}
        rss, pss = (int(sizes.get(name, 0)) for name in ("Rss", "Pss"))
        threads = len(os.listdir(home / "task"))
        return cls(pid, parse_role(process_title(pid)), rss, pss, len(targets), threads, frozenset(sockets))


def parse_role(title: str) -> str:
    """What a process of the daemon is, from its command line. Empty for none of those that are known."""
    if found := re.match(r"elastic-daemon: (keeper|supervisor|front end|zygote)\b", title):
        return found[1]
    if title.startswith("elastic-daemon: rank "):
        return RANK_ROLE
    if "elastic_daemon.cli serve" in title or "elastic-daemon serve" in title:
        return "keeper"
    return "watchdog" if "watchdog" in title else ""


def filter_by_role(role: str, pids: Iterable[int]) -> Iterator[int]:
    """Those of them that have it. Any may end while they are looked at."""
    for pid in pids:
        try:
            found = parse_role(process_title(pid))
        except OSError:
            continue
        if found == role:
            yield pid


def _link_targets(folder: Path) -> Iterator[str]:
    """Of the links in it, such as /proc/PID/fd."""
    for name in os.listdir(folder):
        with contextlib.suppress(OSError):
            yield os.readlink(folder / name)


def children(pid: int) -> list[int]:
    """Zombies too. None of a process that has ended."""
    found: list[int] = []
    tasks: list[str] = []
    with contextlib.suppress(OSError):
        tasks = os.listdir(PROC / str(pid) / "task")
    for task in tasks:
        with contextlib.suppress(OSError):  # a thread that has ended meanwhile
            found += [int(child) for child in (PROC / str(pid) / "task" / task / "children").read_text().split()]
    return found


def descendants(pid: int) -> list[int]:
    """The process and all below it."""
    return [pid, *(one for child in children(pid) for one in descendants(child))]


def read_process_tree(pid: int) -> list[ProcessStats]:
    """The process and all below it, but for those that end just now."""
    found = []
    for one in descendants(pid):
        with contextlib.suppress(OSError):
            found.append(ProcessStats.read(one))
    return found


def total_pss_mib(pid: int) -> float:
    """The proportional share of the process and all below it."""
    return sum(one.pss for one in read_process_tree(pid)) / 1024


@dataclass(frozen=True)
class Footprint:
    """Of a daemon at rest: what is counted in its lasting processes and in all others, and the resident memory of the
    lasting ones, in KiB."""

    lasting: Mapping[str, int]
    others: Mapping[str, int]
    rss: Mapping[str, int]

    @classmethod
    def from_processes(cls, processes: Iterable[ProcessStats], listeners: frozenset[int]) -> Footprint:
        """`listeners`: see there."""
        processes = list(processes)
        lasting = [one for one in processes if one.role in LONG_LIVED_ROLES]
        return cls(
            lasting=_count_resources(lasting, listeners),
            others=_count_resources([one for one in processes if one.role not in LONG_LIVED_ROLES], listeners),
            rss={role: sum(one.rss for one in lasting if one.role == role) for role in LONG_LIVED_ROLES},
        )

    def growth(self, before: Footprint) -> dict[str, int]:
        """Since `before`: the most that either kind of processes has grown by, of each count; and the most of a lasting
        process's memory, in KiB."""
        kinds = ((self.lasting, before.lasting), (self.others, before.others))
        grown = {name: max(now[name] - then[name] for now, then in kinds) for name in RESOURCE_NAMES}
        return grown | {"memory": max(self.rss[role] - before.rss[role] for role in LONG_LIVED_ROLES)}


def _count_resources(processes: list[ProcessStats], listeners: frozenset[int]) -> dict[str, int]:
    """A socket that several of them hold counts once."""
    sockets = frozenset[int]().union(*(one.sockets for one in processes))
    descriptors, threads = sum(one.descriptors for one in processes), sum(one.threads for one in processes)
    return dict(
        zip(RESOURCE_NAMES, (len(processes), descriptors, len(sockets), len(sockets & listeners), threads), strict=True)
    )


def listening_inodes() -> frozenset[int]:
    """Inodes of all TCP sockets that listen."""
    lines = [line.split() for name in ("tcp", "tcp6") for line in (PROC / "net" / name).read_text().splitlines()[1:]]
    return frozenset(int(fields[9]) for fields in lines if fields[3] == TCP_LISTEN_STATE)
