"""API servers that take the places of those that have ended, from their fork until they get connections.

One API server, as the front end sees it: the sockets to it, and what it has last said of itself.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import socket
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Any

import structlog
from tenacity import AsyncRetrying, RetryCallState, retry_if_exception_type, wait_exponential

from elastic_daemon.frontend.api_servers.messages import (
    FROM_API_SERVER,
    ApiServerStatus,
    FromApiServer,
    Sync,
    SyncReply,
    ToApiServer,
    encode_control,
    read_packet,
)
from elastic_daemon.frontend.api_servers.zygote import ApiServerSockets
from elastic_daemon.process.hang_detector import HANG_TIMEOUT_S, HangDetector
from elastic_daemon.telemetry.exposition import MetricFamily, SampleNameCache
from elastic_daemon.wire.codec import MAX_LINE_BYTES


@dataclass(eq=False)
class ApiServerHandle:
    index: int
    sockets: ApiServerSockets
    connections_sent: int = 0
    """Connections that it was given."""
    status: ApiServerStatus = field(default_factory=lambda: ApiServerStatus(0, 0, 0, 0, None))
    ready: asyncio.Event = field(default_factory=asyncio.Event)
    metrics: tuple[MetricFamily, ...] = ()
    """As it last told them."""
    received_metric_names: SampleNameCache = field(default_factory=SampleNameCache)
    sent_metric_names: SampleNameCache = field(default_factory=SampleNameCache)
    pid: int | None = None
    hang_detector: HangDetector = field(default_factory=HangDetector)
    reader: Any = None
    writer: Any = None

    @property
    def connections(self) -> int:
        return self.status.connections + self.connections_sent - self.status.connections_received

    async def connect(self) -> None:
        self.sockets.connections.setblocking(False)
        self.reader, self.writer = await asyncio.open_connection(sock=self.sockets.messages, limit=MAX_LINE_BYTES)

    def send(self, packet: bytes) -> None:
        if not self.writer.is_closing():  # else it has died, which is about to be noticed
            self.writer.write(packet)

    def send_message(self, message: ToApiServer) -> None:
        self.send(encode_control(message))

    def pass_connection(self, connection: socket.socket) -> bool:
        """Returns False if it cannot take it now."""
        try:
            socket.send_fds(self.sockets.connections, [b"\0"], [connection.fileno()])
        except OSError:  # it has died, or a few hundred wait for it already
            return False
        self.connections_sent += 1
        return True

    def send_signal(self, signum: int) -> None:
        """Only while its connection is open: afterwards the pid may be another's."""
        if self.pid is not None and not self.writer.is_closing() and not self.reader.at_eof():
            with contextlib.suppress(ProcessLookupError):
                os.kill(self.pid, signum)

    def close(self) -> None:
        (self.writer or self.sockets.messages).close()
        self.sockets.connections.close()


log = structlog.get_logger(__name__)

START_TIMEOUT_S = HANG_TIMEOUT_S
"""For a new process to come to serve."""

RESTART_BACKOFF_S = (1.0, 60.0)
"""Until the next one, if it has not: at first, and at most. It doubles."""


class ApiServerRestarter:
    """`told`: what all processes have to know, as it is at any moment. `take`: for what a new one says meanwhile.
    `admit`: called with one that knows it all, before anything can change."""

    def __init__(
        self,
        fork: Callable[[int], ApiServerSockets],
        state_messages: Mapping[type, ToApiServer],
        on_message: Callable[[ApiServerHandle, FromApiServer], None],
        on_started: Callable[[ApiServerHandle], None],
    ) -> None:
        self._fork, self._state_messages, self._on_message, self._on_started = (
            fork,
            state_messages,
            on_message,
            on_started,
        )
        self._starting: set[asyncio.Task[ApiServerHandle]] = set()

    async def restart(self, index: int) -> ApiServerHandle | None:
        """Tries until a new process is admitted. Returns None after `cancel_all`."""
        retrying = AsyncRetrying(
            retry=retry_if_exception_type((OSError, asyncio.IncompleteReadError)),
            wait=wait_exponential(multiplier=RESTART_BACKOFF_S[0], max=RESTART_BACKOFF_S[1]),
            before_sleep=_log_start_failure,
        )
        starting: asyncio.Task[ApiServerHandle] = asyncio.create_task(retrying(self._start, index))
        self._starting.add(starting)
        await asyncio.wait([starting])
        self._starting.remove(starting)
        return None if starting.cancelled() else starting.result()

    def cancel_all(self) -> None:
        """Those that are under way."""
        for starting in self._starting:
            starting.cancel()

    async def _start(self, index: int) -> ApiServerHandle:
        """It gets no connection before it knows all that the others do: keys may have changed since the first start."""
        process, known = ApiServerHandle(index, self._fork(index)), None
        try:
            async with asyncio.timeout(START_TIMEOUT_S):
                await process.connect()
                while known != self._state_messages:
                    known = dict(self._state_messages)
                    for message in (*known.values(), Sync(0)):
                        process.send_message(message)
                    while not isinstance(
                        said := FROM_API_SERVER.decode((await read_packet(process.reader))[1][0]), SyncReply
                    ):
                        if said is not None:
                            self._on_message(process, said)
        except BaseException:
            process.close()
            raise
        self._on_started(process)
        log.info("api_server_replaced", number=index, pid=process.pid)
        return process


def _log_start_failure(attempt: RetryCallState) -> None:
    assert attempt.outcome is not None
    (number,), error = attempt.args, attempt.outcome.exception()
    log.warning("api_server_not_started", number=number, error=type(error).__name__, again_s=attempt.upcoming_sleep)
