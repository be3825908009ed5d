"""Processes that speak with clients, as the front end's own one sees them: it has the ledger and asks the ranks.

They parse requests and turn tokens into text, which is most of a front end's work. They end with the front end. If one
of them crashes or hangs, the others go on, and a new one takes its place. With none left, the front end ends.
"""

from __future__ import annotations

import asyncio
import itertools
import signal
import socket
import time
from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace
from functools import partial
from typing import Any, assert_never

import structlog
from vllm.exceptions import GracefulHTTPError
from vllm.v1.engine import EngineCoreOutput, EngineCoreOutputs, EngineCoreRequest
from vllm.v1.serial_utils import MsgpackDecoder, MsgpackEncoder

from elastic_daemon.concurrency import BackgroundTasks
from elastic_daemon.frontend.api_servers.handle import ApiServerHandle, ApiServerRestarter
from elastic_daemon.frontend.api_servers.messages import (
    FROM_API_SERVER,
    AbortRequests,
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
    encode_packet,
    read_packet,
)
from elastic_daemon.frontend.api_servers.zygote import ApiServerLauncher
from elastic_daemon.frontend.engine.client import ElasticClient
from elastic_daemon.frontend.http_server import AdmissionStats
from elastic_daemon.frontend.load_metrics import add_held_requests, set_cache_info, set_lora_info
from elastic_daemon.frontend.requests.availability import NotServedError, describe_send_failure
from elastic_daemon.process.hang_detector import HANG_POLL_INTERVAL_S, HANG_TIMEOUT_S
from elastic_daemon.process.startup import STACK_DUMP_DELAY_S
from elastic_daemon.telemetry.exposition import MetricFamily, merge_families
from elastic_daemon.telemetry.logs import configure_logging
from elastic_daemon.vllm_compat.by_version import VLLM
from elastic_daemon.wire.frontend_messages import FrontendSettings, Membership

log = structlog.get_logger(__name__)

ACCEPT_BATCH_SIZE = 64
"""Connections that are accepted in one turn of the loop."""

ACCEPT_RETRY_S = 1.0
"""After an error of accept()."""

DISPATCH_RETRY_S = 0.01
"""After no process had room for a connection. A socket that is writable does not tell: the kernel also limits the
descriptors that are on their way in all of them."""

CALL_TIMEOUT_S = 2.0
"""For a question to a process."""

METRICS_COOLDOWN_FACTOR, MAX_METRICS_COOLDOWN_S = 4, 1.0
"""After a reading of metrics: so many times what it took, and so long at most."""


