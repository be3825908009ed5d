"""A periodic check that a new process can still initialize NVML.

Running processes keep what they have opened. Without this check, an upgraded driver or a container that lost its
devices would go unnoticed until the next fault, when a rank has to start. A failure is not evidence against any GPU.
"""

import contextlib
import json
import subprocess
import threading
from collections.abc import Mapping

from watchdog.nvml.child_handle import spawn_child
from watchdog.system.logs import log

CHECK_INTERVAL_S = 300.0
RETRY_INTERVAL_S = 30.0  # after a failure; also the timeout of an attempt
FAILURE_THRESHOLD = 3  # consecutive failures before the problem is reported


class _Attempt(threading.Thread):
    """A thread that runs one trial process and lives as long as the process does (see `spawn_child`)."""

    def __init__(self, environment: Mapping[str, str], now: float) -> None:
        super().__init__(name="nvml-init-check", daemon=True)
        self._environment = environment
        self._process: subprocess.Popen[bytes] | None = None
        self.started_at = now
        self.killed = False
        self.error: str | None = "the process has not exited"

    def run(self) -> None:
        try:
            self._process, page = spawn_child("trial", (), self._environment)
        except OSError as error:
            self.error = str(error)
            return
        page.close()
        if self.killed:
            self._process.kill()
        output, _ = self._process.communicate()
        status = self._process.returncode
        self.error = f"the process exited with status {status}" if status else None
        if status == 3:  # its last message has the NVML error
            with contextlib.suppress(ValueError, LookupError, TypeError):
                self.error = json.loads(output.splitlines()[-1])["error"]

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
        is_failing = self._failures >= FAILURE_THRESHOLD
        return f"a new process cannot initialize NVML: {self._last_error}" if is_failing else None

    def tick(self, now: float, *, driver_healthy: bool) -> None:
        """Advance the check. It pauses unless `driver_healthy`, so that it never touches a hung or closed GPU."""
        if self._attempt is not None and not self._attempt.is_alive():
            self._collect_result(self._attempt)
        if not driver_healthy:
            self._due_at, self._failures = now + CHECK_INTERVAL_S, 0
            self.close()
        elif now >= self._due_at:
            self._due_at = now + RETRY_INTERVAL_S
            if self._attempt is None:
                self._start(now)
            else:  # never start a second process while one is still starting or has survived SIGKILL
                self._attempt.kill()
                self._record_failure("timed out")

    def close(self) -> None:
        if self._attempt is not None:
            self._attempt.kill()

    def _start(self, now: float) -> None:
        attempt = _Attempt(self._environment, now)
        with contextlib.suppress(RuntimeError):  # no thread could be started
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
