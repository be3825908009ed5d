"""Reads the state of a rank's processes from /proc."""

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

COMPILING_PROCESS_NAME = b"compiling"  # a TP worker, which has no page, takes this name while it compiles
_COMPILER_NAMES = (b"nvcc", b"ptxas", b"nvrtc_compile")
_MAX_CHILD_DEPTH = 3  # ninja and a shell may sit between a rank and its compiler


def process_start_time(pid: int) -> int:
    """Return a process's start time in clock ticks after boot, which reveals pid reuse. Raises OSError."""
    return int(_read_proc_stat(pid)[19])


def read_process_state(pid: int, start_time: int) -> ProcessState:
    """Return the state of the main thread of the process with this pid and start time."""
    try:
        fields = _read_proc_stat(pid)
    except (FileNotFoundError, ProcessLookupError):
        return ProcessState.GONE
    except OSError:
        return ProcessState.RUNNING  # unreadable, so rely on the page alone
    if int(fields[19]) != start_time:
        return ProcessState.GONE
    return _PROC_STATE_CODES.get(fields[0], ProcessState.RUNNING)


def read_rank_state(pid: int, start_time: int, tp_worker_pids: Iterable[int]) -> ProcessState:
    """Return the state of a rank, including its TP workers."""
    state, others = read_process_state(pid, start_time), tuple(tp_worker_pids)
    if state is not ProcessState.RUNNING:
        return state
    if any(map(_is_stopped, others)):
        return ProcessState.TP_WORKER_STOPPED
    return ProcessState.COMPILING if any(map(is_compiling, (pid, *others))) else state


def is_compiling(pid: int, depth: int = _MAX_CHILD_DEPTH) -> bool:
    """Return True if a process or its children compile. DeepGEMM and others start nvcc where no hook can see it."""
    # The process name only counts at the top, because a fork may inherit it permanently.
    names = (COMPILING_PROCESS_NAME,) if depth == _MAX_CHILD_DEPTH else _COMPILER_NAMES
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
    """Return the fields of /proc/PID/stat from the third (the state) on. The second can contain any character."""
    with open(f"/proc/{pid}/stat", "rb", buffering=0) as stat:
        return stat.read(1024).rpartition(b")")[2].split()
