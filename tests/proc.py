"""What Linux says of processes that may end while one asks (/proc)."""

from __future__ import annotations

import contextlib
import ctypes
import os
import signal
from collections.abc import Iterable, Iterator
from pathlib import Path

import pytest

PTRACE_SEIZE = 0x4206


def read(pid: int, name: str) -> str:
    """One of its files, such as `cmdline`; empty for a process that has ended meanwhile."""
    try:
        return Path(f"/proc/{pid}/{name}").read_text(encoding="utf-8", errors="surrogateescape")
    except (FileNotFoundError, ProcessLookupError):
        return ""


def state(pid: int) -> str:
    """One letter; Z for a zombie, empty for none."""
    stat = read(pid, "stat")
    return stat.rpartition(")")[2].split()[0] if stat else ""


def alive(pids: Iterable[int]) -> list[int]:
    """Those that run; a zombie does not."""
    return [pid for pid in pids if state(pid) not in ("", "Z")]


@contextlib.contextmanager
def killed_and_held(pid: int) -> Iterator[None]:
    """Kill it, and keep its end from its parent, who waits as for a process that the driver of a lost GPU holds.

    The parent has to be another process: the end of one that is traced goes to its tracer first.
    """
    if ctypes.CDLL(None, use_errno=True).ptrace(PTRACE_SEIZE, pid, None, None):
        pytest.skip(f"processes cannot be traced here: {os.strerror(ctypes.get_errno())}")
    os.kill(pid, signal.SIGKILL)
    try:
        yield
    finally:
        while os.WIFSTOPPED(os.waitpid(pid, 0)[1]):
            pass
