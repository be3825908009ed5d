"""The watchdog's process: started, watched by its signs of life, started again.

When to start, kill and give up the watchdog, by its signs of life. Pure.

A sign of life is a change of its status file. Silence is the sum of the gaps between our own looks, each counted for at
most `MAX_POLL_GAP_S`: a supervisor that itself stood still accuses nobody, and no clock that jumps matters.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
import subprocess
import sys
import time
from collections import deque
from collections.abc import Hashable, Sequence
from enum import StrEnum
from pathlib import Path

from elastic_daemon.process.exit_status import signal_name
from elastic_daemon.process.launcher import ChildProcess
from elastic_daemon.settings.schema import WatchdogMode
from elastic_daemon.telemetry.events import EventLog
from elastic_daemon.watchdog_link.gpus import read_watchdog_errors
from watchdog.heartbeat.progress import ObserverClock
from watchdog.status import status_path
from watchdog.system.threads import disable_blocking_vfork

HEARTBEAT_TIMEOUT_S = 3.0
"""It writes twice a second."""
START_TIMEOUT_S = 30.0
"""From its start, or ours, to the first sign of life. Machines are busy when ranks start."""
MAX_POLL_GAP_S = 1.0
ERROR_DEBOUNCE_S = 5.0
"""A driver that is slow to start, or stalls for a moment, is no trouble yet."""
RESTART_BACKOFF_S = (0.5, 10.0)
CRASH_LOOP_EXITS, CRASH_LOOP_WINDOW_S = 5, 120.0
"""After more ends than this in such a time it is given up: somebody has to look."""
CRASH_LOOP_RETRY_S = 30.0
"""Between two tries even then. What kept it from starting may pass, and without it nobody finds a rank that hangs."""


class ProcessAction(StrEnum):
    START = "start"
    KILL = "kill"


class WatchdogState(StrEnum):
    """`down`: not there, or it does not move. `given up`: it ends again and again, and is only tried now and then."""

    OFF = "off"
    STARTING = "starting"
    ALIVE = "alive"
    DOWN = "down"
    CRASH_LOOP = "given up"


class DebouncedError:
    """Whether the watchdog sees the GPUs, or the ranks: it may be well, and the driver or a page tell it nothing."""

    def __init__(self, activity: str = "use the driver") -> None:
        self._activity = activity
        self.message: str | None = None
        """Why it has seen none for longer than a driver may stall."""
        self._since: float | None = None

    def update(self, now: float, error: str | None) -> None:
        """`trouble`: what it says itself."""
        if error is None:
            self.message = self._since = None
            return
        if self._since is None:
            self._since = now
        if now - self._since >= ERROR_DEBOUNCE_S:
            self.message = f"the watchdog cannot {self._activity}: {error}"


class RestartPolicy:
    """`look` says what to do next; `state` and `trouble` (None: nothing is wrong) how things are."""

    def __init__(self, mode: WatchdogMode, now: float) -> None:
        self.state = WatchdogState.OFF if mode is WatchdogMode.OFF else WatchdogState.STARTING
        self.error: str | None = None
        self._mode = mode
        self._clock = ObserverClock(MAX_POLL_GAP_S)
        self._clock.advance(now)
        self._silent_s = 0.0
        self._last_stamp: Hashable = None
        self._alive = False  # it has given a sign since it was started
        self._start_at: float | None = now if mode is WatchdogMode.SPAWN else None
        self._exit_times: deque[float] = deque()
        self._kill_reason = ""  # why we ended it

    def next_action(self, now: float, stamp: Hashable) -> ProcessAction | None:
        """`sign`: whatever changes when it shows that it lives; None when there is nothing to see."""
        self._silent_s += self._clock.advance(now)
        if self.state is WatchdogState.OFF:
            return None
        if self._start_at is not None:
            return self._start(now, stamp) if now >= self._start_at else None
        if stamp is not None and stamp != self._last_stamp:
            self._last_stamp, self._silent_s, self._alive = stamp, 0.0, True
            if not self._kill_reason:
                self.state, self.error = WatchdogState.ALIVE, None
            return None
        if self._silent_s < (HEARTBEAT_TIMEOUT_S if self._alive else START_TIMEOUT_S):
            return None
        return self._on_timeout()

    def on_exit(self, now: float, status: str) -> None:
        """Its process is gone."""
        why, self._kill_reason = self._kill_reason or f"the watchdog {status}", ""
        self._exit_times.append(now)
        while self._exit_times[0] < now - CRASH_LOOP_WINDOW_S:
            self._exit_times.popleft()
        if len(self._exit_times) > CRASH_LOOP_EXITS or self.state is WatchdogState.CRASH_LOOP:
            self.state, self._start_at = WatchdogState.CRASH_LOOP, now + CRASH_LOOP_RETRY_S
            self.error = f"{why}; it ends again and again, and is tried every {CRASH_LOOP_RETRY_S:g} s"
            return
        first, longest = RESTART_BACKOFF_S
        pause = min(longest, first * 2.0 ** (len(self._exit_times) - 1))
        self.state, self._start_at = WatchdogState.DOWN, now + pause
        self.error = f"{why}; it is started again"

    def _start(self, now: float, stamp: Hashable) -> ProcessAction:
        """What lies there now is its predecessor's. What was wrong stays so until it shows that it lives."""
        self._start_at, self._last_stamp, self._silent_s, self._alive = None, stamp, 0.0, False
        return ProcessAction.START

    def _on_timeout(self) -> ProcessAction | None:
        if self._mode is WatchdogMode.EXTERNAL:
            seen = (
                f"has not moved for {HEARTBEAT_TIMEOUT_S:g} s"
                if self._alive
                else "is not there: start `elastic-watchdog run`"
            )
            self.state, self.error = WatchdogState.DOWN, f"the watchdog {seen}"
            return None
        if not self._kill_reason:
            self._kill_reason = (
                f"the watchdog has not moved for {HEARTBEAT_TIMEOUT_S if self._alive else START_TIMEOUT_S:g} s"
            )
            if self.state is not WatchdogState.CRASH_LOOP:
                self.state, self.error = WatchdogState.DOWN, f"{self._kill_reason}; it is started again"
            return ProcessAction.KILL
        return None


