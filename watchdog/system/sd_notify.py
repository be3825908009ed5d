"""systemd notifications (sd_notify(3)) for the watchdog and the daemon.

No library is used: `systemd-python` and `cysystemd` link against libsystemd, and `sdnotify` is unmaintained and lacks
MONOTONIC_USEC, EXTEND_TIMEOUT_USEC and WATCHDOG_USEC.
"""

from __future__ import annotations

import contextlib
import faulthandler
import os
import socket
import time
from collections.abc import Callable
from dataclasses import dataclass

from watchdog.system.terminal import escape_controls

STATUS_INTERVAL_S = 1.0  # rate limit for a status that keeps changing
START_EXTENSION_S = 60.0  # requested while startup makes progress, and renewed after a third of it
PINGS_PER_PERIOD = 4  # systemd acts after a whole period without a ping, and recommends at least two per period


@dataclass(frozen=True)
class NotifyConfig:
    """The service manager's socket and watchdog period."""

    address: str | None = None  # None without a service manager
    watchdog_s: float | None = None  # None if no pings are expected

    @classmethod
    def pop_from_env(cls) -> NotifyConfig:
        """Read and remove systemd's environment variables, so that children cannot notify on this process's behalf."""
        address = os.environ.pop("NOTIFY_SOCKET", None) or None
        usec = os.environ.pop("WATCHDOG_USEC", "")
        pid = os.environ.pop("WATCHDOG_PID", "")
        is_for_us = not pid or pid == str(os.getpid())
        watchdog_s = int(usec) / 1e6 if is_for_us and usec.isdecimal() and int(usec) > 0 else None
        if watchdog_s is not None:
            faulthandler.enable()  # systemd kills a hung service with SIGABRT, so this shows where it hung
        return cls(address, watchdog_s)


class NotifySocket:
    """A non-blocking sender, so that a busy service manager cannot stop a control loop."""

    def __init__(self, address: str | None) -> None:
        """`address` is a path, or `@` followed by a name in the abstract namespace."""
        self._address = f"\0{address[1:]}" if address is not None and address.startswith("@") else address
        self._ready_pending = False

    def send(self, **fields: str | int) -> bool:
        """Send the fields in one datagram, and return whether it was accepted.

        Callers send READY only once, so an undelivered READY is added to the next datagram. STOPPING cancels it, and so
        does RELOADING, which is followed by its own READY.
        """
        if self._ready_pending and not fields.keys() & {"RELOADING", "STOPPING"}:
            fields["READY"] = 1
        self._ready_pending = "READY" in fields
        if self._address is None or not fields:
            return False
        lines = (f"{name}={escape_controls(str(value))}" for name, value in fields.items())
        with contextlib.suppress(OSError), socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sender:
            sender.setblocking(False)
            sender.sendto("\n".join(lines).encode(), self._address)
            self._ready_pending = False
            return True
        return False


class NotifySchedule:
    """Decides which notifications are due. It does no I/O, and times are CLOCK_MONOTONIC seconds."""

    def __init__(self, watchdog_s: float | None) -> None:
        self.ready = False
        self._ping_interval_s = None if watchdog_s is None else watchdog_s / PINGS_PER_PERIOD
        self._pinged_at: float | None = None
        self._extended_at: float | None = None
        self._status_sent_at: float | None = None
        self._status = ""

    def tick(self, now: float, status: str, *, serving: bool, stopping: bool = False) -> dict[str, str | int]:
        """Return the fields to send now. `serving` triggers READY once; later changes appear only in STATUS."""
        fields: dict[str, str | int] = {}
        if serving and not self.ready:
            self.ready = True
            fields["READY"] = 1
        if not self.ready and not stopping and _is_due(self._extended_at, START_EXTENSION_S / 3, now):
            self._extended_at = now
            fields["EXTEND_TIMEOUT_USEC"] = _to_usec(START_EXTENSION_S)
        if status != self._status and (fields or _is_due(self._status_sent_at, STATUS_INTERVAL_S, now)):
            self._status_sent_at, self._status = now, status
            fields["STATUS"] = status
        if self._ping_interval_s is not None and _is_due(self._pinged_at, self._ping_interval_s, now):
            self._pinged_at = now
            fields["WATCHDOG"] = 1
        return fields


class SystemdNotifier:
    """Reports a service's state to systemd, or does nothing without a service manager."""

    def __init__(self, config: NotifyConfig, send: Callable[..., object] | None = None, *, ready: bool = False) -> None:
        """Pass `send` if another process forwards the notifications, and `ready` if READY has already been sent."""
        self._send = send or NotifySocket(config.address).send
        self._schedule = NotifySchedule(config.watchdog_s)
        self._schedule.ready = ready
        self._enabled = config.address is not None
        self._stopping = False

    def tick(self, get_status: Callable[[], str], *, serving: bool) -> None:
        """Send due notifications. These include the watchdog ping, so call this only from the service's main loop."""
        if self._enabled:
            now, stopping = time.monotonic(), self._stopping
            self._send(**self._schedule.tick(now, get_status(), serving=serving, stopping=stopping))

    def notify_reloading(self) -> None:
        """Announce a reload, unless the service is starting or stopping. `notify_ready` must follow."""
        if self._schedule.ready and not self._stopping:
            self._send(RELOADING=1, MONOTONIC_USEC=_to_usec(time.monotonic()))

    def notify_ready(self) -> None:
        """Announce that the reload has finished, successfully or not."""
        if self._schedule.ready and not self._stopping:
            self._send(READY=1)

    def notify_stopping(self, timeout_s: float) -> None:
        """Announce a graceful shutdown that may take `timeout_s`, regardless of the unit's own timeout."""
        self._stopping = True
        self._send(STOPPING=1, EXTEND_TIMEOUT_USEC=_to_usec(timeout_s))


def _is_due(last: float | None, interval_s: float, now: float) -> bool:
    return last is None or now - last >= interval_s


def _to_usec(seconds: float) -> int:
    return int(seconds * 1e6)
