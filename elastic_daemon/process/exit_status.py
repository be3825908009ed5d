"""How the zygote reaps its children. It forks nobody meanwhile, so that it must never wait long for one.

How a process has ended, in words; also before anybody has reaped it.
"""

from __future__ import annotations

import os
import signal
import time
from collections.abc import Collection
from pathlib import Path

import structlog

EXTERNAL_EXIT_REASONS = ("killed by SIGKILL", "killed by SIGTERM", "exited with 0", "already reaped")
"""How a rank ends for which no request is to blame, in the words of the process that reaps it."""

RDMA_PORT_DOWN = "a port for RDMA has gone down"

HARDWARE_ERRORS = ("uncorrectable ECC error", "uncorrectable NVLink error", RDMA_PORT_DOWN)
"""What is said of hardware alone, the first two by CUDA (cudaErrorECCUncorrectable, cudaErrorNvlinkUncorrectable)."""

PEER_GPU_ERROR = "Invalid access of peer GPU memory over nvlink or a hardware error"
"""What CUDA says when another GPU, or the link to it, may be the one that is broken."""

PROBE_TIMEOUT_REASON = "killed by SIGALRM"
"""How a rank ends whose device hangs when it is probed: nobody returns from such a call."""

_STOP_SIGNALS = (signal.SIGSTOP, signal.SIGTSTP, signal.SIGTTIN, signal.SIGTTOU)
_STOPPED_STATES = ("T", "t")


def may_be_caused_by_request(exit_reason: str) -> bool:
    """`ending`: how a rank has ended, or the error for which it is to be killed."""
    return exit_reason not in EXTERNAL_EXIT_REASONS and not any(
        words in exit_reason for words in (*HARDWARE_ERRORS, PEER_GPU_ERROR)
    )


def describe_wait_status(status: int) -> str:
    """`status`: as waitpid(2) gives it."""
    if os.WIFSIGNALED(status):
        return f"killed by {signal_name(os.WTERMSIG(status))}"
    return f"exited with {os.WEXITSTATUS(status)}"


def read_exit_reason(pid: int) -> str | None:
    """Of a process that is ending or has ended, and is not reaped; None: the system does not say.

    It says so to its own user from the moment that nothing can save the process (proc_pid_stat(5), `exit_code`).
    The same field has the signal that has stopped a process, or with which a debugger holds it: such a one lives.
    """
    try:
        state, *_, code = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
        status = int(code)
    except (OSError, ValueError):
        return None
    return (
        describe_wait_status(status)
        if status and status not in _STOP_SIGNALS and state not in _STOPPED_STATES
        else None
    )


def signal_name(number: int) -> str:
    try:
        return signal.Signals(number).name
    except ValueError:  # a real-time signal
        return f"signal {number}"


log = structlog.get_logger(__name__)

REAP_TIMEOUT_S = 5.0
"""For processes to give their GPU's memory back, which the next rank there needs. The driver of a lost GPU may hold one
for ever, SIGKILL or not. The figure is an estimate: nobody has measured how long a rank that fills a GPU takes."""

REAP_POLL_INTERVAL_S = 0.002


class Reaper:
    def __init__(self, timeout_s: float = REAP_TIMEOUT_S) -> None:
        self._timeout_s = timeout_s
        self._stuck: set[int] = set()

    def reap(self, pid: int, worker_pids: Collection[int] = ()) -> str:
        """How the child `pid` has ended. Its followers are killed."""
        return self._reap_all((pid,), worker_pids)[pid]

    def kill_and_reap(self, pids: Collection[int]) -> None:
        """Kill and reap children."""
        self._reap_all((), pids)

    def reap_stuck(self) -> None:
        """Reap those that were stuck and have ended since."""
        self._stuck = {pid for pid in self._stuck if _try_reap(pid) is None}

    def _reap_all(self, exited: Collection[int], to_kill: Collection[int]) -> dict[int, str]:
        for pid in to_kill:  # they cannot be others by now: nobody else reaps them
            os.kill(pid, signal.SIGKILL)
        deadline = time.monotonic() + self._timeout_s
        return {pid: self._reap_before(deadline, pid) for pid in (*exited, *to_kill)}

    def _reap_before(self, deadline: float, pid: int) -> str:
        while (status := _try_reap(pid)) is None:
            if time.monotonic() >= deadline:
                self._stuck.add(pid)
                log.warning("process_stuck", pid=pid, seconds=self._timeout_s, hint="a driver or a debugger holds it")
                return read_exit_reason(pid) or "stuck"
            time.sleep(REAP_POLL_INTERVAL_S)
        return status


def _try_reap(pid: int) -> str | None:
    """None: it has not ended yet."""
    try:
        found, status = os.waitpid(pid, os.WNOHANG)
    except ChildProcessError:
        return "already reaped"
    return describe_wait_status(status) if found else None
