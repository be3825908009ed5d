"""The process of the hub, as the keeper has it: another one takes its place when it dies or hangs."""

from __future__ import annotations

import asyncio
import contextlib
import mmap
import os
import signal
import socket
import ssl
import sys
import traceback
from dataclasses import dataclass
from pathlib import Path
from typing import Final, NoReturn

import structlog

from elastic_daemon.host.endings import exit_status
from elastic_daemon.host.links.hub import Address, Hub
from elastic_daemon.host.silence import LOOK_S, Silence
from elastic_daemon.host.titles import set_title
from watchdog.parent import die_with_parent

log = structlog.get_logger(__name__)

HUNG_S: Final = 12.0
"""Its end costs all further hosts their ranks. By then they have been given up, also those that were waited for."""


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
        self._beaten = mmap.mmap(-1, 1)  # the hub sets this byte, and who looks clears it
        self._silence = Silence()
        self.pid = 0
        """0: there is none."""

    def start(self, home: Path) -> None:
        """`home`: of the daemon's sockets. The hub lives no longer than this process. Raises OSError."""
        parent = os.getpid()
        self._silence.end()
        self.pid = os.fork()
        if self.pid == 0:
            self._become_hub(parent, Hub(home, self._door.context, self._public))

    def look(self, home: Path, now: float) -> None:
        """To be called at least every LOOK_S."""
        if self._beaten[0]:
            self._beaten[0] = 0
            self._silence.end()
        if self.pid and (ended := os.waitpid(self.pid, os.WNOHANG))[0]:
            log.error("hub_died", status=exit_status(ended[1]))
            self.pid = 0
        elif self.pid and self._silence.is_too_long(now, HUNG_S):
            log.error("hub_hung", seconds=HUNG_S)
            self.kill()
            self.pid = 0  # the kernel may hold it, and the next one need not wait for that
        if not self.pid:
            with contextlib.suppress(OSError):  # no memory, or too many processes: the next look tries again
                self.start(home)

    def kill(self) -> None:
        if self.pid:
            os.kill(self.pid, signal.SIGKILL)

    def _become_hub(self, parent: int, hub: Hub) -> NoReturn:
        try:
            die_with_parent(parent)
            os.setpgid(0, 0)  # what a terminal sends is for the keeper
            signal.set_wakeup_fd(-1)
            for number in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP):
                signal.signal(number, signal.SIG_IGN)
            set_title("hub")
            asyncio.run(self._serve(hub))
        except BaseException:
            with contextlib.suppress(OSError):
                traceback.print_exc()
                sys.stderr.flush()
        finally:
            os._exit(1)

    async def _serve(self, hub: Hub) -> None:
        serving = asyncio.create_task(hub.serve(self._door.listener))
        while not serving.done():
            self._beaten[0] = 1
            await asyncio.wait([serving], timeout=LOOK_S)
        serving.result()
