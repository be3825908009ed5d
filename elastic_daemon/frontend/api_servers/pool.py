"""The front end's pool of API servers: it distributes connections to them and relays their requests and outputs.

API servers parse requests and detokenize, which is most of a front end's work, and die with the front end. One that
crashes or hangs is replaced while the others keep serving. If none is left, the front end exits.
"""

import asyncio
import contextlib
import itertools
import signal
import socket
import time
from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace
from functools import partial
from http import HTTPStatus
from typing import Any, assert_never

import structlog
from vllm.exceptions import GracefulHTTPError
from vllm.v1.engine import EngineCoreOutput, EngineCoreOutputs, EngineCoreRequest
from vllm.v1.serial_utils import MsgpackDecoder, MsgpackEncoder

from elastic_daemon.concurrency import BackgroundTasks
from elastic_daemon.frontend.api_servers.handle import ApiServerHandle
from elastic_daemon.frontend.api_servers.launcher import ApiServerLauncher
from elastic_daemon.frontend.api_servers.messages import (
    ADD_REQUEST_BY_ORIGIN,
    CLIENT_CONNECTION,
    FROM_API_SERVER,
    NODE_CONNECTION,
    AbortRequests,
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
    encode_packet,
    read_packet,
)
from elastic_daemon.frontend.engine.failover_client import ElasticClient
from elastic_daemon.frontend.http_server import DRAIN_POLL_INTERVAL_S, AdmissionStats
from elastic_daemon.frontend.load_metrics import add_held_requests
from elastic_daemon.frontend.requests.availability import NotServedError, describe_send_failure
from elastic_daemon.frontend.requests.origin import CURRENT_ORIGIN, Origin
from elastic_daemon.node.processes.event_loop_liveness import HANG_POLL_INTERVAL_S, HANG_TIMEOUT_S
from elastic_daemon.node.processes.startup import STACK_DUMP_DELAY_S
from elastic_daemon.telemetry.exposition import MetricFamily, merge_families
from elastic_daemon.telemetry.logs import configure_logging
from elastic_daemon.vllm_compat.by_version import VLLM
from elastic_daemon.wire.frontend_messages import FrontendSettings, Membership
from watchdog.system.child import Child, Hung, NotStarted, RestartPolicy

log = structlog.get_logger(__name__)

ACCEPT_BATCH_SIZE = 64
ACCEPT_RETRY_S = 1.0
CALL_TIMEOUT_S = 2.0

DISPATCH_RETRY_S = 0.01
"""The retry interval when no API server can take a connection. Waiting for a writable socket is not enough, because the
kernel also limits the total number of descriptors in flight."""

METRICS_COOLDOWN_FACTOR, MAX_METRICS_COOLDOWN_S = 4, 1.0
"""The pause after collecting metrics, as a multiple of the collection time, and its maximum."""

API_SERVER_POLICY = RestartPolicy(
    backoff_s=(0.0, 1.0, 2.0, 4.0, 8.0, 16.0, 32.0, 60.0),
    spawn_retry_s=5.0,
    hang_timeout_s=HANG_TIMEOUT_S,
    dump_signal=signal.SIGUSR1,
    dump_grace_s=STACK_DUMP_DELAY_S,
)
"""An API server is replaced at once. The backoff applies to replacements that fail before they take connections."""


