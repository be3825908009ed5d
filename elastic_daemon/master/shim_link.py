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

from elastic_daemon.master.systemd_unit import SystemdUnit
from elastic_daemon.process.rank_files import try_unlink
from elastic_daemon.wire.codec import InvalidMessage, encode
from elastic_daemon.wire.control_server import get_peer_credentials
from elastic_daemon.wire.master_messages import MAX_PACKET_BYTES, Notify, UpgradeRejected
from elastic_daemon.wire.shim_messages import (
    FROM_SHIM,
    DaemonExited,
    Detach,
    DetachReply,
    LaunchEnvironment,
    RenewSupervisor,
)
from watchdog.system.sd_notify import NotifyConfig

log = structlog.get_logger(__name__)

MASTER_SOCKET_NAME: Final = "keeper.sock"

DETACHED_TIMEOUT_S: Final = 10.0
"""Without a word of systemd that the service is to start again, the daemon ends after this long."""

JOB_POLL_INTERVAL_S: Final = 1.0


class ShimRequest(Enum):
    """What the keeper is to do."""

    RENEW = "have another supervisor"
    STOP = "end in order"


class ShimLink:
    """What the keeper says to systemd goes to the main process. If that ends without a word, so does the daemon."""

    def __init__(
        self,
        connection: socket.socket,
        supervision: NotifyConfig,
        unit: SystemdUnit,
        directory: Path,
        launch_env: LaunchEnvironment,
    ) -> None:
        """`place`: a directory that is there over a restart of the service."""
        self.supervision = supervision
        self.ready = False
        """Whether systemd knows that the service has started."""
        self._unit, self._path, self._launch_env = unit, directory / MASTER_SOCKET_NAME, launch_env
        self._poller = select.epoll()
        self._connection: socket.socket | None = None
        self._listener: socket.socket | None = None
        self._job_seen_at = self._job_polled_at = 0.0
        self._given_up = False
        self._attach(connection)

    def fileno(self) -> int:
        """Readable when there is something to look at."""
        return self._poller.fileno()

    def send(self, **fields: str | int) -> bool:
        """Tell systemd. Nobody hears it between two main processes."""
        if self._connection is None:
            return False
        self.ready = self.ready or "READY" in fields
        return self._send_message(Notify(fields))

    def reject_upgrade(self, reason: str) -> None:
        self._send_message(UpgradeRejected(reason))

    def report_exit(self, status: int) -> None:
        """The last word."""
        self._send_message(DaemonExited(status))
        try_unlink(self._path)

    def close(self) -> None:
        """In a fork, which has nothing to say here."""
        for end in (self._connection, self._listener, self._poller):
            if end is not None:
                end.close()

    def poll(self, *, serving: bool) -> ShimRequest | None:
        """To be called again and again. `serving`: the daemon can go on without a main process."""
        if self._listener is not None:
            return self._poll_detached()
        while self._connection is not None:
            try:
                packet = self._connection.recv(MAX_PACKET_BYTES, socket.MSG_DONTWAIT)
            except BlockingIOError:
                return None
            except ConnectionError:
                packet = b""
            if not packet:  # systemd takes the service for ended: nothing may serve on
                os.kill(os.getpid(), signal.SIGKILL)
            with contextlib.suppress(InvalidMessage):
                match FROM_SHIM.decode(packet):
                    case Detach():
                        self._detach(serving and self.ready)
                    case RenewSupervisor():
                        return ShimRequest.RENEW
                    case _:
                        pass
        return None

    def _detach(self, can_detach: bool) -> None:
        if can_detach:
            try:
                self._listener = _listen(self._path)
            except OSError as error:
                log.warning("restart_in_full", reason=f"{self._path}: {error.strerror}")
                can_detach = False
        self._send_message(DetachReply(can_detach))
        if can_detach and self._listener is not None and self._connection is not None:
            self._poller.unregister(self._connection)
            self._poller.register(self._listener, select.EPOLLIN)
            self._connection.close()
            self._connection, self.ready = None, False
            self._job_seen_at = self._job_polled_at = time.monotonic()

    def _poll_detached(self) -> ShimRequest | None:
        """For the next main process, as long as one is to come."""
        assert self._listener is not None
        with contextlib.suppress(OSError):
            line, _ = self._listener.accept()
            if get_peer_credentials(line).uid in (0, os.getuid()):
                self._poller.unregister(self._listener)
                self._listener.close()
                self._listener = None
                try_unlink(self._path)  # it says that this process waits
                self._attach(line)
                self._send_message(self._launch_env)
                return None
            line.close()
        now = time.monotonic()
        if self._given_up or now - self._job_polled_at < JOB_POLL_INTERVAL_S:
            return None
        self._job_polled_at = now
        if (comes := self._unit.has_job) is True:
            self._job_seen_at = now
        if comes is False or now - self._job_seen_at > DETACHED_TIMEOUT_S:
            log.warning("restart_given_up", reason="systemd does not start the service again")
            self._given_up = True
            return ShimRequest.STOP
        return None

    def _attach(self, connection: socket.socket) -> None:
        self._connection = connection
        self._poller.register(connection, select.EPOLLIN)

    def _send_message(self, message: object) -> bool:
        with contextlib.suppress(OSError):
            if self._connection is not None:
                self._connection.send(encode(message), socket.MSG_DONTWAIT)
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
