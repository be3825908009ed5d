"""The keeper's end of its line to the main process of a systemd service, which is another one each time it restarts."""

from __future__ import annotations

import contextlib
import os
import select
import signal
import socket
import time
from enum import Enum
from pathlib import Path
from typing import Final

import structlog

from elastic_daemon.host.rank_files import discard
from elastic_daemon.host.service_unit import ServiceUnit
from elastic_daemon.wire.codec import BadMessage, encode
from elastic_daemon.wire.credentials import peer_of
from elastic_daemon.wire.keeper_messages import PACKET_BYTES, Notify, Unfit
from elastic_daemon.wire.service_messages import FROM_SHIM, Circumstances, Ended, LetGo, OnItsOwn, Renew
from watchdog.notify import Supervision

log = structlog.get_logger(__name__)

SOCKET_NAME: Final = "keeper.sock"

ALONE_S: Final = 10.0
"""Without a word of systemd that the service is to start again, the daemon ends after this long."""

LOOK_S: Final = 1.0


class Wish(Enum):
    """What the keeper is to do."""

    RENEW = "have another supervisor"
    STOP = "end in order"


class ServiceLine:
    """What the keeper says to systemd goes to the main process. If that ends without a word, so does the daemon."""

    def __init__(
        self, line: socket.socket, supervision: Supervision, unit: ServiceUnit, place: Path, started_in: Circumstances
    ) -> None:
        """`place`: a directory that is there over a restart of the service."""
        self.supervision = supervision
        self.ready = False
        """Whether systemd knows that the service has started."""
        self._unit, self._path, self._started_in = unit, place / SOCKET_NAME, started_in
        self._poller = select.epoll()
        self._line: socket.socket | None = None
        self._door: socket.socket | None = None
        self._heard_of_job_at = self._looked_at = 0.0
        self._given_up = False
        self._talk_to(line)

    def fileno(self) -> int:
        """Readable when there is something to look at."""
        return self._poller.fileno()

    def send(self, **fields: str | int) -> bool:
        """Tell systemd. Nobody hears it between two main processes."""
        if self._line is None:
            return False
        self.ready = self.ready or "READY" in fields
        return self._say(Notify(fields))

    def refuse(self, reason: str) -> None:
        self._say(Unfit(reason))

    def ended(self, status: int) -> None:
        """The last word."""
        self._say(Ended(status))
        discard(self._path)

    def close(self) -> None:
        """In a fork, which has nothing to say here."""
        for end in (self._line, self._door, self._poller):
            if end is not None:
                end.close()

    def look(self, *, serving: bool) -> Wish | None:
        """To be called again and again. `serving`: the daemon can go on without a main process."""
        if self._door is not None:
            return self._look_out()
        while self._line is not None:
            try:
                packet = self._line.recv(PACKET_BYTES, socket.MSG_DONTWAIT)
            except BlockingIOError:
                return None
            except ConnectionError:
                packet = b""
            if not packet:  # systemd takes the service for ended: nothing may serve on
                os.kill(os.getpid(), signal.SIGKILL)
            with contextlib.suppress(BadMessage):
                match FROM_SHIM.decode(packet):
                    case LetGo():
                        self._let_go(serving and self.ready)
                    case Renew():
                        return Wish.RENEW
                    case _:
                        pass
        return None

    def _let_go(self, can: bool) -> None:
        if can:
            try:
                self._door = _listen(self._path)
            except OSError as error:
                log.warning("restart_in_full", reason=f"{self._path}: {error.strerror}")
                can = False
        self._say(OnItsOwn(can))
        if can and self._door is not None and self._line is not None:
            self._poller.unregister(self._line)
            self._poller.register(self._door, select.EPOLLIN)
            self._line.close()
            self._line, self.ready = None, False
            self._heard_of_job_at = self._looked_at = time.monotonic()

    def _look_out(self) -> Wish | None:
        """For the next main process, as long as one is to come."""
        assert self._door is not None
        with contextlib.suppress(OSError):
            line, _ = self._door.accept()
            if peer_of(line).uid in (0, os.getuid()):
                self._poller.unregister(self._door)
                self._door.close()
                self._door = None
                discard(self._path)  # it says that this process waits
                self._talk_to(line)
                self._say(self._started_in)
                return None
            line.close()
        now = time.monotonic()
        if self._given_up or now - self._looked_at < LOOK_S:
            return None
        self._looked_at = now
        if (comes := self._unit.has_job) is True:
            self._heard_of_job_at = now
        if comes is False or now - self._heard_of_job_at > ALONE_S:
            log.warning("restart_given_up", reason="systemd does not start the service again")
            self._given_up = True
            return Wish.STOP
        return None

    def _talk_to(self, line: socket.socket) -> None:
        self._line = line
        self._poller.register(line, select.EPOLLIN)

    def _say(self, message: object) -> bool:
        with contextlib.suppress(OSError):
            if self._line is not None:
                self._line.send(encode(message), socket.MSG_DONTWAIT)
                return True
        return False


def _listen(path: Path) -> socket.socket:
    """Raises OSError."""
    with contextlib.suppress(FileNotFoundError):
        path.unlink()
    door = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    try:
        door.bind(str(path))
        door.listen()
    except OSError:
        door.close()
        raise
    door.setblocking(False)
    return door
