"""What the kernel says about the process that owns a page."""

from __future__ import annotations

from collections.abc import Iterable
from pathlib import Path

from watchdog.heartbeat.layout import ProcessState

_STATES = {
    b"T": ProcessState.STOPPED,
    b"t": ProcessState.STOPPED,
    b"D": ProcessState.UNINTERRUPTIBLE,
    b"Z": ProcessState.GONE,
    b"X": ProcessState.GONE,
}

COMPILING_NAME = b"compiling"
"""What a process without a page calls itself while it compiles."""
_COMPILERS = (b"nvcc", b"ptxas", b"nvrtc_compile")
_GENERATIONS = 3
"""Between a rank and its compiler there may be ninja and a shell."""


def start_time(pid: int) -> int:
    """When a process started, in clock ticks after boot: with it, a pid that was used again is not mistaken.

    Raises OSError when there is no such process.
    """
    return int(_stat_after_name(pid)[19])


def process_state(pid: int, started: int) -> ProcessState:
    """State of the main thread of the process with this pid and start time."""
    try:
        fields = _stat_after_name(pid)
    except (FileNotFoundError, ProcessLookupError):
        return ProcessState.GONE
    except OSError:
        return ProcessState.RUNNING  # it cannot be read: the page itself must tell
    if int(fields[19]) != started:
        return ProcessState.GONE
    return _STATES.get(fields[0], ProcessState.RUNNING)


def rank_state(pid: int, started: int, followers: Iterable[int]) -> ProcessState:
    """The same of a rank, which may have other processes."""
    state, others = process_state(pid, started), tuple(followers)
    if state is not ProcessState.RUNNING:
        return state
    if any(map(_stopped, others)):
        return ProcessState.FOLLOWER_STOPPED
    return ProcessState.COMPILING if any(map(compiles, (pid, *others))) else state


def compiles(pid: int, generations: int = _GENERATIONS) -> bool:
    """Libraries such as DeepGEMM start nvcc from their own code, so that the rank cannot announce it."""
    names = (COMPILING_NAME,) if generations == _GENERATIONS else _COMPILERS  # a fork may keep that name for good
    try:
        if Path(f"/proc/{pid}/comm").read_bytes().strip() in names:
            return _STATES.get(_stat_after_name(pid)[0]) not in (ProcessState.GONE, ProcessState.STOPPED)
        children = Path(f"/proc/{pid}/task/{pid}/children").read_bytes().split() if generations else []
    except OSError:
        return False
    return any(compiles(int(child), generations - 1) for child in children)


def _stopped(pid: int) -> bool:
    try:
        return _STATES.get(_stat_after_name(pid)[0]) is ProcessState.STOPPED
    except OSError:
        return False


def _stat_after_name(pid: int) -> list[bytes]:
    """Fields of /proc/PID/stat (proc_pid_stat(5)) from the third, the state, on. The second may hold any character."""
    with open(f"/proc/{pid}/stat", "rb", buffering=0) as stat:
        return stat.read(1024).rpartition(b")")[2].split()
