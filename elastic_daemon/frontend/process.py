"""The front-end process: it routes requests to ranks, and follows the supervisor's membership changes.

HTTP is served in this process (`http_server.py`) or in several API servers (`api_servers/`). A crash loses the
requests in flight, but no ranks or weights: the supervisor holds new requests and starts a new front end.
"""

import asyncio
import contextlib
import os
import signal
import socket
import time
from collections.abc import AsyncIterator, Iterable
from functools import partial
from http import HTTPStatus
from typing import assert_never

import structlog
import uvloop

from elastic_daemon.api.listeners import Listener, bind_private_listener, suppress_accept_tracebacks
from elastic_daemon.concurrency import BackgroundTasks
from elastic_daemon.controller import protocol as p
from elastic_daemon.controller.policy import ABORT_TIMEOUT_S
from elastic_daemon.errors import DISTRUST_REASON
from elastic_daemon.frontend.api_servers.launcher import ApiServerLauncher
from elastic_daemon.frontend.api_servers.pool import ApiServerPool
from elastic_daemon.frontend.engine.failover_client import ElasticClient, MembershipResult
from elastic_daemon.frontend.http_server import ApiServer, ApiServerLike, tune_runtime
from elastic_daemon.frontend.node_connections import receive_node_connections
from elastic_daemon.frontend.requests.non_finite import OVERFLOW_REASON, TIMEOUT_REASON
from elastic_daemon.frontend.requests.origin import Origin
from elastic_daemon.frontend.requests.poison import MAX_CRASHES, MAX_DEATHS
from elastic_daemon.node.processes.startup import enable_stack_dumps
from elastic_daemon.telemetry.logs import configure_logging
from elastic_daemon.vllm_compat.config.build import Deployment
from elastic_daemon.wire.codec import MAX_LINE_BYTES, Decoder, encode
from elastic_daemon.wire.control_client import RECONNECT_TIMEOUT_S, RETRY_INTERVAL_S
from elastic_daemon.wire.frontend_messages import (
    Drain,
    Drained,
    FromFrontend,
    FrontendHello,
    FrontendSettings,
    FrontendStats,
    ListResponses,
    Membership,
    RankExitCause,
    RequestsLost,
    RequestsMoved,
    SettingsApplied,
    ToFrontend,
)
from elastic_daemon.wire.zygote_messages import ForkFrontend
from watchdog.system.threads import install_caller_runs_executor

log = structlog.get_logger(__name__)

TO_FRONTEND: Decoder[ToFrontend] = Decoder(ToFrontend)

STATS_INTERVAL_S = 0.5

REBALANCE_INTERVAL_S = 0.1
"""How long a request may wait on one rank while another has capacity."""

REBALANCE_CPU_FRACTION = 0.02
"""The interval grows so that scanning thousands of waiting requests takes at most this fraction of the time."""

BUSY_REBALANCE_CPU_FRACTION = 0.5
"""The same limit while every pass moves the maximum number of requests."""

DRAIN_FAIL_MARGIN_S = 1.0
"""Unfinished requests are failed this long before a drain times out. Clients can poll for half of that time."""