class ApiServerPool:
    """Presents several API server processes as one `ApiServerLike`."""

    def __init__(
        self, client: ElasticClient, launcher: ApiServerLauncher, on_requests_lost: Callable[[int], None]
    ) -> None:
        """`on_requests_lost` receives the number of requests that were lost with an API server."""
        self._client, self._launcher, self._on_requests_lost = client, launcher, on_requests_lost
        self._processes = [ApiServerHandle(index, sockets) for index, sockets in enumerate(launcher.initial_sockets)]
        """The API servers that take connections."""
        self._state_messages: dict[type, ToApiServer] = {}
        """The latest broadcast of each type, which a new API server needs too."""
        self._children = [Child(partial(self._fork, one.index), API_SERVER_POLICY, one) for one in self._processes]
        self._rejected_by_exited = 0
        self._metrics_from_exited: tuple[MetricFamily, ...] = ()
        """These still count, because Prometheus treats a decreasing counter as a reset."""
        self._metrics_waiters: list[tuple[ApiServerHandle, int]] = []
        self._metrics_lock = asyncio.Lock()
        self._process_by_request: dict[str, ApiServerHandle] = {}
        self._add_tasks: dict[str, asyncio.Task[None]] = {}
        self._call_ids = itertools.count(1)
        self._pending_calls: dict[int, asyncio.Future[Any]] = {}
        self._tasks = BackgroundTasks(lambda _: None)
        self._listeners: list[socket.socket] = []
        self._encoder, self._decoder = MsgpackEncoder(), MsgpackDecoder(EngineCoreRequest)
        self._draining = asyncio.Event()
        self._stopping = asyncio.Event()
        self.started = self.stopping = False

    async def prepare(self) -> None:
        for process in self._processes:
            await process.connect()

    async def serve(self) -> None:
        async with asyncio.TaskGroup() as tasks:
            supervising = [tasks.create_task(self._supervise(process)) for process in self._processes]
            forwarding = tasks.create_task(self._forward_outputs_loop())
            for process in self._processes:
                await process.ready.wait()
            if self.stopping:
                self.stop()
            self.started = True
            hang_checks = tasks.create_task(self._kill_hung_loop())
            await asyncio.wait(supervising)
            forwarding.cancel()
            hang_checks.cancel()

    async def accept(self, listeners: Sequence[socket.socket]) -> None:
        for listener in listeners:
            listener.setblocking(False)
            self._listeners.append(listener)
            self._listen(listener)

    async def _kill_hung_loop(self) -> None:
        while True:
            for child in self._children:
                if isinstance(event := child.check(), Hung):
                    log.error("api_server_hung", pid=child.pid, seconds=event.timeout_s)
            running = [child for child in self._children if child.process is not None]
            await asyncio.sleep(min((child.next_poll_s for child in running), default=HANG_POLL_INTERVAL_S))

    def _listen(self, listener: socket.socket) -> None:
        if not self.stopping:
            asyncio.get_running_loop().add_reader(listener.fileno(), self._accept, listener)

    def _accept(self, listener: socket.socket) -> None:
        loop = asyncio.get_running_loop()
        for _ in range(ACCEPT_BATCH_SIZE):
            try:
                connection, _ = listener.accept()
            except BlockingIOError:
                return
            except OSError:  # the listener has logged the error
                loop.remove_reader(listener.fileno())
                loop.call_later(ACCEPT_RETRY_S, self._listen, listener)
                return
            if not self._dispatch_connection(connection):
                loop.remove_reader(listener.fileno())
                self._tasks.spawn(self._retry_dispatch(connection, listener))
                return
            connection.close()

    async def serve_node_connection(self, connection: socket.socket) -> None:
        with connection:  # if no API server can take it, the gateway connects again
            self._dispatch_connection(connection, NODE_CONNECTION)

    def _dispatch_connection(self, connection: socket.socket, kind: bytes = CLIENT_CONNECTION) -> bool:
        """Pass a connection to the responsive API server with the fewest, or to any if none is responsive."""
        candidates = sorted(self._responsive_processes() or self._processes, key=lambda process: process.connections)
        return any(process.pass_connection(connection, kind) for process in candidates)

    async def _retry_dispatch(self, connection: socket.socket, listener: socket.socket) -> None:
        """Retry until an API server takes the connection. Further clients wait in the listen backlog."""
        with connection:
            while not self.stopping and not self._dispatch_connection(connection):
                await asyncio.sleep(DISPATCH_RETRY_S)
        self._listen(listener)

    async def _supervise(self, process: ApiServerHandle) -> None:
        """Serve an API server and its replacements until the pool stops."""
        while True:
            await self._receive_loop(process)
            self._on_process_exit(process)
            if self.stopping or (replacement := await self._replace(process.index)) is None:
                return
            process = replacement

    def _fork(self, index: int) -> ApiServerHandle:
        return ApiServerHandle(index, self._launcher.fork(index))

    async def _replace(self, index: int) -> ApiServerHandle | None:
        """Start API servers until one takes connections, and return it. Return None once the pool stops."""
        child, failure = self._children[index], None
        while not self.stopping:
            child.check()
            if failure is not None:
                log.warning("api_server_not_started", number=index, error=failure, again_s=child.restart_delay_s)
                with contextlib.suppress(TimeoutError):
                    await asyncio.wait_for(self._stopping.wait(), child.restart_delay_s)
                    break
            if isinstance(event := child.start(), NotStarted):
                failure = type(event.error).__name__
                continue
            process = child.process
            assert process is not None
            try:
                await self._sync_state(process)
            except (OSError, asyncio.IncompleteReadError) as error:
                process.close()
                failure = type(error).__name__
                continue
            self._processes.append(process)
            child.heartbeat()
            child.reset_backoff()
            log.info("api_server_replaced", number=index, pid=process.pid)
            return process
        return None

    async def _sync_state(self, process: ApiServerHandle) -> None:
        """Bring a new API server up to date. API keys, for example, may have changed since startup."""
        await process.connect()
        synced = None
        while synced != self._state_messages:
            synced = dict(self._state_messages)
            for state in (*synced.values(), Sync(0)):
                process.send_message(state)
            while True:
                _, frames = await read_packet(process.reader)
                if isinstance(message := FROM_API_SERVER.decode(frames[0]), SyncReply):
                    break
                if message is not None:
                    self._on_message(process, message)

    async def _receive_loop(self, process: ApiServerHandle) -> None:
        while True:
            try:
                kind, frames = await read_packet(process.reader)
            except (asyncio.IncompleteReadError, ConnectionError):
                break
            if kind in ADD_REQUEST_BY_ORIGIN:
                CURRENT_ORIGIN.set(Origin(ADD_REQUEST_BY_ORIGIN.index(kind)))
                request: EngineCoreRequest = self._decoder.decode(frames)
                self._process_by_request[request.request_id] = process
                self._add_tasks[request.request_id] = asyncio.create_task(self._add_request(process, request))
            elif (message := FROM_API_SERVER.decode(frames[0])) is not None:
                self._on_message(process, message)

    def _on_process_exit(self, process: ApiServerHandle) -> None:
        """Clean up after an API server. Unless stopping, raise SystemExit if it was the last or startup is not over."""
        self._processes.remove(process)
        self._launcher.shared_counts.reset(process.index)
        counters = (family for family in process.metrics if not family.is_gauge)
        self._metrics_from_exited = merge_families((self._metrics_from_exited, counters))
        self._rejected_by_exited += process.status.rejected
        process.close()
        requests = [request_id for request_id, owner in self._process_by_request.items() if owner is process]
        relayed = self._client.count_from(Origin.NODE, requests) + process.status.held_relayed
        lost = len(requests) + process.status.held - relayed
        self._abort(requests)
        if self.stopping and not lost:
            return
        self._on_requests_lost(lost)
        log.error("api_server_ended", number=process.index, requests=lost, left=len(self._processes))
        if not self.stopping and not (self.started and self._processes):
            raise SystemExit(1)

    def _on_message(self, process: ApiServerHandle, message: FromApiServer) -> None:
        match message:
            case ApiServerReady(pid):
                process.pid = pid
                process.ready.set()
            case ApiServerStatus():
                process.status = message
                if process in self._processes:  # a replacement must also be up to date in time
                    self._children[process.index].heartbeat()
                load = self._client.load
                process.send_message(replace(load, waiting=load.waiting + self.admission_stats.held_in_api_servers))
            case AbortRequests(requests):
                self._abort(requests)
            case FailRequestsReply(call_id, count):
                self._resolve_call(call_id, count)
            case MetricsReply(call_id, families):
                process.metrics = process.received_metric_names.expand(families)
                self._resolve_call(call_id)
            case SyncReply(call_id):
                self._resolve_call(call_id)
            case GetAllMetrics(call_id):
                self._metrics_waiters.append((process, call_id))
                self._tasks.spawn(self._reply_metrics())
            case _:
                assert_never(message)

    def _abort(self, requests: Sequence[str]) -> None:
        for request_id in requests:
            self._process_by_request.pop(request_id, None)
            if (task := self._add_tasks.pop(request_id, None)) is not None:
                task.cancel()
        self._client.abort_nowait(list(requests))

    async def _add_request(self, process: ApiServerHandle, request: EngineCoreRequest) -> None:
        request_id, reason, status = request.request_id, None, HTTPStatus.SERVICE_UNAVAILABLE
        try:
            await self._client.add_request_async(request)
        except NotServedError as error:
            reason, status = error.reason, error.http_status
        except (GracefulHTTPError, ValueError) as error:
            reason = str(error)
        except Exception as error:  # the client is in another process, and would wait forever
            log.error("request_not_added", request=request_id, exc_info=error)
            reason = describe_send_failure(error)
        self._add_tasks.pop(request_id, None)
        if reason is not None:
            self._process_by_request.pop(request_id, None)
            process.send_message(FailRequests(0, (request_id,), reason, status))

    async def _forward_outputs_loop(self) -> None:
        """Forward outputs to their API servers, batching all available steps into one packet per server.

        With many ranks and servers, a step has only a token or two for each server, and a packet costs more than that.
        """
        client = self._client
        while True:
            by_process: dict[ApiServerHandle, list[EngineCoreOutputs]] = defaultdict(list)
            self._split_outputs(await client.get_output_async(), by_process)
            while not client.outputs_queue.empty():
                self._split_outputs(await client.get_output_async(), by_process)
            for process, steps in by_process.items():
                process.send(encode_packet(PacketType.OUTPUTS, self._encoder.encode(steps)))

    def _split_outputs(
        self, step: EngineCoreOutputs, by_process: dict[ApiServerHandle, list[EngineCoreOutputs]]
    ) -> None:
        """Append each API server's part of `step` to `by_process`. The first one also gets the scheduler stats."""
        if not self._processes:  # all have stopped
            return
        first = self._processes[0]
        parts: dict[ApiServerHandle, list[EngineCoreOutput]] = defaultdict(list)
        if step.scheduler_stats is not None:
            parts[first] = []
        for output in step.outputs:
            lookup = self._process_by_request.get if output.finish_reason is None else self._process_by_request.pop
            if (process := lookup(output.request_id, None)) is not None:
                parts[process].append(output)
        for process, outputs in parts.items():
            part = EngineCoreOutputs(
                engine_index=step.engine_index,
                outputs=outputs,
                scheduler_stats=step.scheduler_stats if process is first else None,
                timestamp=step.timestamp,
                weight_version=step.weight_version,
                **VLLM.output_subset_fields(outputs, step),
            )
            by_process[process].append(part)

    async def _call(self, calls: Iterable[tuple[ApiServerHandle, Callable[[int], ToApiServer]]]) -> list[Any]:
        """Send each API server the message built from a new call id. Return the results, or exceptions on timeout."""

        async def call(process: ApiServerHandle, make_message: Callable[[int], ToApiServer]) -> Any:
            call_id = next(self._call_ids)
            future = self._pending_calls[call_id] = asyncio.get_running_loop().create_future()
            try:
                process.send_message(make_message(call_id))
                async with asyncio.timeout(CALL_TIMEOUT_S):
                    return await future
            finally:
                del self._pending_calls[call_id]

        return await asyncio.gather(*itertools.starmap(call, calls), return_exceptions=True)

    def _resolve_call(self, call_id: int, result: Any = None) -> None:
        if (future := self._pending_calls.get(call_id)) is not None and not future.done():
            future.set_result(result)

    async def _reply_metrics(self) -> None:
        """Collect metrics once for all current waiters, then pause.

        A router may scrape each port many times a second, and an API server's streams stall during a collection.
        """
        async with self._metrics_lock:
            waiters, self._metrics_waiters = self._metrics_waiters, []
            if not waiters:
                return
            started_at = time.monotonic()
            await self._call((process, GetLocalMetrics) for process in self._responsive_processes())
            total = self._aggregate_metrics()
            for process, call_id in waiters:
                process.send_message(MetricsReply(call_id, process.sent_metric_names.compress(total)))
            await asyncio.sleep(min(MAX_METRICS_COOLDOWN_S, METRICS_COOLDOWN_FACTOR * (time.monotonic() - started_at)))

    def _aggregate_metrics(self) -> tuple[MetricFamily, ...]:
        """Merge the API servers' latest metrics, and add those that only the front end knows."""
        client = self._client
        merged = merge_families((*(process.metrics for process in self._processes), self._metrics_from_exited))
        total = client.describe_in_metrics(merged)
        held = client.num_held + self.admission_stats.held_in_api_servers
        return tuple(add_held_requests(total, held, client.membership.ranks.values()))

    async def fail_requests(
        self, request_ids: Iterable[str] | None, reason: str, status: HTTPStatus = HTTPStatus.SERVICE_UNAVAILABLE
    ) -> int:
        targets: dict[ApiServerHandle, tuple[str, ...] | None] = dict.fromkeys(self._processes)
        if request_ids is not None:
            by_process = defaultdict(list)
            for request_id in request_ids:
                by_process[self._process_by_request.get(request_id)].append(request_id)
            targets = {process: tuple(by_process[process]) for process in self._processes if process in by_process}
        counts = await self._call(
            (process, partial(FailRequests, request_ids=ids, reason=reason, status=status))
            for process, ids in targets.items()
        )
        return sum(count for count in counts if isinstance(count, int))

    async def on_membership(self, membership: Membership) -> None:
        self._state_messages.pop(SupervisorLost, None)
        self._broadcast(membership)

    def on_supervisor_lost(self) -> None:
        self._broadcast(SupervisorLost())

    async def apply_settings(self, settings: FrontendSettings) -> None:
        self._client.availability.hold_timeout_s = settings.hold_timeout_s
        configure_logging(settings.log_level)
        self._broadcast(settings)
        await self._call((process, Sync) for process in self._responsive_processes())

    def _responsive_processes(self) -> list[ApiServerHandle]:
        """Skip hung API servers, which would delay every call, and the membership behind it, until they are killed."""
        return [process for process in self._processes if self._children[process.index].silent_s <= CALL_TIMEOUT_S]

    def drain(self, reason: str) -> None:
        self._draining.set()
        self._broadcast(DrainApiServer(reason))

    async def wait_drained(self) -> None:
        """Idle API servers keep running meanwhile: they hold connections and metrics, and one gets the ranks' stats."""
        await self._draining.wait()
        while not all(process.status.drained for process in self._processes):
            await asyncio.sleep(DRAIN_POLL_INTERVAL_S)

    def stop(self, timeout_s: float | None = None) -> None:
        self.stopping = True
        self._stopping.set()
        loop = asyncio.get_running_loop()
        while self._listeners:
            listener = self._listeners.pop()
            loop.remove_reader(listener.fileno())
            listener.close()
        for child in self._children:
            if child.process is not None and child.process not in self._processes:
                child.process.disconnect()  # it is still starting
        self._broadcast(StopApiServer(timeout_s))

    def _broadcast(self, message: ToApiServer) -> None:
        self._state_messages[type(message)] = message
        for process in self._processes:
            process.send_message(message)

    @property
    def admission_stats(self) -> AdmissionStats:
        statuses = [process.status for process in self._processes]
        reasons = [status.rejection_reason for status in statuses]
        reason = reasons[0] if reasons and None not in reasons else None  # only if all API servers reject
        rejected = self._rejected_by_exited + sum(status.rejected for status in statuses)
        held, relayed = sum(status.held for status in statuses), sum(status.held_relayed for status in statuses)
        adapters = frozenset(digest for status in statuses for digest in status.adapters)
        return AdmissionStats(rejected, reason, held, relayed, adapters)

    async def aclose(self) -> None:
        for process in self._processes:
            process.close()
        self._client.shutdown()