POLL_INTERVAL_S = 0.25
STOP_TIMEOUT_S = 2.0


class WatchdogProcess:
    """One at a time, or in mode `external` somebody else's, whose signs of life are watched all the same."""

    def __init__(self, mode: WatchdogMode, runtime_dir: Path, options: Sequence[str], events: EventLog) -> None:
        """`options`: further arguments of `elastic-watchdog run`."""
        self._runtime_dir = runtime_dir
        self._status_path = status_path(runtime_dir)
        command = (sys.executable, "-m", "watchdog.cli", "run", "--runtime-dir", str(runtime_dir))
        self._command = (*command, "--parent", str(os.getpid()), *options)
        self._events = events
        self._restart_policy = RestartPolicy(mode, time.monotonic())
        self._process: subprocess.Popen[bytes] | None = None
        self._child: ChildProcess | None = None
        self._wake = asyncio.Event()
        self._closing = False
        self._driver_error = DebouncedError()
        self._connection_error = DebouncedError("reach the daemon")
        self._page_error = DebouncedError("watch a rank")
        self._last_stamp: tuple[int, int] | None = None
        """Its sign of life when this was read:"""
        self._reported_errors: tuple[str | None, ...] = None, None, None
        self._last_emitted = self._restart_policy.state, False

    @property
    def state(self) -> WatchdogState:
        return self._restart_policy.state

    @property
    def error(self) -> str | None:
        """Why nobody watches the GPUs, or a rank."""
        return (
            self._restart_policy.error
            or self._driver_error.message
            or self._connection_error.message
            or self._page_error.message
        )

    @property
    def pid(self) -> int | None:
        return self._child.pid if self._child is not None else None

    async def run(self) -> None:
        """Look after it until `close`."""
        while not self._closing:
            sign = self._status_stamp()
            match self._restart_policy.next_action(time.monotonic(), sign):
                case ProcessAction.START:
                    await self._start()
                case ProcessAction.KILL if self._child is not None:
                    self._child.kill()
            if sign != self._last_stamp:
                self._last_stamp, self._reported_errors = sign, read_watchdog_errors(self._runtime_dir)
            for sight, trouble in zip(
                (self._driver_error, self._connection_error, self._page_error), self._reported_errors, strict=True
            ):
                sight.update(time.monotonic(), trouble if self.state is WatchdogState.ALIVE else None)
            self._emit_state_change()
            self._wake.clear()
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(POLL_INTERVAL_S):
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

    def _status_stamp(self) -> tuple[int, int] | None:
        try:
            found = self._status_path.stat()
        except OSError:
            return None
        return found.st_mtime_ns, found.st_ino

    async def _start(self) -> None:
        """Off the loop: the interpreter may lie on storage that hangs.

        In a thread of the pool, which stays: the watchdog dies with the thread that has started it.
        """
        disable_blocking_vfork()
        try:
            self._process = await asyncio.to_thread(
                subprocess.Popen[bytes], self._command, stdin=subprocess.DEVNULL, start_new_session=True
            )
        except OSError as error:
            self._restart_policy.on_exit(time.monotonic(), f"cannot be started: {error.strerror}")
            return
        try:
            self._child = ChildProcess(self._process.pid, self._on_exit)
        except ProcessLookupError:  # an agent has taken it for an orphan, and reaped it
            self._restart_policy.on_exit(time.monotonic(), "ended as it started")
            return
        except OSError as error:  # no descriptor for it, which is not worth the end of a supervisor or agent
            self._process.kill()
            with contextlib.suppress(subprocess.TimeoutExpired):
                await asyncio.to_thread(self._process.wait, STOP_TIMEOUT_S)
            self._restart_policy.on_exit(time.monotonic(), f"cannot be started: {error.strerror}")
            return
        self._events.record("watchdog_spawned", {"pid": self._process.pid})
        if self._closing:
            self._child.kill()

    def _on_exit(self, child: ChildProcess) -> None:
        assert self._process is not None
        code = self._process.wait()
        child.close()
        self._child = None
        if not self._closing:
            how = f"ended with exit status {code}" if code >= 0 else f"was killed by {signal_name(-code)}"
            self._restart_policy.on_exit(time.monotonic(), how)
            self._emit_state_change()
            self._wake.set()

    def _emit_state_change(self) -> None:
        """Say what has changed."""
        state, blind = now = self.state, (self._driver_error.message or self._connection_error.message) is not None
        if now == self._last_emitted:
            return
        self._last_emitted = now
        if state in (WatchdogState.DOWN, WatchdogState.CRASH_LOOP) or blind:
            self._events.record("watchdog_down", {"reason": self.error, "final": state is WatchdogState.CRASH_LOOP})
        elif state is WatchdogState.ALIVE:
            self._events.record("watchdog_alive", {})
