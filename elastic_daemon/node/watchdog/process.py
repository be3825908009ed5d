"""Supervision of the watchdog process, whose heartbeat is any change of its status file."""

import asyncio
import contextlib
import os
import signal
import subprocess
import sys
import time
from collections.abc import Sequence
from enum import StrEnum
from pathlib import Path

from elastic_daemon.node.processes.event_loop_liveness import HangDetector
from elastic_daemon.node.processes.exit_status import signal_name
from elastic_daemon.settings.schema import WatchdogMode
from elastic_daemon.telemetry.events import EventLog
from watchdog.errors import NotRunning
from watchdog.status import STATUS_STALE_S, read_status, status_path
from watchdog.system.child import Child, Exited, Hung, NotStarted, RestartPolicy, Started

POLL_INTERVAL_S = 0.25
STOP_TIMEOUT_S = 2.0
STOP_POLL_INTERVAL_S = 0.01
ERROR_DEBOUNCE_S = 5.0  # a driver may start slowly or stall briefly

WATCHDOG_POLICY = RestartPolicy(
    backoff_s=(0.5, 1.0, 2.0, 4.0, 8.0, 30.0),
    window_s=120.0,
    spawn_retry_s=2.0,
    hang_timeout_s=STATUS_STALE_S,
    start_timeout_s=30.0,  # the node is busy while ranks start
)
"""The last delay is that of a crash loop. Its cause may clear, and without a watchdog no hung rank is detected."""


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


class WatchdogProcess:
    """Runs `elastic-watchdog run` with the extra `options`, or in mode `external` only monitors its heartbeat."""

    def __init__(self, mode: WatchdogMode, runtime_dir: Path, options: Sequence[str], events: EventLog) -> None:
        self._mode = mode
        self._runtime_dir = runtime_dir
        self._status_path = status_path(runtime_dir)
        command = (sys.executable, "-m", "watchdog.cli", "run", "--runtime-dir", str(runtime_dir))
        self._command = (*command, "--parent", str(os.getpid()), *options)
        self._events = events
        self._child = Child(self._spawn, WATCHDOG_POLICY)
        self._external_silence = HangDetector()
        self._closed = asyncio.Event()
        self.state = WatchdogState.OFF if mode is WatchdogMode.OFF else WatchdogState.STARTING
        self._down_reason: str | None = None
        self._killed_for: str | None = None
        self._errors = [DebouncedError(activity) for activity in ("use the driver", "reach the daemon", "watch a rank")]
        self._last_stamp: tuple[int, int] | None = None  # of the status file that `_reported_errors` came from
        self._reported_errors: tuple[str | None, ...] = None, None, None
        self._last_emitted = self.state, False

    @property
    def error(self) -> str | None:
        """Why the GPUs or a rank are not being monitored."""
        return self._down_reason or next((error.message for error in self._errors if error.message), None)

    @property
    def pid(self) -> int | None:
        return self._child.pid or None

    async def run(self) -> None:
        """Supervise the watchdog until `close`."""
        while not self._closed.is_set():
            has_heartbeat = self._read_status()
            if self._mode is WatchdogMode.SPAWN:
                await self._poll_child(has_heartbeat)
            elif self._mode is WatchdogMode.EXTERNAL:
                self._poll_external(has_heartbeat)
            for debounced, error in zip(self._errors, self._reported_errors, strict=True):
                debounced.update(time.monotonic(), error if self.state is WatchdogState.ALIVE else None)
            self._emit_state_change()
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(self._closed.wait(), POLL_INTERVAL_S)

    async def close(self) -> None:
        """Stop the watchdog, with SIGKILL if it does not exit in time."""
        self._closed.set()
        for signum in (signal.SIGTERM, signal.SIGKILL):
            self._child.stop(signum)
            deadline = time.monotonic() + STOP_TIMEOUT_S
            while self._child.pid and time.monotonic() < deadline:
                await asyncio.sleep(STOP_POLL_INTERVAL_S)
                self._child.check()

    def _read_status(self) -> bool:
        """Read the errors in the status file if it has changed, and return whether that was a heartbeat."""
        try:
            stat = self._status_path.stat()
            stamp = stat.st_mtime_ns, stat.st_ino
        except OSError:
            stamp = None
        if stamp == self._last_stamp:
            return False
        self._last_stamp, self._reported_errors = stamp, read_watchdog_errors(self._runtime_dir)
        return stamp is not None

    def _spawn(self) -> subprocess.Popen[bytes]:
        return subprocess.Popen(self._command, stdin=subprocess.DEVNULL, start_new_session=True)

    async def _poll_child(self, has_heartbeat: bool) -> None:
        child = self._child
        if has_heartbeat:
            child.heartbeat()
        # exec can block on storage. The thread must be one of the pool's: the watchdog is killed when it exits.
        match await asyncio.to_thread(child.start) if child.is_start_due else child.check():
            case Started(pid):
                self._events.record("watchdog_spawned", {"pid": pid})
            case NotStarted(error):
                self._on_failure(f"the watchdog cannot be started: {error.strerror}")
            case Hung(timeout_s):
                self._killed_for = _describe_silence(timeout_s)
                self._on_failure(self._killed_for)
            case Exited(code):
                status = f"exited with status {code}" if code >= 0 else f"was killed by {signal_name(-code)}"
                self._on_failure(self._killed_for or f"the watchdog {status}")
                self._killed_for = None
        if child.is_responsive:
            self.state, self._down_reason = WatchdogState.ALIVE, None

    def _on_failure(self, reason: str) -> None:
        """The state and the reason remain until the next process's first heartbeat."""
        *backoff_s, retry_s = WATCHDOG_POLICY.backoff_s
        if self._child.failures > len(backoff_s):
            self.state = WatchdogState.CRASH_LOOP
            self._down_reason = f"{reason}; it is in a crash loop, and is retried every {retry_s:g} s"
        else:
            self.state, self._down_reason = WatchdogState.DOWN, f"{reason}; restarting it"

    def _poll_external(self, has_heartbeat: bool) -> None:
        is_alive = self.state is WatchdogState.ALIVE
        timeout_s = WATCHDOG_POLICY.silence_limit(has_heartbeat=is_alive)
        is_silent = self._external_silence.check_hung(time.monotonic(), timeout_s)
        if has_heartbeat:
            self._external_silence.reset()
            self.state, self._down_reason = WatchdogState.ALIVE, None
        elif is_silent and self.state is not WatchdogState.DOWN:
            never_seen = "the watchdog is not running: start `elastic-watchdog run`"
            self.state, self._down_reason = WatchdogState.DOWN, _describe_silence(timeout_s) if is_alive else never_seen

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


def _describe_silence(timeout_s: float) -> str:
    return f"the watchdog has sent no heartbeat for {timeout_s:g} s"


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
