"""Reads the resource use of a daemon's processes from /proc, to find leaks."""

from __future__ import annotations

import contextlib
import os
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

import psutil

PROC = Path("/proc")
TCP_LISTEN_STATE = "0A"

RANK_ROLE, MASTER_ROLE = "ranks", "master"
LONG_LIVED_ROLES = (MASTER_ROLE, "supervisor", "front end", "zygote", "watchdog")
"""The processes that live as long as the daemon. The names are keys in JSON results."""

RESOURCE_NAMES = ("processes", "descriptors", "sockets", "ports", "threads")


def process_title(pid: int) -> str:
    """Return the command line. Raise OSError if the process has exited."""
    return (PROC / str(pid) / "cmdline").read_bytes().replace(b"\0", b" ").decode(errors="replace").strip()


@dataclass(frozen=True)
class ProcessStats:
    pid: int
    role: str
    rss: int  # KiB
    pss: int  # KiB
    descriptors: int
    threads: int
    sockets: frozenset[int]  # inodes

    @classmethod
    def read(cls, pid: int) -> ProcessStats:
        """Raise OSError if the process has exited."""
        directory = PROC / str(pid)
        sizes = dict(re.findall(r"^(\w+):\s+(\d+) kB", (directory / "smaps_rollup").read_text(), re.MULTILINE))
        targets = list(_link_targets(directory / "fd"))
        sockets = {int(match[1]) for target in targets if (match := re.fullmatch(r"socket:\[(\d+)\]", target))}
        rss, pss = (int(sizes.get(name, 0)) for name in ("Rss", "Pss"))
        threads = len(os.listdir(directory / "task"))
        return cls(pid, parse_role(process_title(pid)), rss, pss, len(targets), threads, frozenset(sockets))


def parse_role(title: str) -> str:
    """Return the role of the daemon process with this command line, or "" if it is unknown."""
    if match := re.match(rf"elastic-daemon: ({MASTER_ROLE}|supervisor|front end|zygote|sandbox zygote)\b", title):
        return match[1]
    if title.startswith("elastic-daemon: rank "):
        return RANK_ROLE
    if "elastic_daemon.cli serve" in title or "elastic-daemon serve" in title:
        return MASTER_ROLE
    return "watchdog" if "watchdog" in title else ""


def process_titles(pids: Iterable[int]) -> dict[int, str]:
    """Return the command lines by pid, skipping processes that have exited."""
    titles = {}
    for pid in pids:
        with contextlib.suppress(OSError):
            titles[pid] = process_title(pid)
    return titles


def filter_by_role(role: str, pids: Iterable[int]) -> list[int]:
    return [pid for pid, title in process_titles(pids).items() if parse_role(title) == role]


def _link_targets(directory: Path) -> Iterator[str]:
    for name in os.listdir(directory):
        with contextlib.suppress(OSError):
            yield os.readlink(directory / name)


def children(pid: int) -> list[int]:
    """Return the child pids, including zombies. A process that has exited has none."""
    pids: list[int] = []
    with contextlib.suppress(OSError):
        for task in (PROC / str(pid) / "task").iterdir():
            with contextlib.suppress(OSError):  # the thread has exited
                pids += map(int, (task / "children").read_text().split())
    return pids


def descendants(pid: int) -> list[int]:
    """Return `pid` followed by all its descendants."""
    return [pid, *(descendant for child in children(pid) for descendant in descendants(child))]


def read_process_tree(root_pid: int) -> list[ProcessStats]:
    processes = []
    for pid in descendants(root_pid):
        with contextlib.suppress(OSError):
            processes.append(ProcessStats.read(pid))
    return processes


def total_pss_mib(root_pid: int) -> float:
    return sum(process.pss for process in read_process_tree(root_pid)) / 1024


def cpu_times_by_title(root_pid: int) -> dict[str, float]:
    """Return the CPU seconds of the processes in a tree, summed by the first 60 characters of their titles."""
    times: dict[str, float] = {}
    for pid, title in process_titles(descendants(root_pid)).items():
        with contextlib.suppress(psutil.Error):
            name = title[:60] or "?"
            times[name] = times.get(name, 0.0) + sum(psutil.Process(pid).cpu_times()[:2])
    return times


@dataclass(frozen=True)
class Footprint:
    """The resources that an idle daemon holds."""

    lasting: Mapping[str, int]  # counts by resource, in the long-lived processes
    others: Mapping[str, int]
    rss: Mapping[str, int]  # KiB, by long-lived role

    @classmethod
    def from_processes(cls, processes: Sequence[ProcessStats], listeners: frozenset[int]) -> Footprint:
        """Sum up `processes`. `listeners` is the result of `listening_inodes`."""
        long_lived = [process for process in processes if process.role in LONG_LIVED_ROLES]
        others = [process for process in processes if process.role not in LONG_LIVED_ROLES]
        rss = {role: sum(process.rss for process in long_lived if process.role == role) for role in LONG_LIVED_ROLES}
        return cls(_count_resources(long_lived, listeners), _count_resources(others, listeners), rss)

    def growth(self, before: Footprint) -> dict[str, int]:
        """Return the largest growth of each resource count, and of a long-lived process's RSS in KiB."""
        pairs = ((self.lasting, before.lasting), (self.others, before.others))
        counts = {name: max(now[name] - then[name] for now, then in pairs) for name in RESOURCE_NAMES}
        return counts | {"memory": max(self.rss[role] - before.rss[role] for role in LONG_LIVED_ROLES)}


def _count_resources(processes: list[ProcessStats], listeners: frozenset[int]) -> dict[str, int]:
    sockets = frozenset[int]().union(*(process.sockets for process in processes))  # a shared socket counts once
    descriptors, threads = sum(p.descriptors for p in processes), sum(p.threads for p in processes)
    counts = len(processes), descriptors, len(sockets), len(sockets & listeners), threads
    return dict(zip(RESOURCE_NAMES, counts, strict=True))


def listening_inodes() -> frozenset[int]:
    """Return the inodes of all listening TCP sockets."""
    lines = [line.split() for name in ("tcp", "tcp6") for line in (PROC / "net" / name).read_text().splitlines()[1:]]
    return frozenset(int(fields[9]) for fields in lines if fields[3] == TCP_LISTEN_STATE)
