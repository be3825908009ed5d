"""The supervisor's side of its connection to the master process."""

import asyncio
import contextlib
import socket
import time
from collections.abc import Callable

from elastic_daemon.wire.codec import encode
from elastic_daemon.wire.master_messages import (
    FROM_MASTER,
    MAX_PACKET_BYTES,
    CheckRuntimeDir,
    FromSupervisor,
    Notify,
    ReplaceSupervisor,
    RuntimeDirStatus,
    StartUpgrade,
    SuccessorReady,
    SupervisorHeartbeat,
    UpgradeRejected,
)

HEARTBEAT_INTERVAL_S = 0.5
DIR_CHECK_TIMEOUT_S = 0.5


class MasterLink:
    """Sends never block, and `check_runtime_dir` waits only briefly, so a stuck master cannot stall a recovery."""

    def __init__(
        self,
        connection: socket.socket,
        on_dir_status: Callable[[RuntimeDirStatus], None],
        on_replace: Callable[[], None],
    ) -> None:
        self._socket = connection
        self._socket.setblocking(False)
        self._on_dir_status, self._on_replace = on_dir_status, on_replace
        self._dir_checked = asyncio.Event()
        self._upgrade_result: asyncio.Future[SuccessorReady | UpgradeRejected] | None = None
        self._upgrade_rejection: UpgradeRejected | None = None
        self._last_heartbeat_at = 0.0
        asyncio.get_running_loop().add_reader(connection, self._on_readable)

    def send(self, message: FromSupervisor) -> None:
        with contextlib.suppress(OSError):
            self._socket.send(encode(message))

    def notify(self, **fields: str | int) -> None:
        """Have the master process forward an sd_notify message to systemd."""
        if fields:
            self.send(Notify(fields))

    def send_heartbeat(self) -> None:
        if (now := time.monotonic()) - self._last_heartbeat_at >= HEARTBEAT_INTERVAL_S:
            self._last_heartbeat_at = now
            self.send(SupervisorHeartbeat())

    async def upgrade(self, fingerprint: str) -> SuccessorReady | UpgradeRejected:
        """Request a successor with this protocol fingerprint. It takes over after `SteppedDown`."""
        if self._upgrade_rejection is not None:
            return self._upgrade_rejection
        if self._upgrade_result is None or self._upgrade_result.done():
            self._upgrade_result = asyncio.get_running_loop().create_future()
            self.send(StartUpgrade(fingerprint))
        return await asyncio.shield(self._upgrade_result)

    def disable_upgrades(self, reason: str) -> None:
        """Reject the pending upgrade and all later ones."""
        self._upgrade_rejection = UpgradeRejected(reason)
        self._resolve_upgrade(self._upgrade_rejection)

    async def check_runtime_dir(self) -> None:
        """Have the master process recreate the runtime directory if it was deleted, since new children need it."""
        self._dir_checked.clear()
        self.send(CheckRuntimeDir())
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(self._dir_checked.wait(), DIR_CHECK_TIMEOUT_S)

    def _on_readable(self) -> None:
        try:
            packet = self._socket.recv(MAX_PACKET_BYTES)
        except BlockingIOError:
            return
        except OSError:
            packet = b""
        if not packet:  # the master process exited, which also kills this process
            asyncio.get_running_loop().remove_reader(self._socket)
            return
        match FROM_MASTER.decode(packet):
            case RuntimeDirStatus() as status:
                self._on_dir_status(status)
                self._dir_checked.set()
            case ReplaceSupervisor():
                self._on_replace()
            case SuccessorReady() | UpgradeRejected() as result:
                self._resolve_upgrade(result)

    def _resolve_upgrade(self, result: SuccessorReady | UpgradeRejected) -> None:
        if self._upgrade_result is not None and not self._upgrade_result.done():
            self._upgrade_result.set_result(result)
