"""The master process's connection to the systemd shim, which is a new process after every service restart."""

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

from elastic_daemon.head.master.packets import receive_packet, try_send
from elastic_daemon.head.master.systemd_unit import SystemdUnit
from elastic_daemon.node.runtime.rank_files import try_unlink
from elastic_daemon.wire.codec import InvalidMessage
from elastic_daemon.wire.control_server import get_peer_credentials
from elastic_daemon.wire.master_messages import Notify, UpgradeRejected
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
"""A detached daemon stops after this long without confirmation from systemd that the service will start again."""

JOB_POLL_INTERVAL_S: Final = 1.0


class ShimRequest(Enum):
    RENEW = "replace the supervisor"
    STOP = "stop gracefully"


class ShimLink:
    """Sends systemd notifications through the shim, and kills the daemon if the shim exits without detaching."""

    def __init__(
        self,
        connection: socket.socket,
        supervision: NotifyConfig,
        unit: SystemdUnit,
        directory: Path,
        launch_env: LaunchEnvironment,
    ) -> None:
        """`directory` holds the socket for the next shim, so it must survive a service restart."""
        self.supervision = supervision
        self.ready = False
        """Whether systemd was notified that the service has started."""
        self._unit, self._path, self._launch_env = unit, directory / MASTER_SOCKET_NAME, launch_env
        self._poller = select.epoll()
        self._connection: socket.socket | None = None
        self._listener: socket.socket | None = None
        self._job_seen_at = self._job_polled_at = 0.0
        self._given_up = False
        self._attach(connection)

    def fileno(self) -> int:
        """Return a descriptor that is readable when `poll` has work to do."""
        return self._poller.fileno()

    def send(self, **fields: str | int) -> bool:
        """Notify systemd. While detached, drop the notification and return False."""
        if self._connection is None:
            return False
        self.ready = self.ready or "READY" in fields
        return self._send_message(Notify(fields))

    def reject_upgrade(self, reason: str) -> None:
        self._send_message(UpgradeRejected(reason))

    def report_exit(self, status: int) -> None:
        self._send_message(DaemonExited(status))
        try_unlink(self._path)

    def close(self) -> None:
        """Close the descriptors in a fork."""
        for resource in (self._connection, self._listener, self._poller):
            if resource is not None:
                resource.close()

    def poll(self, *, serving: bool) -> ShimRequest | None:
        """Handle pending events. `serving` means that the daemon can continue without a shim."""
        if self._listener is not None:
            return self._poll_detached()
        while self._connection is not None and (packet := receive_packet(self._connection)) is not None:
            if not packet:  # systemd considers the service dead, so nothing may keep serving
                os.kill(os.getpid(), signal.SIGKILL)
            with contextlib.suppress(InvalidMessage):
                match FROM_SHIM.decode(packet):
                    case Detach():
                        self._detach(serving and self.ready)
                    case RenewSupervisor():
                        return ShimRequest.RENEW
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
        """Accept the next shim, or give up if systemd is not going to start one."""
        assert self._listener is not None
        with contextlib.suppress(OSError):
            connection, _ = self._listener.accept()
            if get_peer_credentials(connection).uid in (0, os.getuid()):
                self._poller.unregister(self._listener)
                self._listener.close()
                self._listener = None
                try_unlink(self._path)  # the socket's existence means that a daemon is waiting
                self._attach(connection)
                self._send_message(self._launch_env)
                return None
            connection.close()
        now = time.monotonic()
        if self._given_up or now - self._job_polled_at < JOB_POLL_INTERVAL_S:
            return None
        self._job_polled_at = now
        if has_job := self._unit.has_job:
            self._job_seen_at = now
        if has_job is False or now - self._job_seen_at > DETACHED_TIMEOUT_S:
            log.warning("restart_abandoned", reason="systemd is not starting the service again")
            self._given_up = True
            return ShimRequest.STOP
        return None

    def _attach(self, connection: socket.socket) -> None:
        self._connection = connection
        self._poller.register(connection, select.EPOLLIN)

    def _send_message(self, message: object) -> bool:
        return self._connection is not None and try_send(self._connection, message)


def _listen(path: Path) -> socket.socket:
    path.unlink(missing_ok=True)
    listener = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    try:
        listener.bind(str(path))
        listener.listen()
    except OSError:
        listener.close()
        raise
    listener.setblocking(False)
    return listener