class Frontend:
    """Connects the HTTP servers, the engine client and the supervisor."""

    def __init__(
        self, deployment: Deployment, fork_request: ForkFrontend, helpers: ApiServerLauncher | socket.socket
    ) -> None:
        """With a launcher, API servers serve HTTP. With the socket for a sandbox zygote, this process does."""
        self._deployment = deployment
        self._fork_request = fork_request
        self._helpers = helpers
        self._num_lost = 0  # requests failed since the group last served
        self._ready = False
        self._has_membership = asyncio.Event()
        self._drain_deadline: float | None = None
        self._drain_timers = BackgroundTasks(lambda _: None)
        self._client: ElasticClient
        self._api: ApiServerLike
        self._writer: asyncio.StreamWriter

    async def run(self) -> None:
        install_caller_runs_executor()
        request, settings = self._fork_request, self._fork_request.settings
        reader = await self._connect()
        client = self._client = ElasticClient(
            self._deployment.config, request.input_address, request.output_address, settings.hold_timeout_s
        )
        client.ignore_rank_header = settings.ignore_rank_header
        if self._deployment.config.observability_config.otlp_traces_endpoint is not None:
            from elastic_daemon.telemetry.tracing import AttemptTracer

            client.observer.traces = AttemptTracer()
        if isinstance(self._helpers, ApiServerLauncher):
            self._api = ApiServerPool(client, self._helpers, partial(self._report_lost, reason="the API server exited"))
        else:
            self._api = ApiServer(self._deployment, request, client, self._helpers)
        await self._api.prepare()
        loop = asyncio.get_running_loop()
        loop.add_signal_handler(signal.SIGTERM, self._api.drain, "the front end is stopping")
        suppress_accept_tracebacks(loop)
        async with asyncio.TaskGroup() as tasks:
            loops = self._supervisor_loop(reader), self._stats_loop(), self._failure_loop(), self._rebalance_loop()
            background = list(map(tasks.create_task, (*loops, self._stop_when_drained())))
            serving = tasks.create_task(self._api.serve())
            while not self._api.started and not serving.done():
                await asyncio.sleep(0.01)
            tune_runtime()
            listeners = [Listener(fileno=os.dup(fd)) for fd in request.listen_fds]
            if request.relay_socket is not None:
                listeners.append(bind_private_listener(request.relay_socket))
            self._ready = True
            self._send(p.FrontendReady())
            background.append(tasks.create_task(self._accept_after_membership(listeners)))
            await serving
            self._send_stats()  # or the requests in the last periodic report would count as lost
            self._send(Drained())
            for task in background:
                task.cancel()
        await self._drain_timers.drain(0.0)
        await self._api.aclose()
        if client.observer.traces is not None:
            await asyncio.to_thread(client.observer.traces.flush)

    async def _accept_after_membership(self, listeners: list[Listener]) -> None:
        """A standby head sends no membership until it takes over. Its clients wait in the listen backlog."""
        await self._has_membership.wait()
        if not self._api.stopping:
            await self._api.accept(listeners)
            if (path := self._fork_request.nodes_socket) is not None and self._fork_request.settings.hosts_key:
                await receive_node_connections(path, self._serve_node_connection)

    async def _serve_node_connection(self, connection: socket.socket) -> None:
        if self._api.stopping:
            return connection.close()
        await self._api.serve_node_connection(connection)

    def _send(self, message: FromFrontend) -> None:
        if not self._writer.is_closing():  # otherwise the next supervisor requests what it needs
            self._writer.write(encode(message))

    async def _supervisor_loop(self, reader: asyncio.StreamReader | None) -> None:
        """Follow successive supervisors, and stop when none takes over."""
        while reader is not None:
            await self._receive_loop(reader)
            reader = await self._reconnect()
        self._api.stop()

    async def _connect(self) -> asyncio.StreamReader:
        path = self._fork_request.control_socket
        reader, self._writer = await asyncio.open_unix_connection(path, limit=MAX_LINE_BYTES)
        self._send(FrontendHello())
        if self._ready:
            self._send(p.FrontendReady())
        return reader

    async def _reconnect(self) -> asyncio.StreamReader | None:
        """Connect to the next supervisor, or return None if none appears in time."""
        self._writer.close()
        self._api.on_supervisor_lost()
        deadline = time.monotonic() + RECONNECT_TIMEOUT_S
        while time.monotonic() < deadline:
            try:
                return await self._connect()
            except OSError:
                await asyncio.sleep(RETRY_INTERVAL_S)
        return None

    async def _receive_loop(self, reader: asyncio.StreamReader) -> None:
        async for message in _read_messages(reader):
            match message:
                case Membership():
                    await self._on_membership(message)
                    self._has_membership.set()
                case FrontendSettings():
                    self._client.ignore_rank_header = message.ignore_rank_header
                    await self._api.apply_settings(message)
                    self._send(SettingsApplied())
                case RankExitCause(incarnation=incarnation, crashed=crashed):
                    if (culprit := self._client.on_rank_exit(incarnation, crashed)) is not None:
                        await self._give_up((culprit,), MAX_CRASHES, "crashed")
                case p.CheckFinished(serial=serial):
                    await self._on_check_finished(serial)
                case ListResponses():
                    self._send(self._client.list_responses(message))
                case Drain(timeout_s=timeout_s):
                    self._start_drain(timeout_s)
                case _:
                    assert_never(message)

    def _start_drain(self, timeout_s: float) -> None:
        """Handle a `Drain`, which is repeated with each membership. The earliest timeout takes effect."""
        self._drain_deadline = time.monotonic() + timeout_s
        self._api.drain(self._client.membership.reason)
        self._drain_timers.spawn(self._stop_within(timeout_s))

    async def _stop_within(self, timeout_s: float) -> None:
        margin_s = min(DRAIN_FAIL_MARGIN_S, timeout_s / 2)
        await asyncio.sleep(timeout_s - margin_s)
        await self._fail_requests(None, "the daemon is stopping, and the drain timed out")
        await asyncio.sleep(margin_s / 2)
        self._stop_accepting()

    async def _stop_when_drained(self) -> None:
        await self._api.wait_drained()
        self._stop_accepting()

    def _stop_accepting(self) -> None:
        """Leave the port to the supervisor, close idle connections, and finish sending the remaining responses."""
        deadline = self._drain_deadline
        self._api.stop(None if deadline is None else max(deadline - time.monotonic(), 0.0) + ABORT_TIMEOUT_S)
        self._send_stats()

    def _report_lost(self, count: int, reason: str) -> None:
        if count:
            self._send(RequestsLost(count, reason))
        self._send_stats()  # if this process exits now, the supervisor counts all of its last report as lost

    async def _fail_requests(
        self, requests: Iterable[str] | None, reason: str, status: HTTPStatus = HTTPStatus.SERVICE_UNAVAILABLE
    ) -> int:
        failed = 0
        if requests is None and (unconfirmed := self._client.unconfirmed):  # or a gateway would continue them elsewhere
            failed = await self._fail_requests(unconfirmed, DISTRUST_REASON, HTTPStatus.INTERNAL_SERVER_ERROR)
        saved = self._client.count_from(Origin.GATEWAY) if requests is None else 0  # the daemon does not serve
        if count := max(await self._api.fail_requests(requests, reason, status) - saved, 0):
            self._report_lost(count, reason)
            if requests is None:
                log.warning("requests_failed", count=count, reason=reason)
        return failed + count

    async def _fail_in_recovery(
        self, requests: Iterable[str] | None, reason: str, status: HTTPStatus = HTTPStatus.SERVICE_UNAVAILABLE
    ) -> None:
        failed = await self._fail_requests(requests, reason, status)
        self._num_lost += failed

    async def _failure_loop(self) -> None:
        while True:
            request_id, reason, status = await self._client.failures.get()
            await self._fail_requests((request_id,), reason, status)

    async def _poll_suspended(self) -> None:
        """Request a check for the requests with non-finite logits, and fail those that have waited too long for one."""
        client = self._client
        if (serial := client.non_finite.pop_check_request()) is not None:
            self._send(p.CheckRequested(serial))
        if expired := client.non_finite.expire(time.monotonic() - client.availability.hold_timeout_s):
            await self._fail_requests(expired, TIMEOUT_REASON)

    async def _on_check_finished(self, serial: int) -> None:
        """Fail overflowing requests with a client error, so that no client retries and no proxy ejects this server."""
        if overflowing := self._client.on_check_finished(serial):
            await self._api.fail_requests(overflowing, OVERFLOW_REASON, HTTPStatus.UNPROCESSABLE_ENTITY)

    async def _rebalance_loop(self) -> None:
        while True:
            await self._poll_suspended()
            started_at = time.thread_time()
            self._acknowledge_membership(self._client.membership, result := self._client.rebalance())
            spent_s = time.thread_time() - started_at
            await asyncio.sleep(
                spent_s / BUSY_REBALANCE_CPU_FRACTION
                if result.has_more_moves
                else max(REBALANCE_INTERVAL_S, spent_s / REBALANCE_CPU_FRACTION)
            )

    async def _on_membership(self, membership: Membership) -> None:
        result = await self._client.apply_membership(membership)
        await self._api.on_membership(membership)  # before any request fails, so that gateways learn why
        if result.given_up:
            await self._give_up(result.given_up, MAX_DEATHS, "died")
        if result.crash_culprits:
            await self._give_up(result.crash_culprits, MAX_CRASHES, "crashed")
        if membership.serving:
            self._acknowledge_membership(membership, result)
        elif not membership.hold:
            await self._fail_in_recovery(None, membership.reason)

    async def _give_up(self, requests: tuple[str, ...], deaths: int, verb: str) -> None:
        """Respond with a client error, because SDKs and proxies would repeat any other."""
        reason = f"given up after {deaths} ranks {verb} computing it"
        await self._fail_in_recovery(requests, reason, HTTPStatus.UNPROCESSABLE_ENTITY)
        log.warning("requests_given_up", requests=requests, deaths=deaths)

    def _acknowledge_membership(self, membership: Membership, result: MembershipResult) -> None:
        if (migration := result.migration) is not None:
            self._send(
                p.FrontendSynced(
                    epoch=membership.epoch,
                    kept=migration.kept,
                    replayed=len(migration.replayed),
                    restarted=len(migration.restarted),
                    lost=self._num_lost,
                    delivered=self._client.num_delivered_tokens,
                    paused_s=result.paused_s,
                )
            )
            self._num_lost = 0
        if result.drained_by_rank is not None:
            for rank, count in result.drained_by_rank.items():
                if count:
                    self._send(RequestsMoved(rank, count))
            self._send(p.FrontendMoved(membership.epoch, tuple(sorted(membership.draining))))

    def _send_stats(self, *, with_load: bool = False) -> None:
        admission = self._api.admission_stats
        load = self._client.sample_load(admission.held_in_api_servers, admission.rejected) if with_load else None
        held_relayed = self._client.availability.num_held_relayed + admission.held_relayed
        self._send(
            FrontendStats(
                in_flight=self._client.in_flight + admission.held_in_api_servers,
                in_flight_by_rank=self._client.in_flight_by_rank(),
                refused=admission.rejected,
                refusal_reason=admission.rejection_reason,
                token_gaps=self._client.observer.pop_token_gaps(),
                accepting=not self._api.stopping,
                moved_tokens=self._client.observer.pop_moved_tokens(),
                protected_share=self._client.protected_share,
                resuming=self._client.ledger.num_resuming,
                load=load,
                non_finite_logits=self._client.non_finite.pop_outcomes(),
                relayed=self._client.count_from(Origin.NODE) + held_relayed,
                adapters=admission.adapters,
            )
        )

    async def _stats_loop(self) -> None:
        while True:
            self._send_stats(with_load=True)
            client = self._client
            client.mark_progress()
            self._send(p.GroupProgress(client.stalled_s, client.num_delivered_tokens, len(client.ledger)))
            if overdue := client.find_overdue():
                reason = f"no step has finished for {client.stalled_s:.0f} s (--hold-timeout)"
                await self._fail_requests(overdue, "; ".join(filter(None, (reason, client.membership.reason))))
            with contextlib.suppress(ConnectionError):
                await self._writer.drain()
            await asyncio.sleep(STATS_INTERVAL_S)


async def _read_messages(reader: asyncio.StreamReader) -> AsyncIterator[ToFrontend]:
    with contextlib.suppress(ConnectionError):
        async for message in TO_FRONTEND.messages(reader):
            yield message


def run_frontend(
    deployment: Deployment, fork_request: ForkFrontend, helpers: ApiServerLauncher | socket.socket
) -> None:
    """Run the front end in a fresh fork of the zygote, until it has drained."""
    configure_logging(fork_request.settings.log_level)  # a reload may have changed it since the zygote started
    enable_stack_dumps()
    uvloop.run(Frontend(deployment, fork_request, helpers).run())  # as in vLLM: uvloop sends tokens with less CPU
