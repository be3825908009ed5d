"""Read /proc for processes that may exit at any moment."""

import contextlib
import ctypes
import os
import signal
from collections.abc import Iterable, Iterator
from pathlib import Path

import pytest

PTRACE_SEIZE = 0x4206


def read(pid: int, name: str) -> str:
    """Return a file of /proc/PID, such as `cmdline`, or an empty string if the process is gone."""
    try:
        return Path(f"/proc/{pid}/{name}").read_text(encoding="utf-8", errors="surrogateescape")
    except (FileNotFoundError, ProcessLookupError):
        return ""


def state(pid: int) -> str:
    """Return the process's state letter (Z for a zombie), or an empty string if it is gone."""
    stat = read(pid, "stat")
    return stat.rpartition(")")[2].split()[0] if stat else ""


def alive(pids: Iterable[int]) -> list[int]:
    """Return the pids that exist and are not zombies."""
    return [pid for pid in pids if state(pid) not in ("", "Z")]


@contextlib.contextmanager
def killed_but_unreapable(pid: int) -> Iterator[None]:
    """Kill a process but hide its exit from its parent, as when the driver of a lost GPU blocks the exit.

    This works by tracing: the tracer is notified of an exit first. The caller must not be the parent.
    """
    if ctypes.CDLL(None, use_errno=True).ptrace(PTRACE_SEIZE, pid, None, None):
        pytest.skip(f"ptrace is not permitted: {os.strerror(ctypes.get_errno())}")
    os.kill(pid, signal.SIGKILL)
    try:
        yield
    finally:
        while os.WIFSTOPPED(os.waitpid(pid, 0)[1]):
            pass
