"""The process of the hub, as the keeper has it: another one takes its place when it dies or hangs."""

from __future__ import annotations

import contextlib
import socket
import ssl
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from elastic_daemon.host.links.hub import Address, Hub
from elastic_daemon.host.links.tended import Tended

HUNG_S: Final = 12.0
"""Its end costs all further hosts their ranks. By then they have been given up, unless they are needed."""


@dataclass(frozen=True)
class Door:
    """`interface`: over which ranks of all hosts meet."""

    listener: socket.socket
    context: ssl.SSLContext
    interface: str


class HubProcess:
    def __init__(self, door: Door, public: Address) -> None:
        """`public`: where the daemon listens for clients."""
        self._door = door
        self._public = public
        self._process = Tended("hub", HUNG_S)

    @property
    def pid(self) -> int:
        """0: there is none."""
        return self._process.pid

    def start(self, home: Path) -> None:
        """`home`: of the daemon's sockets. The hub lives no longer than this process. Raises OSError."""
        hub = Hub(home, self._door.context, self._public)
        self._process.start(lambda: hub.serve(self._door.listener), first=hub.carriers.start)

    def look(self, home: Path, now: float) -> None:
        """To be called at least every LOOK_S."""
        self._process.look(now)
        if not self.pid:
            with contextlib.suppress(OSError):  # no memory, or too many processes: the next look tries again
                self.start(home)

    def kill(self) -> None:
        self._process.kill()
