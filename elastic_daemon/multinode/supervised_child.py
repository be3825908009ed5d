"""A fork that serves connections between hosts, as its parent has it: it is gone when it dies or hangs."""

from __future__ import annotations

import asyncio
import contextlib
import mmap
import os
import signal
import sys
import traceback
from collections.abc import Awaitable, Callable

import structlog

from elastic_daemon.process.exit_status import describe_wait_status
from elastic_daemon.process.hang_detector import HANG_POLL_INTERVAL_S, HangDetector
from elastic_daemon.process.startup import set_process_title
from watchdog.system.linux import die_with_parent

log = structlog.get_logger(__name__)


def fork_child(title: str, body: Callable[[], None]) -> int:
    """Returns the pid of a process that runs `body`, and lives no longer than this one. Raises OSError."""
    parent = os.getpid()
    if pid := os.fork():
        return pid
    status = 1
    try:
        die_with_parent(parent)
        os.setpgid(0, 0)  # what a terminal sends is for the first process
        signal.set_wakeup_fd(-1)
        for number in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP):
            signal.signal(number, signal.SIG_IGN)
        set_process_title(title)
        body()
        status = 0
    except BaseException:
        with contextlib.suppress(OSError):
            traceback.print_exc()
            sys.stderr.flush()
    finally:
        os._exit(status)


class SupervisedChild:
    """`title`: also in the log, as `TITLE_died` and `TITLE_hung`. `hang_timeout_s`: for so long its loop may stand
    still."""

    def __init__(self, title: str, hang_timeout_s: float) -> None:
        self._title, self._hang_timeout_s = title, hang_timeout_s
        self._heartbeat_flag = mmap.mmap(-1, 1)  # the fork sets this byte, and who looks clears it
        self._hang_detector = HangDetector()
        self.pid = 0
        """0: there is none."""
        self.is_done = False
        """Whether the last one has come to the end of its work."""

    def start(self, work: Callable[[], Awaitable[None]], setup: Callable[[], None] = lambda: None) -> None:
        """`first`: is done in the fork before it has a loop. Raises OSError."""

        def body() -> None:
            setup()
            asyncio.run(self._run_with_heartbeat(work))

        self._hang_detector.reset()
        self.pid = fork_child(self._title, body)

    def poll(self, now: float) -> None:
        """To be called at least every LOOK_S."""
        if self._heartbeat_flag[0]:
            self._heartbeat_flag[0] = 0
            self._hang_detector.reset()
        if self.pid and (ended := os.waitpid(self.pid, os.WNOHANG))[0]:
            self.pid, self.is_done = 0, ended[1] == 0
            if not self.is_done:
                log.error(f"{self._title}_died", status=describe_wait_status(ended[1]))
        elif self.pid and self._hang_detector.check_hung(now, self._hang_timeout_s):
            log.error(f"{self._title}_hung", seconds=self._hang_timeout_s)
            self.kill()
            self.pid = 0  # the kernel may hold it, and the next one need not wait for that

    def kill(self) -> None:
        if self.pid:
            os.kill(self.pid, signal.SIGKILL)

    async def _run_with_heartbeat(self, work: Callable[[], Awaitable[None]]) -> None:
        working = asyncio.ensure_future(work())
        while not working.done():
            self._heartbeat_flag[0] = 1
            await asyncio.wait([working], timeout=HANG_POLL_INTERVAL_S)
        working.result()
