"""How the zygote reaps its children. It forks nobody meanwhile, so that it must never wait long for one."""

from __future__ import annotations

import os
import signal
import time
from collections.abc import Collection

import structlog

from elastic_daemon.host.endings import ending_of, exit_status

log = structlog.get_logger(__name__)

PATIENCE_S = 5.0
"""For processes to give their GPU's memory back, which the next rank there needs. The driver of a lost GPU may hold one
for ever, SIGKILL or not. The figure is an estimate: nobody has measured how long a rank that fills a GPU takes."""

LOOK_S = 0.002


class Reaper:
    def __init__(self, patience_s: float = PATIENCE_S) -> None:
        self._patience_s = patience_s
        self._stuck: set[int] = set()

    def reap(self, pid: int, followers: Collection[int] = ()) -> str:
        """How the child `pid` has ended. Its followers are killed."""
        return self._wait((pid,), followers)[pid]

    def end(self, pids: Collection[int]) -> None:
        """Kill and reap children."""
        self._wait((), pids)

    def sweep(self) -> None:
        """Reap those that were stuck and have ended since."""
        self._stuck = {pid for pid in self._stuck if _reap(pid) is None}

    def _wait(self, ended: Collection[int], doomed: Collection[int]) -> dict[int, str]:
        for pid in doomed:  # they cannot be others by now: nobody else reaps them
            os.kill(pid, signal.SIGKILL)
        deadline = time.monotonic() + self._patience_s
        return {pid: self._until(deadline, pid) for pid in (*ended, *doomed)}

    def _until(self, deadline: float, pid: int) -> str:
        while (status := _reap(pid)) is None:
            if time.monotonic() >= deadline:
                self._stuck.add(pid)
                log.warning("process_stuck", pid=pid, seconds=self._patience_s, hint="a driver or a debugger holds it")
                return ending_of(pid) or "stuck"
            time.sleep(LOOK_S)
        return status


def _reap(pid: int) -> str | None:
    """None: it has not ended yet."""
    try:
        found, status = os.waitpid(pid, os.WNOHANG)
    except ChildProcessError:
        return "already reaped"
    return exit_status(status) if found else None
