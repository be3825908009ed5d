"""An API server process: it serves the HTTP connections that the front end passes to it (see `pool.py`)."""

import asyncio
import contextlib
import itertools
import os
import signal
import socket
from typing import assert_never

import uvloop

from elastic_daemon.concurrency import BackgroundTasks
from elastic_daemon.frontend.api_servers.launcher import ApiServerSockets
from elastic_daemon.frontend.api_servers.messages import (
    NODE_CONNECTION,
    STATUS_INTERVAL_S,
    TO_API_SERVER,
    ApiServerReady,
    ApiServerStatus,
    DrainApiServer,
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
from elastic_daemon.frontend.engine.remote_client import ApiServerEngineClient
from elastic_daemon.frontend.http_server import ApiServer, tune_runtime
from elastic_daemon.frontend.load_metrics import GroupLoad
from elastic_daemon.frontend.requests.admission import SharedRequestCounts
from elastic_daemon.node.processes.startup import enable_stack_dumps
from elastic_daemon.telemetry.exposition import MetricFamily, SampleNameCache, format_families
from elastic_daemon.telemetry.logs import configure_logging
from elastic_daemon.vllm_compat.config.build import Deployment
from elastic_daemon.wire.codec import MAX_LINE_BYTES
from elastic_daemon.wire.frontend_messages import FrontendSettings, Membership
from elastic_daemon.wire.zygote_messages import ForkFrontend
from watchdog.system.threads import install_caller_runs_executor


class ApiServerProcess:
    def __init__(
        self,
        deployment: Deployment,
        fork_request: ForkFrontend,
        sockets: ApiServerSockets,
        shared_counts: SharedRequestCounts,
        sandbox_launcher: socket.socket,
    ) -> None:
        self._deployment, self._fork_request = deployment, fork_request
        self._sockets, self._shared_counts, self._sandbox_launcher = sockets, shared_counts, sandbox_launcher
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
        loop, request = asyncio.get_running_loop(), self._fork_request
        loop.add_signal_handler(signal.SIGTERM, lambda: None)  # the front end decides when to stop
        reader, self._writer = await asyncio.open_connection(sock=self._sockets.messages, limit=MAX_LINE_BYTES)
        self._client = ApiServerEngineClient(
            self._deployment.config, request.settings.hold_timeout_s, self._shared_counts, self._writer.write
        )
        api = self._api = ApiServer(
            self._deployment, request, self._client, self._sandbox_launcher, self._fetch_all_metrics
        )
        await api.prepare()
        async with asyncio.TaskGroup() as tasks:
            serving = tasks.create_task(api.serve())
            while not api.started and not serving.done():
                await asyncio.sleep(0.01)
            jobs = self._receive_loop(reader), self._status_loop(), self._report_drained()
            background = list(map(tasks.create_task, jobs))
            self._sockets.connections.setblocking(False)
            loop.add_reader(self._sockets.connections.fileno(), self._receive_connections)
            tune_runtime()
            self._send(ApiServerReady(os.getpid()))
            await serving
            for task in background:
                task.cancel()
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
                data, fds, _, _ = socket.recv_fds(self._sockets.connections, 1, 1, socket.MSG_CMSG_CLOEXEC)
            except BlockingIOError:
                return
            if not data:  # the front end has died
                asyncio.get_running_loop().remove_reader(self._sockets.connections.fileno())
                return
            self._connections_received += 1
            for fd in fds:
                connection = socket.socket(fileno=fd)
                connection.setblocking(False)
                serve = self._api.serve_node_connection if data == NODE_CONNECTION else self._api.serve_connection
                self._tasks.spawn(serve(connection))

    async def _receive_loop(self, reader: asyncio.StreamReader) -> None:
        while True:
            try:
                kind, frames = await read_packet(reader)
            except (asyncio.IncompleteReadError, ConnectionError):
                os._exit(1)  # the front end has died; an exception would make uvicorn flood the log with tracebacks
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
            case Sync(call_id):
                self._send(SyncReply(call_id))
            case FailRequests(call_id, requests, reason, status):
                failed = await self._api.fail_requests(requests, reason, status)
                if call_id:
                    self._send(FailRequestsReply(call_id, failed))
            case GetLocalMetrics(call_id):
                self._send(MetricsReply(call_id, self._sent_metric_names.compress(self._api.exposition.collect())))
            case MetricsReply(call_id, families):
                expanded = self._received_metric_names.expand(families)
                if (future := self._pending_calls.pop(call_id, None)) is not None and not future.done():
                    future.set_result(expanded)
            case GroupLoad():
                self._client.on_load(message)
            case SupervisorLost():
                self._api.on_supervisor_lost()
            case DrainApiServer(reason):
                self._api.drain(reason)
            case StopApiServer(timeout_s):
                self._receive_connections()
                self._api.stop(timeout_s)
            case _:
                assert_never(message)

    async def _fetch_all_metrics(self) -> str:
        call_id = next(self._call_ids)
        future = self._pending_calls[call_id] = asyncio.get_running_loop().create_future()
        self._send(GetAllMetrics(call_id))
        return await asyncio.to_thread(format_families, await future)  # thousands of lines would stall the streams

    def _send_status(self) -> None:
        api, stats, availability = self._api, self._api.admission_stats, self._client.availability
        counts = api.connections, self._connections_received, availability.num_held, stats.rejected
        relayed = availability.num_held_relayed
        self._send(ApiServerStatus(*counts, stats.rejection_reason, api.drained, relayed, stats.adapters))

    async def _report_drained(self) -> None:
        await self._api.wait_drained()
        self._send_status()

    async def _status_loop(self) -> None:
        while True:
            self._send_status()
            await asyncio.sleep(STATUS_INTERVAL_S)


def run_api_server(
    deployment: Deployment,
    fork_request: ForkFrontend,
    sockets: ApiServerSockets,
    shared_counts: SharedRequestCounts,
    sandbox_launcher: socket.socket,
) -> None:
    """Run an API server in a fresh fork of a zygote, until the front end stops it."""
    configure_logging(fork_request.settings.log_level)
    enable_stack_dumps()
    uvloop.run(ApiServerProcess(deployment, fork_request, sockets, shared_counts, sandbox_launcher).run())
