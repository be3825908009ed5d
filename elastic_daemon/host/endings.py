"""How a process has ended, in words; also before anybody has reaped it."""

from __future__ import annotations

import os
import signal
from pathlib import Path

KILLED = ("killed by SIGKILL", "killed by SIGTERM", "exited with 0", "already reaped")
"""How a rank ends for which no request is to blame, in the words of the process that reaps it."""

PROBE_OVERDUE = "killed by SIGALRM"
"""How a rank ends whose device hangs when it is probed: nobody returns from such a call."""


def exit_status(status: int) -> str:
    """`status`: as waitpid(2) gives it."""
    if os.WIFSIGNALED(status):
        return f"killed by {_signal_name(os.WTERMSIG(status))}"
    return f"exited with {os.WEXITSTATUS(status)}"


def ending_of(pid: int) -> str | None:
    """Of a process that is ending or has ended, and is not reaped; None: the system does not say.

    It says so to its own user from the moment that nothing can save the process (proc_pid_stat(5), `exit_code`).
    """
    try:
        status = int(Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[-1])
    except (OSError, ValueError, IndexError):
        return None
    return exit_status(status) if status else None


def _signal_name(number: int) -> str:
    try:
        return signal.Signals(number).name
    except ValueError:  # a real-time signal
        return f"signal {number}"
