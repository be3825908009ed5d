"""The supervisor's end of its line to the keeper."""

from __future__ import annotations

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
    DaemonExiting,
    FromSupervisor,
    Notify,
    ReplaceSupervisor,
    RuntimeDirStatus,
    StartUpgrade,
    SteppedDown,
    SuccessorReady,
    SupervisorHeartbeat,
    UpgradeRejected,
    UsePlainPath,
)

HEARTBEAT_INTERVAL_S = 0.5

DIR_CHECK_TIMEOUT_S = 0.5
"""Whoever wants to know whether the runtime directory is there goes on after this long."""


class MasterLink:
    """Nothing here waits for the keeper, but for `check_runtime_dir`, and that not for long."""

    def __init__(
        self,
        connection: socket.socket,
        on_dir_status: Callable[[RuntimeDirStatus], None],
        on_replace: Callable[[], None],
    ) -> None:
        """`on_dir_status` is called when the runtime directory has moved, or there is another trouble with it, or none;
        `on_replace` when another supervisor is wanted."""
        self._socket = connection
        self._socket.setblocking(False)
        self._on_dir_status, self._on_replace = on_dir_status, on_replace
        self._dir_checked = asyncio.Event()
        self._upgrade_result: asyncio.Future[SuccessorReady | UpgradeRejected] | None = None
        self._upgrade_rejection: UpgradeRejected | None = None
        self._last_heartbeat_at = 0.0
        asyncio.get_running_loop().add_reader(connection, self._on_readable)

    def notify(self, **fields: str | int) -> None:
        """Tell the service manager."""
        if fields:
            self._send(Notify(fields))

    def send_heartbeat(self) -> None:
        """To be called by each turn of the control loop."""
        if (now := time.monotonic()) - self._last_heartbeat_at >= HEARTBEAT_INTERVAL_S:
            self._last_heartbeat_at = now
            self._send(SupervisorHeartbeat())

    def use_plain_path(self) -> None:
        self._send(UsePlainPath())

    def announce_exit(self) -> None:
        self._send(DaemonExiting())

    async def upgrade(self, fingerprint: str) -> SuccessorReady | UpgradeRejected:
        """Have a supervisor with the code that is installed now, if these are its terms. It waits until `resign`."""
        if self._upgrade_rejection is not None:
            return self._upgrade_rejection
        if self._upgrade_result is None or self._upgrade_result.done():
            self._upgrade_result = asyncio.get_running_loop().create_future()
            self._send(StartUpgrade(fingerprint))
        return await asyncio.shield(self._upgrade_result)

    def disable_upgrades(self, reason: str) -> None:
        """There is none from now on. Whoever waits for one is told so."""
        self._upgrade_rejection = UpgradeRejected(reason)
        self._resolve_upgrade(self._upgrade_rejection)

    def step_down(self) -> None:
        """The heir takes the place of this process, which is killed."""
        self._send(SteppedDown())

    def reject_upgrade(self, reason: str) -> None:
        """No other one can take the place of this supervisor."""
        self._send(UpgradeRejected(reason))

    async def check_runtime_dir(self) -> None:
        """Whoever starts needs what is in the runtime directory: have it there, as far as that is possible."""
        self._dir_checked.clear()
        self._send(CheckRuntimeDir())
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(self._dir_checked.wait(), DIR_CHECK_TIMEOUT_S)

    def _send(self, message: FromSupervisor) -> None:
        with contextlib.suppress(OSError):
            self._socket.send(encode(message))

    def _on_readable(self) -> None:
        try:
            packet = self._socket.recv(MAX_PACKET_BYTES)
        except BlockingIOError:
            return
        except OSError:
            packet = b""
        if not packet:  # the keeper has ended, and this process with it
            asyncio.get_running_loop().remove_reader(self._socket)
            return
        match FROM_MASTER.decode(packet):
            case RuntimeDirStatus() as found:
                self._on_dir_status(found)
                self._dir_checked.set()
            case ReplaceSupervisor():
                self._on_replace()
            case SuccessorReady() | UpgradeRejected() as heir:
                self._resolve_upgrade(heir)
            case _:
                pass

    def _resolve_upgrade(self, result: SuccessorReady | UpgradeRejected) -> None:
        if self._upgrade_result is not None and not self._upgrade_result.done():
            self._upgrade_result.set_result(result)
