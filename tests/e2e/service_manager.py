"""A fake service manager: the receiving end of a service's notify socket.

Unlike systemd, it creates no cgroup, so any process that outlives the main process was leaked by the service.
"""

from __future__ import annotations

import socket
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from itertools import pairwise
from pathlib import Path

from tests.support import proc


@dataclass(frozen=True)
class Notification:
    """One datagram, with its monotonic arrival time and the sender's pid according to the kernel."""

    at: float
    pid: int
    fields: dict[str, str] = field(default_factory=dict)


class ServiceManager:
    """Records notifications from services that are started with its `environment`."""

    def __init__(self, address: Path, watchdog_s: float) -> None:
        self.environment = {"NOTIFY_SOCKET": str(address), "WATCHDOG_USEC": str(int(watchdog_s * 1e6))}
        self._received: list[Notification] = []
        self._socket = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
        self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_PASSCRED, 1)
        self._socket.bind(str(address))
        self._socket.settimeout(0.1)
        self._closing = threading.Event()
        self._thread = threading.Thread(target=self._listen, daemon=True)

    def __enter__(self) -> ServiceManager:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._closing.set()
        self._thread.join(5)
        self._socket.close()

    def _listen(self) -> None:
        while not self._closing.is_set():
            try:
                data, ancillary, _, _ = self._socket.recvmsg(8192, socket.CMSG_SPACE(12))
            except TimeoutError:
                continue
            [(_, _, credentials)] = ancillary
            pid = int.from_bytes(credentials[:4], "little")
            lines = dict(line.split("=", 1) for line in data.decode().split("\n"))
            self._received.append(Notification(time.monotonic(), pid, lines))

    def notifications(self, name: str, since: float = 0.0) -> list[Notification]:
        """Return the notifications with the field `name` that arrived at or after `since`."""
        return [message for message in list(self._received) if name in message.fields and message.at >= since]

    def status(self) -> str:
        """Return the latest STATUS text."""
        messages = self.notifications("STATUS")
        return messages[-1].fields["STATUS"] if messages else ""

    @property
    def sender_pids(self) -> set[int]:
        return {message.pid for message in list(self._received)}

    def longest_gap(self, name: str, since: float, until: float) -> float:
        """Return the longest interval without the field `name`."""
        times = [since, *(message.at for message in self.notifications(name, since) if message.at <= until), until]
        return max(later - earlier for earlier, later in pairwise(times))


def wait_until(condition: Callable[[], object], timeout_s: float, what: str) -> None:
    deadline = time.monotonic() + timeout_s
    while not condition():
        assert time.monotonic() < deadline, f"timed out after {timeout_s:g} s waiting for: {what}"
        time.sleep(0.02)


def environment_of(pid: int) -> dict[str, str]:
    """Return the environment that a process was started with."""
    return dict(pair.split("=", 1) for pair in proc.read(pid, "environ").split("\0") if "=" in pair)
