"""A process that speaks with clients, beside the front end's own one: see `api_processes.py`."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import os
import signal
import socket
from typing import assert_never

import structlog
import uvloop

from elastic_daemon.concurrency import BackgroundTasks
from elastic_daemon.frontend.api_servers.messages import (
    TO_API_SERVER,
    ApiServerReady,
    ApiServerStatus,
    FailRequests,
    FailRequestsReply,
    FromApiServer,
    GetAllMetrics,
    GetLocalMetrics,
    MetricsReply,
    PacketType,
    StopApiServer,
    SupervisorLost,
    Sync,
    SyncReply,
    ToApiServer,
    encode_control,
    read_packet,
)
from elastic_daemon.frontend.api_servers.zygote import ApiServerSockets
from elastic_daemon.frontend.engine.remote_client import ApiServerEngineClient
from elastic_daemon.frontend.http_server import ApiServer, tune_runtime
from elastic_daemon.frontend.load_metrics import GroupLoad
from elastic_daemon.frontend.requests.admission import SharedRequestCounts
from elastic_daemon.process.startup import enable_stack_dumps
from elastic_daemon.telemetry.exposition import MetricFamily, SampleNameCache, format_families
from elastic_daemon.telemetry.logs import configure_logging
from elastic_daemon.vllm_compat.config.build import Deployment
from elastic_daemon.wire.codec import MAX_LINE_BYTES
from elastic_daemon.wire.frontend_messages import FrontendSettings, Membership
from elastic_daemon.wire.zygote_messages import ForkFrontend
from watchdog.system.threads import install_caller_runs_executor

log = structlog.get_logger(__name__)

STATUS_INTERVAL_S = 0.5


class ApiServerProcess:
    def __init__(
        self,
        deployment: Deployment,
        fork_request: ForkFrontend,
        sockets: ApiServerSockets,
        shared_counts: SharedRequestCounts,
    ) -> None:
        self._deployment, self._fork_request, self._sockets, self._shared_counts = (
            deployment,
            fork_request,
            sockets,
            shared_counts,
        )
        self._connections_received = 0
        self._call_ids = itertools.count(1)
        self._pending_calls: dict[int, asyncio.Future[tuple[MetricFamily, ...]]] = {}
        self._tasks = BackgroundTasks(lambda _: None)
        self._sent_metric_names, self._received_metric_names = SampleNameCache(), SampleNameCache()
        self._client: ApiServerEngineClient
        self._api: ApiServer
        self._writer: asyncio.StreamWriter

    async def run(self) -> None:
        install_caller_runs_executor()
        loop, order = asyncio.get_running_loop(), self._fork_request
        loop.add_signal_handler(signal.SIGTERM, lambda: None)  # the front end says when to stop
        reader, self._writer = await asyncio.open_connection(sock=self._sockets.messages, limit=MAX_LINE_BYTES)
        self._client = ApiServerEngineClient(
            self._deployment.config, order.settings.hold_timeout_s, self._shared_counts, self._writer.write
        )
        api = self._api = ApiServer(self._deployment, order, self._client, self._fetch_all_metrics)
        await api.prepare()
        async with asyncio.TaskGroup() as tasks:
            serving = tasks.create_task(api.serve(()))
            while not api.started and not serving.done():
                await asyncio.sleep(0.01)
            others = tasks.create_task(self._receive_loop(reader)), tasks.create_task(self._status_loop())
            self._sockets.connections.setblocking(False)
            loop.add_reader(self._sockets.connections.fileno(), self._receive_connections)
            tune_runtime()
            self._send(ApiServerReady(os.getpid()))
            await serving
            for other in others:
                other.cancel()
        self._send_status()
        with contextlib.suppress(ConnectionError):
            await self._writer.drain()
        self._writer.close()
        await api.aclose()

    def _send(self, message: FromApiServer) -> None:
        self._writer.write(encode_control(message))

    def _receive_connections(self) -> None:
        while True:
            try:
                said, found, _, _ = socket.recv_fds(self._sockets.connections, 1, 1, socket.MSG_CMSG_CLOEXEC)
            except BlockingIOError:
                return
            if not said:  # the front end has died
                asyncio.get_running_loop().remove_reader(self._sockets.connections.fileno())
                return
            self._connections_received += 1
            for descriptor in found:
                connection = socket.socket(fileno=descriptor)
                connection.setblocking(False)
                self._tasks.spawn(self._api.serve_connection(connection))

    async def _receive_loop(self, reader: asyncio.StreamReader) -> None:
        while True:
            try:
                kind, frames = await read_packet(reader)
            except (asyncio.IncompleteReadError, ConnectionError):
                os._exit(1)  # the front end has died. An exception would have uvicorn fill the log with tracebacks
            if kind is PacketType.OUTPUTS:
                self._client.on_outputs(frames)
            elif (message := TO_API_SERVER.decode(frames[0])) is not None:
                await self._on_message(message)

    async def _on_message(self, message: ToApiServer) -> None:
        match message:
            case Membership():
                self._client.on_membership(message)
                await self._api.on_membership(message)
            case FrontendSettings():
                await self._api.apply_settings(message)
            case Sync(question):
                self._send(SyncReply(question))
            case FailRequests(question, requests, reason):
                failed = await self._api.fail_requests(requests, reason)
                if question:
                    self._send(FailRequestsReply(question, failed))
            case GetLocalMetrics(question):
                self._send(MetricsReply(question, self._sent_metric_names.compress(self._api.exposition.collect())))
            case MetricsReply(question, families):
                whole = self._received_metric_names.expand(families)
                if (asked := self._pending_calls.pop(question, None)) is not None and not asked.done():
                    asked.set_result(whole)
            case GroupLoad():
                self._client.reported_load = message
            case SupervisorLost():
                self._api.on_supervisor_lost()
            case StopApiServer(within_s):
                self._receive_connections()
                self._api.stop(within_s)
            case _:
                assert_never(message)

    async def _fetch_all_metrics(self) -> str:
        question = next(self._call_ids)
        answer = self._pending_calls[question] = asyncio.get_running_loop().create_future()
        self._send(GetAllMetrics(question))
        return await asyncio.to_thread(format_families, await answer)  # thousands of lines, and streams go on

    def _send_status(self) -> None:
        waits, held = self._api.admission_stats, self._client.availability.num_held
        self._send(
            ApiServerStatus(
                self._api.connections, self._connections_received, held, waits.rejected, waits.rejection_reason
            )
        )

    async def _status_loop(self) -> None:
        while True:
            self._send_status()
            await asyncio.sleep(STATUS_INTERVAL_S)


def run_api_server(
    deployment: Deployment, fork_request: ForkFrontend, sockets: ApiServerSockets, shared_counts: SharedRequestCounts
) -> None:
    """Speak with clients until the front end says stop. Called in a fresh fork of the zygote."""
    configure_logging(fork_request.settings.log_level)
    enable_stack_dumps()
    uvloop.run(ApiServerProcess(deployment, fork_request, sockets, shared_counts).run())
