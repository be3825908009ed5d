"""Forked proxy processes whose parent detects a crash or hang."""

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

from elastic_daemon.node.processes.event_loop_liveness import HANG_POLL_INTERVAL_S, HangDetector
from elastic_daemon.node.processes.exit_status import describe_wait_status
from elastic_daemon.node.processes.startup import set_process_title
from watchdog.system.linux import die_with_parent

log = structlog.get_logger(__name__)


def fork_child(title: str, body: Callable[[], None]) -> int:
    """Run `body` in a child that dies with this process, and return its pid. Raises OSError."""
    parent = os.getpid()
    if pid := os.fork():
        return pid
    status = 1
    try:
        die_with_parent(parent)
        os.setpgid(0, 0)  # terminal signals are for the top-level process
        signal.set_wakeup_fd(-1)
        for signum in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP):
            signal.signal(signum, signal.SIG_IGN)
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
    """A child that is killed if its event loop stalls for `hang_timeout_s`. It logs `TITLE_died` and `TITLE_hung`."""

    def __init__(self, title: str, hang_timeout_s: float) -> None:
        self._title, self._hang_timeout_s = title, hang_timeout_s
        self._heartbeat_flag = mmap.mmap(-1, 1)  # set by the child, cleared by `poll`
        self._hang_detector = HangDetector()
        self.pid = 0  # 0 while no child runs
        self.is_done = False  # the last child exited successfully

    def start(self, work: Callable[[], Awaitable[None]], setup: Callable[[], None] = lambda: None) -> None:
        """Fork a child that calls `setup` and then runs `work` in a new event loop. Raises OSError."""

        def body() -> None:
            setup()
            asyncio.run(self._run_with_heartbeat(work))

        self._hang_detector.reset()
        self.pid = fork_child(self._title, body)

    def poll(self, now: float) -> None:
        """Reap or kill the child if needed. Call this at least every HANG_POLL_INTERVAL_S."""
        if self._heartbeat_flag[0]:
            self._heartbeat_flag[0] = 0
            self._hang_detector.reset()
        if self.pid and (result := os.waitpid(self.pid, os.WNOHANG))[0]:
            self.pid, self.is_done = 0, result[1] == 0
            if not self.is_done:
                log.error(f"{self._title}_died", status=describe_wait_status(result[1]))
        elif self.pid and self._hang_detector.check_hung(now, self._hang_timeout_s):
            log.error(f"{self._title}_hung", seconds=self._hang_timeout_s)
            self.kill()
            self.pid = 0  # it may be stuck in the kernel, and its replacement need not wait for that

    def kill(self) -> None:
        if self.pid:
            os.kill(self.pid, signal.SIGKILL)

    async def _run_with_heartbeat(self, work: Callable[[], Awaitable[None]]) -> None:
        task = asyncio.ensure_future(work())
        while not task.done():
            self._heartbeat_flag[0] = 1
            await asyncio.wait([task], timeout=HANG_POLL_INTERVAL_S)
        task.result()
