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
    RuntimeDirStatus,
    SupervisorHeartbeat,
)

HEARTBEAT_INTERVAL_S = 0.5
DIR_CHECK_TIMEOUT_S = 0.5


class MasterLink:
    """Sends never block, and `check_runtime_dir` waits only briefly, so a stuck master cannot stall a recovery."""

    def __init__(self, connection: socket.socket, on_dir_status: Callable[[RuntimeDirStatus], None]) -> None:
        self._socket = connection
        self._socket.setblocking(False)
        self._on_dir_status = on_dir_status
        self._dir_checked = asyncio.Event()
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
        if (status := FROM_MASTER.decode(packet)) is not None:
            self._on_dir_status(status)
            self._dir_checked.set()
