"""Exit reasons of processes, and reaping with a timeout."""

import os
import signal
import time
from collections.abc import Collection
from pathlib import Path

import structlog

from watchdog.system.child import ChildEvent, Exited, Hung, NotStarted

log = structlog.get_logger(__name__)

EXTERNAL_EXIT_REASONS = ("killed by SIGKILL", "killed by SIGTERM", "exited with 0", "already reaped")
"""Exit reasons of a rank that no request can cause."""

RDMA_PORT_DOWN = "a port for RDMA has gone down"

HARDWARE_ERRORS = ("uncorrectable ECC error", "uncorrectable NVLink error", RDMA_PORT_DOWN)
"""Errors that only hardware causes. The first two are cudaErrorECCUncorrectable and cudaErrorNvlinkUncorrectable."""

PEER_GPU_ERROR = "Invalid access of peer GPU memory over nvlink or a hardware error"
"""CUDA's error when the fault may be in another GPU or in the link to it."""

PROBE_TIMEOUT_REASON = "killed by SIGALRM"
"""The exit reason of a rank whose device probe hung. Such a call never returns, so an alarm kills the rank."""

_STOP_SIGNALS = (signal.SIGSTOP, signal.SIGTSTP, signal.SIGTTIN, signal.SIGTTOU)
_STOPPED_STATES = ("T", "t")


def may_be_caused_by_request(exit_reason: str) -> bool:
    """Return whether a request could have caused a rank's exit reason or fatal error."""
    return exit_reason not in EXTERNAL_EXIT_REASONS and not any(
        error in exit_reason for error in (*HARDWARE_ERRORS, PEER_GPU_ERROR)
    )


def describe_wait_status(status: int) -> str:
    return describe_returncode(-os.WTERMSIG(status) if os.WIFSIGNALED(status) else os.WEXITSTATUS(status))


def describe_returncode(returncode: int) -> str:
    return f"killed by {signal_name(-returncode)}" if returncode < 0 else f"exited with {returncode}"


def log_child_event(name: str, event: ChildEvent | None) -> None:
    """Log the failure of an auxiliary process as `NAME_not_started`, `NAME_hung` or `NAME_died`."""
    match event:
        case NotStarted(error, repeated=False):
            log.error(f"{name}_not_started", reason=error.strerror)
        case Hung(timeout_s):
            log.error(f"{name}_hung", seconds=timeout_s)
        case Exited(returncode):
            log.error(f"{name}_died", status=describe_returncode(returncode))


def read_exit_reason(pid: int) -> str | None:
    """Return the exit reason of a dying or unreaped process, or None if it is alive or the reason is unknown.

    The kernel shows `exit_code` (proc_pid_stat(5)) to the same user as soon as the exit is irreversible. For a stopped
    or traced process, which is alive, that field holds the stop signal instead.
    """
    try:
        state, *_, code = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
        status = int(code)
    except (OSError, ValueError):
        return None
    if not status or status in _STOP_SIGNALS or state in _STOPPED_STATES:
        return None
    return describe_wait_status(status)


def signal_name(number: int) -> str:
    try:
        return signal.Signals(number).name
    except ValueError:  # a real-time signal
        return f"signal {number}"


REAP_TIMEOUT_S = 5.0
"""How long to wait for a process to free its GPU memory, which the next rank needs. The driver of a lost GPU can hold a
process forever, even after SIGKILL. The value is an estimate: it was not measured with a rank that fills a GPU."""

REAP_POLL_INTERVAL_S = 0.002


class Reaper:
    """Reaps a zygote's children. The zygote cannot fork meanwhile, so a stuck child is left for later."""

    def __init__(self, timeout_s: float = REAP_TIMEOUT_S) -> None:
        self._timeout_s = timeout_s
        self._stuck: set[int] = set()

    def reap(self, pid: int, worker_pids: Collection[int] = ()) -> str:
        """Reap `pid`, kill and reap its TP workers, and return its exit reason."""
        return self._reap_all((pid,), worker_pids)[pid]

    def kill_and_reap(self, pids: Collection[int]) -> None:
        self._reap_all((), pids)

    def reap_stuck(self) -> None:
        """Reap the stuck children that have exited by now."""
        self._stuck = {pid for pid in self._stuck if _try_reap(pid) is None}

    def _reap_all(self, exited: Collection[int], to_kill: Collection[int]) -> dict[int, str]:
        for pid in to_kill:  # only this process reaps them, so their pids cannot have been reused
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
    """Reap `pid` and return its exit reason, or None if it is still running."""
    try:
        reaped_pid, status = os.waitpid(pid, os.WNOHANG)
    except ChildProcessError:
        return "already reaped"
    return describe_wait_status(status) if reaped_pid else None
