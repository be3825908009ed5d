"""The front end's handle to one API server, and the restart of API servers that have exited."""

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
from elastic_daemon.node.processes.event_loop_liveness import HANG_TIMEOUT_S, HangDetector
from elastic_daemon.telemetry.exposition import MetricFamily, SampleNameCache
from elastic_daemon.wire.codec import MAX_LINE_BYTES

log = structlog.get_logger(__name__)

START_TIMEOUT_S = HANG_TIMEOUT_S

RESTART_BACKOFF_S = (1.0, 60.0)
"""The initial and maximum delay after a failed start. It doubles each time."""


@dataclass(eq=False)
class ApiServerHandle:
    """An API server's sockets, and the `status` and `metrics` that it last reported."""

    index: int
    sockets: ApiServerSockets
    connections_sent: int = 0
    status: ApiServerStatus = field(default_factory=lambda: ApiServerStatus(0, 0, 0, 0, None))
    ready: asyncio.Event = field(default_factory=asyncio.Event)
    metrics: tuple[MetricFamily, ...] = ()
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
        if not self.writer.is_closing():  # otherwise it has died, which the receive loop will notice
            self.writer.write(packet)

    def send_message(self, message: ToApiServer) -> None:
        self.send(encode_control(message))

    def pass_connection(self, connection: socket.socket) -> bool:
        """Pass a client connection to the API server. Return False if it cannot take one now."""
        try:
            socket.send_fds(self.sockets.connections, [b"\0"], [connection.fileno()])
        except OSError:  # it has died, or a few hundred connections are already queued
            return False
        self.connections_sent += 1
        return True

    def send_signal(self, signum: int) -> None:
        """Signal the process only while its connection is open, because afterwards the pid may be reused."""
        if self.pid is not None and not self.writer.is_closing() and not self.reader.at_eof():
            with contextlib.suppress(ProcessLookupError):
                os.kill(self.pid, signum)

    def close(self) -> None:
        (self.writer or self.sockets.messages).close()
        self.sockets.connections.close()


class ApiServerRestarter:
    """Starts replacement API servers, and brings them up to date before they get connections.

    `state_messages` is a live view of the state that every API server needs. `on_message` handles a new server's
    messages meanwhile. `on_started` is called once it is up to date, before the state can change again.
    """

    def __init__(
        self,
        fork: Callable[[int], ApiServerSockets],
        state_messages: Mapping[type, ToApiServer],
        on_message: Callable[[ApiServerHandle, FromApiServer], None],
        on_started: Callable[[ApiServerHandle], None],
    ) -> None:
        self._fork, self._state_messages = fork, state_messages
        self._on_message, self._on_started = on_message, on_started
        self._starting: set[asyncio.Task[ApiServerHandle]] = set()

    async def restart(self, index: int) -> ApiServerHandle | None:
        """Retry until a new API server has started. Return None after `cancel_all`."""
        retrying = AsyncRetrying(
            retry=retry_if_exception_type((OSError, asyncio.IncompleteReadError)),
            wait=wait_exponential(multiplier=RESTART_BACKOFF_S[0], max=RESTART_BACKOFF_S[1]),
            before_sleep=_log_start_failure,
        )
        task: asyncio.Task[ApiServerHandle] = asyncio.create_task(retrying(self._start, index))
        self._starting.add(task)
        await asyncio.wait([task])
        self._starting.remove(task)
        return None if task.cancelled() else task.result()

    def cancel_all(self) -> None:
        for task in self._starting:
            task.cancel()

    async def _start(self, index: int) -> ApiServerHandle:
        """Fork an API server and sync its state. API keys, for example, may have changed since startup."""
        process, synced = ApiServerHandle(index, self._fork(index)), None
        try:
            async with asyncio.timeout(START_TIMEOUT_S):
                await process.connect()
                while synced != self._state_messages:
                    synced = dict(self._state_messages)
                    for message in (*synced.values(), Sync(0)):
                        process.send_message(message)
                    await self._wait_for_sync(process)
        except BaseException:
            process.close()
            raise
        self._on_started(process)
        log.info("api_server_replaced", number=index, pid=process.pid)
        return process

    async def _wait_for_sync(self, process: ApiServerHandle) -> None:
        while True:
            _, frames = await read_packet(process.reader)
            if isinstance(message := FROM_API_SERVER.decode(frames[0]), SyncReply):
                return
            if message is not None:
                self._on_message(process, message)


def _log_start_failure(attempt: RetryCallState) -> None:
    assert attempt.outcome is not None
    (index,), error = attempt.args, attempt.outcome.exception()
    log.warning("api_server_not_started", number=index, error=type(error).__name__, again_s=attempt.upcoming_sleep)
