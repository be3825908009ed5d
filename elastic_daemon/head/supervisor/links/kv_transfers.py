"""Connects the two nodes of a transfer of KV blocks. The blocks go directly between them."""

import secrets
import time
from collections.abc import Callable

from elastic_daemon.controller import protocol as p
from elastic_daemon.telemetry.events import EventLog
from elastic_daemon.wire.node_messages import KvPortOpened, KvTransferEnded, ReceiveKv, SendKv


class KvTransferCoordinator:
    """Runs the controller's `TransferKv` in the supervisor. The controller's deadline covers a node that is silent."""

    def __init__(
        self, send: Callable[[str, ReceiveKv | SendKv], None], events: EventLog, dispatch: Callable[[p.Event], None]
    ) -> None:
        self._send = send
        self._events = events
        self._dispatch = dispatch
        self._running: dict[str, tuple[p.TransferKv, float]] = {}  # with its start, by id

    def start(self, action: p.TransferKv) -> None:
        self._running = {key: value for key, value in self._running.items() if value[0].rank != action.rank}
        transfer = secrets.token_hex(8)  # not a counter: a node may still report to the previous supervisor
        self._running[transfer] = action, time.monotonic()
        self._send(action.destination, ReceiveKv(transfer, action.incarnation, action.timeout_s))

    def on_report(self, report: KvPortOpened | KvTransferEnded) -> None:
        if report.transfer not in self._running:
            return
        action, started_at = self._running[report.transfer]
        elapsed_s = time.monotonic() - started_at
        if isinstance(report, KvPortOpened):
            remaining_s = action.timeout_s - elapsed_s
            command = SendKv(report.transfer, action.incarnation, report.address, report.port, remaining_s)
            return self._send(action.source, command)
        del self._running[report.transfer]
        rank = {"rank": action.rank, "incarnation": action.incarnation}
        nodes = {"source": action.source, "destination": action.destination}
        result = {"blocks": report.blocks, "bytes": report.size, "seconds": round(elapsed_s, 3), "error": report.error}
        self._events.record("kv_transferred", {**rank, **nodes, **result})
        self._dispatch(p.KvTransferred(action.rank, action.incarnation))
