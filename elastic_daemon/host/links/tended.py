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

from elastic_daemon.host.endings import exit_status
from elastic_daemon.host.silence import LOOK_S, Silence
from elastic_daemon.host.titles import set_title
from watchdog.parent import die_with_parent

log = structlog.get_logger(__name__)


def fork(title: str, body: Callable[[], None]) -> int:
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
        set_title(title)
        body()
        status = 0
    except BaseException:
        with contextlib.suppress(OSError):
            traceback.print_exc()
            sys.stderr.flush()
    finally:
        os._exit(status)


class Tended:
    """`title`: also in the log, as `TITLE_died` and `TITLE_hung`. `hung_s`: for so long its loop may stand still."""

    def __init__(self, title: str, hung_s: float) -> None:
        self._title, self._hung_s = title, hung_s
        self._beaten = mmap.mmap(-1, 1)  # the fork sets this byte, and who looks clears it
        self._silence = Silence()
        self.pid = 0
        """0: there is none."""
        self.is_done = False
        """Whether the last one has come to the end of its work."""

    def start(self, work: Callable[[], Awaitable[None]], first: Callable[[], None] = lambda: None) -> None:
        """`first`: is done in the fork before it has a loop. Raises OSError."""

        def body() -> None:
            first()
            asyncio.run(self._beat_beside(work))

        self._silence.end()
        self.pid = fork(self._title, body)

    def look(self, now: float) -> None:
        """To be called at least every LOOK_S."""
        if self._beaten[0]:
            self._beaten[0] = 0
            self._silence.end()
        if self.pid and (ended := os.waitpid(self.pid, os.WNOHANG))[0]:
            self.pid, self.is_done = 0, ended[1] == 0
            if not self.is_done:
                log.error(f"{self._title}_died", status=exit_status(ended[1]))
        elif self.pid and self._silence.is_too_long(now, self._hung_s):
            log.error(f"{self._title}_hung", seconds=self._hung_s)
            self.kill()
            self.pid = 0  # the kernel may hold it, and the next one need not wait for that

    def kill(self) -> None:
        if self.pid:
            os.kill(self.pid, signal.SIGKILL)

    async def _beat_beside(self, work: Callable[[], Awaitable[None]]) -> None:
        working = asyncio.ensure_future(work())
        while not working.done():
            self._beaten[0] = 1
            await asyncio.wait([working], timeout=LOOK_S)
        working.result()
