"""Whether a new process could still initialise NVML: one is started now and then, and does nothing else.

Those that run keep what they have opened. So a driver that was upgraded underneath, or a container that has lost its
devices, shows only at the next fault, when the children initialise anew and a rank is to start. It says nothing of
any GPU.
"""

from __future__ import annotations

import contextlib
import json
import subprocess
import threading
from collections.abc import Mapping

from watchdog.nvml.child_handle import spawn_child
from watchdog.system.logs import log

CHECK_INTERVAL_S = 300.0
RETRY_INTERVAL_S = 30.0
"""After a failure; a process has as long to answer."""
FAILURE_THRESHOLD = 3
"""In a row, before they are a trouble."""


class _Attempt(threading.Thread):
    """One process. Its start waits for storage, which may hang; and it dies with the thread that has started it, so
    that stays to its end."""

    def __init__(self, environment: Mapping[str, str], now: float) -> None:
        super().__init__(name="nvml-trial", daemon=True)
        self._environment = environment
        self._process: subprocess.Popen[bytes] | None = None
        self.started_at = now
        self.killed = False
        self.error: str | None = "it has not ended"

    def run(self) -> None:
        try:
            self._process, page = spawn_child("trial", (), self._environment)
        except OSError as error:
            self.error = str(error)
            return
        page.close()
        if self.killed:
            self._process.kill()
        said, _ = self._process.communicate()
        status = self._process.returncode
        self.error = f"it ended with status {status}" if status else None
        if status == 3:  # it has said why
            with contextlib.suppress(ValueError, LookupError, TypeError):
                self.error = json.loads(said.splitlines()[-1])["error"]

    def kill(self) -> None:
        self.killed = True
        if self._process is not None:
            self._process.kill()


class NvmlInitCheck:
    def __init__(self, environment: Mapping[str, str], now: float) -> None:
        self._environment = environment
        self._attempt: _Attempt | None = None
        self._due_at = now + CHECK_INTERVAL_S
        self._failures = 0
        self._last_error = ""

    @property
    def error(self) -> str | None:
        return (
            f"a new process cannot initialise NVML: {self._last_error}" if self._failures >= FAILURE_THRESHOLD else None
        )

    def tick(self, now: float, *, driver_healthy: bool) -> None:
        """Not `calm`: a GPU hangs or may be reset, or the driver is in trouble. Nobody more is sent there then."""
        if self._attempt is not None and not self._attempt.is_alive():
            self._collect_result(self._attempt)
        if not driver_healthy:
            self._due_at, self._failures = now + CHECK_INTERVAL_S, 0
            self.close()
        elif now >= self._due_at:
            self._due_at = now + RETRY_INTERVAL_S
            if self._attempt is None:
                self._start(now)
            else:  # one that does not start, or survives SIGKILL, stays the only one
                self._attempt.kill()
                self._record_failure("it does not return")

    def close(self) -> None:
        if self._attempt is not None:
            self._attempt.kill()

    def _start(self, now: float) -> None:
        attempt = _Attempt(self._environment, now)
        with contextlib.suppress(RuntimeError):  # no thread: no trial
            attempt.start()
            self._attempt = attempt

    def _record_failure(self, error: str) -> None:
        self._failures, self._last_error = self._failures + 1, error
        if self._failures <= FAILURE_THRESHOLD:
            log.warning("nvml_failed", role="trial", error=error)

    def _collect_result(self, attempt: _Attempt) -> None:
        self._attempt = None
        if attempt.error is None:
            self._due_at, self._failures = attempt.started_at + CHECK_INTERVAL_S, 0
        elif not attempt.killed:
            self._record_failure(attempt.error)
