"""The front end's handle to one API server."""

import asyncio
import contextlib
import os
import signal
import socket
from dataclasses import dataclass, field
from typing import Any

from elastic_daemon.frontend.api_servers.launcher import ApiServerSockets
from elastic_daemon.frontend.api_servers.messages import (
    ApiServerStatus,
    ToApiServer,
    encode_control,
)
from elastic_daemon.telemetry.exposition import MetricFamily, SampleNameCache
from elastic_daemon.wire.codec import MAX_LINE_BYTES


@dataclass(eq=False)
class ApiServerHandle:
    """An API server's sockets, and the `status` and `metrics` that it last reported.

    The process is a child of the zygote, so the front end knows of its exit only through the sockets.
    """

    index: int
    sockets: ApiServerSockets
    connections_sent: int = 0
    status: ApiServerStatus = field(default_factory=lambda: ApiServerStatus(0, 0, 0, 0, None))
    ready: asyncio.Event = field(default_factory=asyncio.Event)
    metrics: tuple[MetricFamily, ...] = ()
    received_metric_names: SampleNameCache = field(default_factory=SampleNameCache)
    sent_metric_names: SampleNameCache = field(default_factory=SampleNameCache)
    pid: int = 0  # until it is ready
    is_closed: bool = False
    reader: Any = None
    writer: Any = None

    @property
    def connections(self) -> int:
        return self.status.connections + self.connections_sent - self.status.connections_received

    async def connect(self) -> None:
        self.sockets.connections.setblocking(False)
        self.reader, self.writer = await asyncio.open_connection(sock=self.sockets.messages, limit=MAX_LINE_BYTES)

    def send(self, packet: bytes) -> None:
        if not self.writer.is_closing():  # otherwise it has died, which the receive loop will notice
            self.writer.write(packet)

    def send_message(self, message: ToApiServer) -> None:
        self.send(encode_control(message))

    def pass_connection(self, connection: socket.socket, kind: bytes) -> bool:
        """Pass a connection to the API server. Return False if it cannot take one now."""
        try:
            socket.send_fds(self.sockets.connections, [kind], [connection.fileno()])
        except OSError:  # it has died, or a few hundred connections are already queued
            return False
        self.connections_sent += 1
        return True

    def poll(self) -> int | None:
        return 1 if self.is_closed else None

    def send_signal(self, signum: int) -> None:
        """Signal the process only while its connection is open, because afterwards the pid may be reused."""
        if self.pid and not self.writer.is_closing() and not self.reader.at_eof():
            with contextlib.suppress(ProcessLookupError):
                os.kill(self.pid, signum)
        if signum == signal.SIGKILL:
            self.disconnect()

    def disconnect(self) -> None:
        """End any read. A process that is not ready has no known pid; the zygote kills it when it is replaced."""
        with contextlib.suppress(OSError):
            self.sockets.messages.shutdown(socket.SHUT_RDWR)

    def close(self) -> None:
        self.is_closed = True
        (self.writer or self.sockets.messages).close()
        self.sockets.connections.close()
