"""What the kernel says about the process that owns a page."""

from __future__ import annotations

from collections.abc import Iterable
from pathlib import Path

from watchdog.heartbeat.layout import ProcessState

_PROC_STATE_CODES = {
    b"T": ProcessState.STOPPED,
    b"t": ProcessState.STOPPED,
    b"D": ProcessState.UNINTERRUPTIBLE,
    b"Z": ProcessState.GONE,
    b"X": ProcessState.GONE,
}

COMPILING_PROCESS_NAME = b"compiling"
"""What a process without a page calls itself while it compiles."""
_COMPILER_NAMES = (b"nvcc", b"ptxas", b"nvrtc_compile")
_MAX_CHILD_DEPTH = 3
"""Between a rank and its compiler there may be ninja and a shell."""


def process_start_time(pid: int) -> int:
    """When a process started, in clock ticks after boot: with it, a pid that was used again is not mistaken.

    Raises OSError when there is no such process.
    """
    return int(_read_proc_stat(pid)[19])


def read_process_state(pid: int, start_time: int) -> ProcessState:
    """State of the main thread of the process with this pid and start time."""
    try:
        fields = _read_proc_stat(pid)
    except (FileNotFoundError, ProcessLookupError):
        return ProcessState.GONE
    except OSError:
        return ProcessState.RUNNING  # it cannot be read: the page itself must tell
    if int(fields[19]) != start_time:
        return ProcessState.GONE
    return _PROC_STATE_CODES.get(fields[0], ProcessState.RUNNING)


def read_rank_state(pid: int, start_time: int, tp_worker_pids: Iterable[int]) -> ProcessState:
    """The same of a rank, which may have other processes."""
    state, others = read_process_state(pid, start_time), tuple(tp_worker_pids)
    if state is not ProcessState.RUNNING:
        return state
    if any(map(_is_stopped, others)):
        return ProcessState.TP_WORKER_STOPPED
    return ProcessState.COMPILING if any(map(is_compiling, (pid, *others))) else state


def is_compiling(pid: int, depth: int = _MAX_CHILD_DEPTH) -> bool:
    """Libraries such as DeepGEMM start nvcc from their own code, so that the rank cannot announce it."""
    names = (
        (COMPILING_PROCESS_NAME,) if depth == _MAX_CHILD_DEPTH else _COMPILER_NAMES
    )  # a fork may keep that name for good
    try:
        if Path(f"/proc/{pid}/comm").read_bytes().strip() in names:
            return _PROC_STATE_CODES.get(_read_proc_stat(pid)[0]) not in (ProcessState.GONE, ProcessState.STOPPED)
        children = Path(f"/proc/{pid}/task/{pid}/children").read_bytes().split() if depth else []
    except OSError:
        return False
    return any(is_compiling(int(child), depth - 1) for child in children)


def _is_stopped(pid: int) -> bool:
    try:
        return _PROC_STATE_CODES.get(_read_proc_stat(pid)[0]) is ProcessState.STOPPED
    except OSError:
        return False


def _read_proc_stat(pid: int) -> list[bytes]:
    """Fields of /proc/PID/stat (proc_pid_stat(5)) from the third, the state, on. The second may hold any character."""
    with open(f"/proc/{pid}/stat", "rb", buffering=0) as stat:
        return stat.read(1024).rpartition(b")")[2].split()
