"""The watchdog's process: started, watched by its signs of life, started again."""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
import subprocess
import sys
import time
from collections.abc import Sequence
from pathlib import Path

from elastic_daemon.host.endings import signal_name
from elastic_daemon.host.launcher import Child
from elastic_daemon.host.watchdog.driver import troubles
from elastic_daemon.host.watchdog.upkeep import Deed, Sight, Upkeep, WatchState
from elastic_daemon.settings.settings import WatchMode
from elastic_daemon.telemetry.events import EventLog
from watchdog.status import status_path
from watchdog.threads import run_on_during_starts

LOOK_S = 0.25
STOP_TIMEOUT_S = 2.0


class WatchdogProcess:
    """One at a time, or in mode `external` somebody else's, whose signs of life are watched all the same."""

    def __init__(self, mode: WatchMode, runtime_dir: Path, options: Sequence[str], events: EventLog) -> None:
        """`options`: further arguments of `elastic-watchdog run`."""
        self._runtime_dir = runtime_dir
        self._status = status_path(runtime_dir)
        command = (sys.executable, "-m", "watchdog.cli", "run", "--runtime-dir", str(runtime_dir))
        self._command = (*command, "--parent", str(os.getpid()), *options)
        self._events = events
        self._upkeep = Upkeep(mode, time.monotonic())
        self._process: subprocess.Popen[bytes] | None = None
        self._child: Child | None = None
        self._wake = asyncio.Event()
        self._closing = False
        self._sight = Sight()
        self._reach = Sight("reach the daemon")
        self._pages = Sight("watch a rank")
        self._read: tuple[int, int] | None = None
        """Its sign of life when this was read:"""
        self._troubles: tuple[str | None, ...] = None, None, None
        self._said = self._upkeep.state, False

    @property
    def state(self) -> WatchState:
        return self._upkeep.state

    @property
    def trouble(self) -> str | None:
        """Why nobody watches the GPUs, or a rank."""
        return self._upkeep.trouble or self._sight.trouble or self._reach.trouble or self._pages.trouble

    @property
    def pid(self) -> int | None:
        return self._child.pid if self._child is not None else None

    async def run(self) -> None:
        """Look after it until `close`."""
        while not self._closing:
            sign = self._sign()
            match self._upkeep.look(time.monotonic(), sign):
                case Deed.START:
                    await self._start()
                case Deed.KILL if self._child is not None:
                    self._child.kill()
            if sign != self._read:
                self._read, self._troubles = sign, troubles(self._runtime_dir)
            for sight, trouble in zip((self._sight, self._reach, self._pages), self._troubles, strict=True):
                sight.look(time.monotonic(), trouble if self.state is WatchState.ALIVE else None)
            self._tell()
            self._wake.clear()
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(LOOK_S):
                    await self._wake.wait()

    async def close(self) -> None:
        """End it, in order if it does so in time."""
        self._closing = True
        self._wake.set()
        for number in (signal.SIGTERM, signal.SIGKILL):
            if (child := self._child) is not None:
                child.signal(number)
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(STOP_TIMEOUT_S):
                        await child.exited.wait()

    def _sign(self) -> tuple[int, int] | None:
        try:
            found = self._status.stat()
        except OSError:
            return None
        return found.st_mtime_ns, found.st_ino

    async def _start(self) -> None:
        """Off the loop: the interpreter may lie on storage that hangs.

        In a thread of the pool, which stays: the watchdog dies with the thread that has started it.
        """
        run_on_during_starts()
        try:
            self._process = await asyncio.to_thread(
                subprocess.Popen[bytes], self._command, stdin=subprocess.DEVNULL, start_new_session=True
            )
        except OSError as error:
            self._upkeep.ended(time.monotonic(), f"cannot be started: {error.strerror}")
            return
        try:
            self._child = Child(self._process.pid, self._ended)
        except ProcessLookupError:  # an agent has taken it for an orphan, and reaped it
            self._upkeep.ended(time.monotonic(), "ended as it started")
            return
        except OSError as error:  # no descriptor for it, which is not worth the end of a supervisor or agent
            self._process.kill()
            with contextlib.suppress(subprocess.TimeoutExpired):
                await asyncio.to_thread(self._process.wait, STOP_TIMEOUT_S)
            self._upkeep.ended(time.monotonic(), f"cannot be started: {error.strerror}")
            return
        self._events.record("watchdog_spawned", {"pid": self._process.pid})
        if self._closing:
            self._child.kill()

    def _ended(self, child: Child) -> None:
        assert self._process is not None
        code = self._process.wait()
        child.close()
        self._child = None
        if not self._closing:
            how = f"ended with exit status {code}" if code >= 0 else f"was killed by {signal_name(-code)}"
            self._upkeep.ended(time.monotonic(), how)
            self._tell()
            self._wake.set()

    def _tell(self) -> None:
        """Say what has changed."""
        state, blind = now = self.state, (self._sight.trouble or self._reach.trouble) is not None
        if now == self._said:
            return
        self._said = now
        if state in (WatchState.DOWN, WatchState.GIVEN_UP) or blind:
            self._events.record("watchdog_down", {"reason": self.trouble, "final": state is WatchState.GIVEN_UP})
        elif state is WatchState.ALIVE:
            self._events.record("watchdog_alive", {})