class ApiServerPool:
    """Several processes that speak with clients, as one `Api`."""

    def __init__(
        self, client: ElasticClient, launcher: ApiServerLauncher, on_requests_lost: Callable[[int], None]
    ) -> None:
        """`lose`: to be told how many requests have been lost with a process."""
        self._client, self._launcher, self._on_requests_lost = client, launcher, on_requests_lost
        self._processes = [ApiServerHandle(number, ends) for number, ends in enumerate(launcher.initial_sockets)]
        """Those that take connections."""
        self._state_messages: dict[type, ToApiServer] = {}
        """The last message of each kind that a new process has to know, too."""
        self._restarter = ApiServerRestarter(
            launcher.fork, self._state_messages, self._on_message, self._processes.append
        )
        self._rejected_by_exited = 0
        self._metrics_from_exited: tuple[MetricFamily, ...] = ()
        """They still count: Prometheus takes a counter that falls for one that began anew."""
        self._metrics_waiters: list[tuple[ApiServerHandle, int]] = []
        self._metrics_lock = asyncio.Lock()
        self._process_by_request: dict[str, ApiServerHandle] = {}
        """Who asked, by request."""
        self._add_tasks: dict[str, asyncio.Task[None]] = {}
        self._call_ids = itertools.count(1)
        self._pending_calls: dict[int, asyncio.Future[Any]] = {}
        self._tasks = BackgroundTasks(lambda _: None)
        self._listeners: list[socket.socket] = []
        self._encoder, self._decoder = MsgpackEncoder(), MsgpackDecoder(EngineCoreRequest)
        self.started = self.stopping = False

    async def prepare(self) -> None:
        for process in self._processes:
            await process.connect()

    async def serve(self, listeners: Sequence[socket.socket]) -> None:
        async with asyncio.TaskGroup() as tasks:
            hearing = [tasks.create_task(self._supervise(process)) for process in self._processes]
            forwarding = tasks.create_task(self._forward_outputs_loop())
            for process in self._processes:
                await process.ready.wait()
            for listener in listeners:
                listener.setblocking(False)
                self._listeners.append(listener)
                self._listen(listener)
            if self.stopping:
                self.stop()
            self.started = True
            watching = tasks.create_task(self._kill_hung_loop())
            await asyncio.wait(hearing)
            forwarding.cancel()
            watching.cancel()

    async def _kill_hung_loop(self) -> None:
        loop = asyncio.get_running_loop()
        while True:
            await asyncio.sleep(HANG_POLL_INTERVAL_S)
            for process in self._processes:
                if process.hang_detector.check_hung(loop.time(), HANG_TIMEOUT_S):
                    log.error("api_server_hung", pid=process.pid, seconds=HANG_TIMEOUT_S)
                    process.send_signal(signal.SIGUSR1)
                    loop.call_later(STACK_DUMP_DELAY_S, process.send_signal, signal.SIGKILL)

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
            except OSError:  # the listener has said why
                loop.remove_reader(listener.fileno())
                loop.call_later(ACCEPT_RETRY_S, self._listen, listener)
                return
            if not self._dispatch_connection(connection):
                loop.remove_reader(listener.fileno())
                self._tasks.spawn(self._retry_dispatch(connection, listener))
                return
            connection.close()

    def _dispatch_connection(self, connection: socket.socket) -> bool:
        """To the process that has fewest, of those with room. To one that has long said nothing only if all have."""
        heard = self._responsive_processes() or self._processes
        return any(process.pass_connection(connection) for process in sorted(heard, key=lambda one: one.connections))

    async def _retry_dispatch(self, connection: socket.socket, listener: socket.socket) -> None:
        """Further clients wait in the listener's queue meanwhile."""
        with connection:
            while not self.stopping and not self._dispatch_connection(connection):
                await asyncio.sleep(DISPATCH_RETRY_S)
        self._listen(listener)

    async def _supervise(self, process: ApiServerHandle) -> None:
        """Hear it, and each one that takes its place, until all stop."""
        while True:
            await self._receive_loop(process)
            self._on_process_exit(process)
            if self.stopping or (new := await self._restarter.restart(process.index)) is None:
                return
            process = new

    async def _receive_loop(self, process: ApiServerHandle) -> None:
        while True:
            try:
                kind, frames = await read_packet(process.reader)
            except (asyncio.IncompleteReadError, ConnectionError):
                break
            if kind is PacketType.ADD_REQUEST:
                request: EngineCoreRequest = self._decoder.decode(frames)
                self._process_by_request[request.request_id] = process
                self._add_tasks[request.request_id] = asyncio.create_task(self._add_request(process, request))
            elif (message := FROM_API_SERVER.decode(frames[0])) is not None:
                self._on_message(process, message)

    def _on_process_exit(self, process: ApiServerHandle) -> None:
        """It has crashed, or has had its last client in a stop. Raises SystemExit if none is left, unless all stop."""
        self._processes.remove(process)
        self._launcher.shared_counts.reset(process.index)
        self._metrics_from_exited = merge_families(
            (self._metrics_from_exited, (one for one in process.metrics if not one.is_gauge))
        )
        self._rejected_by_exited += process.status.rejected
        process.close()
        requests = [request_id for request_id, asked in self._process_by_request.items() if asked is process]
        self._abort(requests)
        lost = len(requests) + process.status.held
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
                process.hang_detector.reset()
                load = self._client.load
                process.send_message(replace(load, waiting=load.waiting + self.admission_stats.held_in_api_servers))
            case AbortRequests(requests):
                self._abort(requests)
            case FailRequestsReply(question, answer):
                self._resolve_call(question, answer)
            case MetricsReply(question, families):
                process.metrics = process.received_metric_names.expand(families)
                self._resolve_call(question)
            case SyncReply(question):
                self._resolve_call(question)
            case GetAllMetrics(question):
                self._metrics_waiters.append((process, question))
                self._tasks.spawn(self._reply_metrics())
            case _:
                assert_never(message)

    def _abort(self, requests: Iterable[str]) -> None:
        """Nobody waits for them any more."""
        for request_id in requests:
            self._process_by_request.pop(request_id, None)
            if (adding := self._add_tasks.pop(request_id, None)) is not None:
                adding.cancel()
        self._client.abort_nowait(list(requests))

    async def _add_request(self, process: ApiServerHandle, request: EngineCoreRequest) -> None:
        request_id, reason = request.request_id, None
        try:
            await self._client.add_request_async(request)
        except NotServedError as error:
            reason = error.reason
        except (GracefulHTTPError, ValueError) as error:
            reason = str(error)
        except Exception as error:  # its client is in another process, and would wait for ever
            log.error("request_not_added", request=request_id, exc_info=error)
            reason = describe_send_failure(error)
        self._add_tasks.pop(request_id, None)
        if reason is not None:
            self._process_by_request.pop(request_id, None)
            process.send_message(FailRequests(0, (request_id,), reason))

    async def _forward_outputs_loop(self) -> None:
        """Outputs, to who has asked for them: in one message, those of all ranks that are there.

        With many ranks and processes each has a token or two for each, and a message costs more than these.
        """
        client = self._client
        while True:
            shares: dict[ApiServerHandle, list[EngineCoreOutputs]] = defaultdict(list)
            self._split_outputs(await client.get_output_async(), shares)
            while not client.outputs_queue.empty():
                self._split_outputs(await client.get_output_async(), shares)
            for process, some in shares.items():
                process.send(encode_packet(PacketType.OUTPUTS, self._encoder.encode(some)))

    def _split_outputs(
        self, step: EngineCoreOutputs, by_process: dict[ApiServerHandle, list[EngineCoreOutputs]]
    ) -> None:
        """The first process also gets what the rank says of itself."""
        if not self._processes:  # all have stopped
            return
        first = self._processes[0]
        theirs: dict[ApiServerHandle, list[EngineCoreOutput]] = defaultdict(list)
        if step.scheduler_stats is not None:
            theirs[first] = []
        for output in step.outputs:
            asked = self._process_by_request.get if output.finish_reason is None else self._process_by_request.pop
            if (process := asked(output.request_id, None)) is not None:
                theirs[process].append(output)
        for process, some in theirs.items():
            share = EngineCoreOutputs(
                engine_index=step.engine_index,
                outputs=some,
                scheduler_stats=step.scheduler_stats if process is first else None,
                timestamp=step.timestamp,
                weight_version=step.weight_version,
                **VLLM.output_subset_fields(some, step),
            )
            by_process[process].append(share)

    async def _call(self, calls: Iterable[tuple[ApiServerHandle, Callable[[int], ToApiServer]]]) -> list[Any]:
        """Each process its own question, of which this makes the message. An exception stands for an answer that has
        not come in time."""

        async def one(process: ApiServerHandle, message: Callable[[int], ToApiServer]) -> Any:
            question = next(self._call_ids)
            answer = self._pending_calls[question] = asyncio.get_running_loop().create_future()
            try:
                process.send_message(message(question))
                async with asyncio.timeout(CALL_TIMEOUT_S):
                    return await answer
            finally:
                del self._pending_calls[question]

        return await asyncio.gather(*(one(*each) for each in calls), return_exceptions=True)

    def _resolve_call(self, call_id: int, result: Any = None) -> None:
        if (asked := self._pending_calls.get(call_id)) is not None and not asked.done():
            asked.set_result(result)

    async def _reply_metrics(self) -> None:
        """One reading for all who have asked before it begins. A router may ask each port many times in a second, and
        no stream of a process goes on while it reads: so a rest follows."""
        async with self._metrics_lock:
            askers, self._metrics_waiters = self._metrics_waiters, []
            if not askers:
                return
            began = time.monotonic()
            await self._call((process, GetLocalMetrics) for process in self._responsive_processes())
            total = self._aggregate_metrics()
            for process, question in askers:
                process.send_message(MetricsReply(question, process.sent_metric_names.compress(total)))
            await asyncio.sleep(min(MAX_METRICS_COOLDOWN_S, METRICS_COOLDOWN_FACTOR * (time.monotonic() - began)))

    def _aggregate_metrics(self) -> tuple[MetricFamily, ...]:
        """What the processes have last told, and what only the ledger knows."""
        client = self._client
        total: Iterable[MetricFamily] = merge_families(
            (*(one.metrics for one in self._processes), self._metrics_from_exited)
        )
        total = set_cache_info(total, client.cache_config_labels())
        if (lora := client.vllm_config.lora_config) is not None:
            requests = (
                (adapter.lora_name, entry.owner is not None and bool(entry.output_token_ids))
                for entry in client.ledger.entries
                if (adapter := entry.request.lora_request) is not None
            )
            total = set_lora_info(total, requests, lora.max_loras, time.time())
        return tuple(
            add_held_requests(
                total, client.num_held + self.admission_stats.held_in_api_servers, client.membership.ranks.values()
            )
        )

    async def fail_requests(self, request_ids: Iterable[str] | None, reason: str) -> int:
        wanted: dict[ApiServerHandle, tuple[str, ...] | None] = dict.fromkeys(self._processes)
        if request_ids is not None:
            some = [(self._process_by_request.get(request_id), request_id) for request_id in request_ids]
            wanted = {
                process: own
                for process in self._processes
                if (own := tuple(rid for one, rid in some if one is process))
            }
        counts = await self._call(
            (process, partial(FailRequests, request_ids=own, reason=reason)) for process, own in wanted.items()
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
        """One that hangs would make each question late, and the membership behind it, until it is killed."""
        return [process for process in self._processes if process.hang_detector.silent_s <= CALL_TIMEOUT_S]

    def stop(self, timeout_s: float | None = None) -> None:
        self.stopping = True
        loop = asyncio.get_running_loop()
        while self._listeners:
            listener = self._listeners.pop()
            loop.remove_reader(listener.fileno())
            listener.close()
        self._restarter.cancel_all()
        self._broadcast(StopApiServer(timeout_s))

    def _broadcast(self, message: ToApiServer) -> None:
        self._state_messages[type(message)] = message
        for process in self._processes:
            process.send_message(message)

    @property
    def admission_stats(self) -> AdmissionStats:
        seen = [process.status for process in self._processes]
        reasons = [one.rejection_reason for one in seen if one.rejection_reason is not None]
        refusing = reasons[0] if seen and len(reasons) == len(seen) else None
        refused = self._rejected_by_exited + sum(one.rejected for one in seen)
        return AdmissionStats(refused, refusing, sum(one.held for one in seen))

    async def aclose(self) -> None:
        for process in self._processes:
            process.close()
        self._client.shutdown()
