"""Reports the supervisor's status and the liveness of its control loop to systemd and the master process."""

import asyncio
import contextlib
import time
from collections.abc import Callable, Iterator
from typing import Any

from elastic_daemon.api.paths import LIVENESS_TIMEOUT_S
from elastic_daemon.controller.controller import Controller
from elastic_daemon.controller.membership import Status
from elastic_daemon.settings.schema import Settings
from watchdog.system.sd_notify import SystemdNotifier

STARTUP_POLL_INTERVAL_S = 1.0
EXIT_TIMEOUT_S = 20.0
"""The longest time from the end of the drain until the last process has exited."""
SERVING_STATUSES = (Status.OK, Status.DEGRADED)


class SystemdReporter:
    def __init__(self, settings: Settings, notifier: SystemdNotifier, send_heartbeat: Callable[[], None]) -> None:
        self._notifier = notifier
        self._send_heartbeat = send_heartbeat
        self._start_timeout_s = settings.start_timeout
        self._last_tick_at = time.monotonic()
        self.report_progress("importing the engine")

    def report_progress(self, phase: str) -> None:
        """Set the startup phase and restart the startup timeout."""
        self.phase, self._startup_deadline = phase, time.monotonic() + self._start_timeout_s

    @property
    def is_loop_alive(self) -> bool:
        return time.monotonic() - self._last_tick_at < LIVENESS_TIMEOUT_S

    @property
    def makes_progress(self) -> bool:
        return time.monotonic() < self._startup_deadline

    async def wait_during_startup(self, *futures: asyncio.Future[Any]) -> None:
        """Wait for the first of `futures` while sending heartbeats.

        systemd's timeout is extended for at most `start_timeout` per phase, so that a hung import fails eventually.
        """
        while not any(future.done() for future in futures):
            self._last_tick_at = time.monotonic()
            self._send_heartbeat()
            if self.makes_progress:
                self._notifier.tick(lambda: f"starting: {self.phase}", serving=False)
            await asyncio.wait(futures, timeout=STARTUP_POLL_INTERVAL_S, return_when=asyncio.FIRST_COMPLETED)

    def tick(self, controller: Controller | None) -> None:
        self._last_tick_at = time.monotonic()
        self._send_heartbeat()
        if controller is not None:
            self._notifier.tick(lambda: format_status(controller), serving=controller.status in SERVING_STATUSES)

    @contextlib.contextmanager
    def reloading(self, call_when_applied: Callable[[Callable[[], None]], None]) -> Iterator[None]:
        """Report a reload to systemd. It ends, even after an error, when `call_when_applied` calls back."""
        self._notifier.notify_reloading()
        try:
            yield
        finally:
            call_when_applied(self._notifier.notify_ready)

    def notify_stopping(self, drain_s: float) -> None:
        self._notifier.notify_stopping(drain_s + EXIT_TIMEOUT_S)


def format_status(controller: Controller) -> str:
    """Return the controller's current activity, followed by its status reason if that adds anything."""
    activity, reason = controller.describe(), controller.reason
    return f"{activity} ({reason})" if reason and reason not in activity else activity
