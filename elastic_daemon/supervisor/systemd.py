"""What the supervisor's control loop tells systemd, and whether that loop turns."""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Callable, Collection, Iterator
from typing import Any, Protocol

from elastic_daemon.api.paths import LIVENESS_TIMEOUT_S
from elastic_daemon.controller.membership import Status
from elastic_daemon.settings.schema import Settings
from watchdog.system.sd_notify import NotifyConfig, SystemdNotifier

STARTUP_POLL_INTERVAL_S = 1.0

EXIT_TIMEOUT_S = 20.0
"""From the end of the drain to that of the last process, at the most."""

SERVING_STATUSES = (Status.OK, Status.DEGRADED)


class StatusSource(Protocol):
    """The controller, as far as it is told of."""

    @property
    def status(self) -> Status: ...
    @property
    def reason(self) -> str: ...
    def describe(self) -> str: ...


class SystemdReporter:
    """`turn` belongs to the control loop, `reloading` to whoever reads the configuration anew.

    `notifier` speaks to the service manager. `prove` is called by each turn, for whoever else looks at that.
    """

    def __init__(self, settings: Settings, notifier: SystemdNotifier | None = None) -> None:
        self.notifier = notifier or SystemdNotifier(NotifyConfig())
        self.send_heartbeat: Callable[[], None] = lambda: None
        self._start_timeout_s = settings.start_timeout
        self._last_tick_at = time.monotonic()
        self.report_progress("reading the model's configuration")

    def report_progress(self, phase: str) -> None:
        """The preparation has got further, and may take as long again."""
        self._phase, self._startup_deadline = phase, time.monotonic() + self._start_timeout_s

    @property
    def is_loop_alive(self) -> bool:
        return time.monotonic() - self._last_tick_at < LIVENESS_TIMEOUT_S

    async def wait_during_startup(self, futures: Collection[asyncio.Future[Any]]) -> None:
        """Wait for the first of `either`, before there is anything to control.

        More time is asked for as long as a rank would get to start: an import that hangs must not hang for ever.
        """
        while not any(future.done() for future in futures):
            self._last_tick_at = time.monotonic()
            self.send_heartbeat()
            if self._last_tick_at < self._startup_deadline:
                self.notifier.tick(lambda: f"starting: {self._phase}", serving=False)
            await asyncio.wait(futures, timeout=STARTUP_POLL_INTERVAL_S, return_when=asyncio.FIRST_COMPLETED)

    def tick(self, controller: StatusSource | None) -> None:
        self._last_tick_at = time.monotonic()
        self.send_heartbeat()
        if controller is not None:
            self.notifier.tick(lambda: format_status(controller), serving=controller.status in SERVING_STATUSES)

    @contextlib.contextmanager
    def reloading(self, call_when_applied: Callable[[Callable[[], None]], None]) -> Iterator[None]:
        """Around a reload, which is over however it went.

        `call_when_applied` is given what to call once all processes go by what was read.
        """
        self.notifier.notify_reloading()
        try:
            yield
        finally:
            call_when_applied(self.notifier.notify_ready)

    def notify_stopping(self, drain_s: float) -> None:
        """An orderly end begins. `drain_s`: what running requests get."""
        self.notifier.notify_stopping(drain_s + EXIT_TIMEOUT_S)


def format_status(controller: StatusSource) -> str:
    """The controller's, and what is wrong although it serves."""
    doing, reason = controller.describe(), controller.reason
    return f"{doing} ({reason})" if reason and reason not in doing else doing
