"""Supervision of the watchdog process, whose heartbeat is any change of its status file.

Silence is measured as the sum of the gaps between polls, each capped at `MAX_POLL_GAP_S`. A stalled supervisor or a
clock jump therefore never gets the watchdog killed.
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

from elastic_daemon.node.processes.exit_status import signal_name
from elastic_daemon.node.processes.launcher import ChildProcess
from elastic_daemon.settings.schema import WatchdogMode
from elastic_daemon.telemetry.events import EventLog
from watchdog.errors import NotRunning
from watchdog.heartbeat.progress import ObserverClock
from watchdog.status import STATUS_STALE_S, read_status, status_path
from watchdog.system.threads import disable_blocking_vfork

POLL_INTERVAL_S = 0.25
MAX_POLL_GAP_S = 1.0
HEARTBEAT_TIMEOUT_S = STATUS_STALE_S
START_TIMEOUT_S = 30.0  # until the first heartbeat; the node is busy while ranks start
STOP_TIMEOUT_S = 2.0
ERROR_DEBOUNCE_S = 5.0  # a driver may start slowly or stall briefly
RESTART_BACKOFF_S = (0.5, 10.0)
CRASH_LOOP_EXITS, CRASH_LOOP_WINDOW_S = 5, 120.0  # more exits than this within the window are a crash loop
CRASH_LOOP_RETRY_S = 30.0  # the cause may clear, and without a watchdog no hung rank is detected


class ProcessAction(StrEnum):
    START = "start"
    KILL = "kill"


class WatchdogState(StrEnum):
    OFF = "off"
    STARTING = "starting"
    ALIVE = "alive"
    DOWN = "down"  # not running, or hung
    CRASH_LOOP = "given up"


class DebouncedError:
    """An error that the watchdog reports about itself. `message` is set once it has lasted `ERROR_DEBOUNCE_S`."""

    def __init__(self, activity: str = "use the driver") -> None:
        self._activity = activity
        self.message: str | None = None
        self._since: float | None = None

    def update(self, now: float, error: str | None) -> None:
        if error is None:
            self.message = self._since = None
            return
        if self._since is None:
            self._since = now
        if now - self._since >= ERROR_DEBOUNCE_S:
            self.message = f"the watchdog cannot {self._activity}: {error}"


class RestartPolicy:
    """Decides when to start or kill the watchdog, and tracks its `state` and `error`. It does no I/O."""

    def __init__(self, mode: WatchdogMode, now: float) -> None:
        self.state = WatchdogState.OFF if mode is WatchdogMode.OFF else WatchdogState.STARTING
        self.error: str | None = None
        self._mode = mode
        self._clock = ObserverClock(MAX_POLL_GAP_S)
        self._clock.advance(now)
        self._silent_s = 0.0
        self._last_stamp: Hashable = None
        self._alive = False  # there has been a heartbeat since the last start
        self._start_at: float | None = now if mode is WatchdogMode.SPAWN else None
        self._exit_times: deque[float] = deque()
        self._kill_reason = ""

    def next_action(self, now: float, stamp: Hashable) -> ProcessAction | None:
        """Return the action that is due. `stamp` changes with each heartbeat, and is None without a status file."""
        self._silent_s += self._clock.advance(now)
        if self.state is WatchdogState.OFF:
            return None
        if self._start_at is not None:
            if now < self._start_at:
                return None
            # The current stamp is the previous process's. The state and error remain until the first new heartbeat.
            self._start_at, self._last_stamp, self._silent_s, self._alive = None, stamp, 0.0, False
            return ProcessAction.START
        if stamp is not None and stamp != self._last_stamp:
            self._last_stamp, self._silent_s, self._alive = stamp, 0.0, True
            if not self._kill_reason:
                self.state, self.error = WatchdogState.ALIVE, None
            return None
        timeout_s = HEARTBEAT_TIMEOUT_S if self._alive else START_TIMEOUT_S
        if self._silent_s < timeout_s or self._kill_reason:
            return None
        reason = f"the watchdog has sent no heartbeat for {timeout_s:g} s"
        if self._mode is WatchdogMode.EXTERNAL:
            self.state = WatchdogState.DOWN
            self.error = reason if self._alive else "the watchdog is not running: start `elastic-watchdog run`"
            return None
        self._kill_reason = reason
        if self.state is not WatchdogState.CRASH_LOOP:
            self.state, self.error = WatchdogState.DOWN, f"{reason}; restarting it"
        return ProcessAction.KILL

    def on_exit(self, now: float, status: str) -> None:
        """Schedule a restart. `status` completes the sentence "the watchdog ..."."""
        reason, self._kill_reason = self._kill_reason or f"the watchdog {status}", ""
        self._exit_times.append(now)
        while self._exit_times[0] < now - CRASH_LOOP_WINDOW_S:
            self._exit_times.popleft()
        if len(self._exit_times) > CRASH_LOOP_EXITS or self.state is WatchdogState.CRASH_LOOP:
            self.state, self._start_at = WatchdogState.CRASH_LOOP, now + CRASH_LOOP_RETRY_S
            self.error = f"{reason}; it is in a crash loop, and is retried every {CRASH_LOOP_RETRY_S:g} s"
            return
        initial_s, max_s = RESTART_BACKOFF_S
        delay_s = min(max_s, initial_s * 2.0 ** (len(self._exit_times) - 1))
        self.state, self._start_at = WatchdogState.DOWN, now + delay_s
        self.error = f"{reason}; restarting it"


class WatchdogProcess:
    """Runs `elastic-watchdog run` with the extra `options`, or in mode `external` only monitors its heartbeat."""

    def __init__(self, mode: WatchdogMode, runtime_dir: Path, options: Sequence[str], events: EventLog) -> None:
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
        self._errors = [DebouncedError(activity) for activity in ("use the driver", "reach the daemon", "watch a rank")]
        self._last_stamp: tuple[int, int] | None = None  # of the status file that `_reported_errors` came from
        self._reported_errors: tuple[str | None, ...] = None, None, None
        self._last_emitted = self._restart_policy.state, False

    @property
    def state(self) -> WatchdogState:
        return self._restart_policy.state

    @property
    def error(self) -> str | None:
        """Why the GPUs or a rank are not being monitored."""
        return self._restart_policy.error or next((error.message for error in self._errors if error.message), None)

    @property
    def pid(self) -> int | None:
        return self._child.pid if self._child is not None else None

    async def run(self) -> None:
        """Supervise the watchdog until `close`."""
        while not self._closing:
            stamp = self._status_stamp()
            match self._restart_policy.next_action(time.monotonic(), stamp):
                case ProcessAction.START:
                    await self._start()
                case ProcessAction.KILL if self._child is not None:
                    self._child.kill()
            if stamp != self._last_stamp:
                self._last_stamp, self._reported_errors = stamp, read_watchdog_errors(self._runtime_dir)
            for debounced, error in zip(self._errors, self._reported_errors, strict=True):
                debounced.update(time.monotonic(), error if self.state is WatchdogState.ALIVE else None)
            self._emit_state_change()
            self._wake.clear()
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(POLL_INTERVAL_S):
                    await self._wake.wait()

    async def close(self) -> None:
        """Stop the watchdog, with SIGKILL if it does not exit in time."""
        self._closing = True
        self._wake.set()
        for signum in (signal.SIGTERM, signal.SIGKILL):
            if (child := self._child) is not None:
                child.signal(signum)
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(STOP_TIMEOUT_S):
                        await child.exited.wait()

    def _status_stamp(self) -> tuple[int, int] | None:
        try:
            stat = self._status_path.stat()
        except OSError:
            return None
        return stat.st_mtime_ns, stat.st_ino

    async def _start(self) -> None:
        """Start the process from a thread, because exec can block on storage.

        It must be a long-lived pool thread: the watchdog is killed when the thread that started it exits.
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
        except ProcessLookupError:  # an agent mistook it for an orphan and reaped it
            self._restart_policy.on_exit(time.monotonic(), "exited during startup")
            return
        except OSError as error:  # out of file descriptors, which must not crash the supervisor or agent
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
            status = f"exited with status {code}" if code >= 0 else f"was killed by {signal_name(-code)}"
            self._restart_policy.on_exit(time.monotonic(), status)
            self._emit_state_change()
            self._wake.set()

    def _emit_state_change(self) -> None:
        driver_error, connection_error, _ = self._errors
        state, ineffective = self.state, bool(driver_error.message or connection_error.message)
        if (state, ineffective) == self._last_emitted:
            return
        self._last_emitted = state, ineffective
        if state in (WatchdogState.DOWN, WatchdogState.CRASH_LOOP) or ineffective:
            self._events.record("watchdog_down", {"reason": self.error, "final": state is WatchdogState.CRASH_LOOP})
        elif state is WatchdogState.ALIVE:
            self._events.record("watchdog_alive", {})


def read_known_gpus(runtime_dir: Path) -> frozenset[str]:
    """Return the UUIDs of all GPUs in the status file, including those that are gone."""
    with contextlib.suppress(NotRunning, KeyError, TypeError):
        return frozenset(str(gpu["uuid"]) for gpu in read_status(runtime_dir)["gpus"])
    return frozenset()


def read_watched_incarnations(runtime_dir: Path) -> frozenset[int]:
    """Return the incarnations whose heartbeat pages the watchdog has open."""
    with contextlib.suppress(NotRunning, KeyError, TypeError):
        return frozenset(rank["incarnation"] for rank in read_status(runtime_dir)["ranks"] if rank["phase"] is not None)
    return frozenset()


def read_watchdog_errors(runtime_dir: Path) -> tuple[str | None, str | None, str | None]:
    """Return the watchdog's errors for the driver, its connection to the daemon, and heartbeat pages."""
    with contextlib.suppress(NotRunning, KeyError, TypeError):
        status = read_status(runtime_dir)
        return status["driver"]["trouble"], status.get("daemon", {}).get("error"), status.get("page_not_read")
    return None, None, None
