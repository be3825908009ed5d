"""The clients' side of the front end: vLLM's OpenAI server, behind what guards it.

It stands in the front end's own process, or in several beside it: `api_processes.py`.
"""

from __future__ import annotations

import asyncio
import gc
import logging
import math
import os
import socket
from collections.abc import Awaitable, Callable, Iterable, Sequence
from dataclasses import dataclass
from typing import Protocol, cast

import structlog
import uvicorn
from fastapi import FastAPI
from prometheus_client import REGISTRY
from starlette.types import ASGIApp
from tenacity import AsyncRetrying
from uvicorn.logging import DefaultFormatter
from vllm.envs import enable_envs_cache
from vllm.v1.engine.async_llm import AsyncLLM

from elastic_daemon.api.access import AccessGuard, AccessRules
from elastic_daemon.api.cors import CorsForRefusals
from elastic_daemon.api.limits import BoundedHttp, SizeLimits, keep_alive_s
from elastic_daemon.api.probe_paths import ProbePaths
from elastic_daemon.api.server import EmbeddedServer
from elastic_daemon.api.ssl_refresh import renew_aside
from elastic_daemon.errors import ConfigError
from elastic_daemon.frontend.admission import Limits
from elastic_daemon.frontend.admission_gate import AdmissionGate, BatchGate
from elastic_daemon.frontend.control_proxy import ControlProxy
from elastic_daemon.frontend.hold_gate import HoldGate
from elastic_daemon.frontend.holding_client import HoldingClient
from elastic_daemon.frontend.http_metrics import HttpMetrics, registered
from elastic_daemon.frontend.json_body import take_parsed
from elastic_daemon.frontend.json_shape import Bounds
from elastic_daemon.frontend.load_gauges import serving_first, with_caches, with_held
from elastic_daemon.frontend.load_header import LoadHeader
from elastic_daemon.frontend.openai_app import describe_cache, fail_in_flight, fail_requests, make_app, make_llm
from elastic_daemon.frontend.service import NotServed
from elastic_daemon.frontend.stand_in import Outlook
from elastic_daemon.settings.tls import Tls, TlsError
from elastic_daemon.telemetry.exposition import Exposition
from elastic_daemon.telemetry.families import text_of
from elastic_daemon.telemetry.logs import configure_logging
from elastic_daemon.vllm_compat.configure import Deployment
from elastic_daemon.vllm_compat.shortages import may_pass
from elastic_daemon.vllm_compat.side_files import awaiting
from elastic_daemon.wire.frontend_messages import FrontendSettings, Membership
from elastic_daemon.wire.zygote_messages import ForkFrontend

log = structlog.get_logger(__name__)

GARBAGE = (20_000, 3, 2)
"""After how many new objects Python looks for some that only refer to each other. With its own thresholds it does so in
each step of hundreds of streams, where all are in use, and spends a twentieth of the time on it."""

RENEWAL_S = 0.1
"""So long a reload waits for the certificate, and memberships and tokens wait behind it. Then it counts when read."""


def save_time() -> None:
    """In a process that handles each token, once it has all that it needs."""
    enable_envs_cache()  # or vLLM looks a variable up for each token
    gc.set_threshold(*GARBAGE)


def end_with_outputs(llm: AsyncLLM) -> None:
    """Once vLLM's handler of outputs has failed, it answers all requests with 500 for ever, and no probe shows that."""

    def end(handler: asyncio.Task[None]) -> None:
        if not handler.cancelled():
            log.error("outputs_not_handled")  # vLLM has said why
            os._exit(1)  # another process takes this one's place

    assert llm.output_handler is not None
    llm.output_handler.add_done_callback(end)


async def app_with_tools(deployment: Deployment, llm: AsyncLLM) -> FastAPI:
    """vLLM asks each `--tool-server` for its tools, and one may be down by now."""

    def is_down(error: BaseException) -> bool:
        return bool(deployment.args.tool_server) and isinstance(error, Exception) and may_pass(error)

    return await awaiting(AsyncRetrying, "tool_server_awaited", is_down)(make_app, deployment, llm)


@dataclass(frozen=True)
class Waits:
    """`refused`: requests, since the start; `refusing`: why one that came now would be. `elsewhere`: those that wait in
    other processes for a group to serve them."""

    refused: int
    refusing: str | None
    elsewhere: int = 0


class Api(Protocol):
    """What the front end wants of those who speak with clients."""

    @property
    def waits(self) -> Waits: ...

    async def prepare(self) -> None: ...

    async def serve(self, listeners: Sequence[socket.socket]) -> None:
        """Until it is told to stop, and all that runs has ended."""

    async def aclose(self) -> None: ...

    @property
    def started(self) -> bool: ...

    @property
    def stopping(self) -> bool: ...

    def stop(self, within_s: float | None = None) -> None:
        """Take nothing new. `within_s`: what runs then is cut off."""

    async def fail(self, requests: Iterable[str] | None, reason: str) -> int:
        """End these requests with a 503, or all. Returns how many that were."""

    async def follow(self, membership: Membership) -> None:
        """There is a supervisor, and it has said this."""

    def supervisor_gone(self) -> None: ...

    async def adopt(self, settings: FrontendSettings) -> None:
        """What has changed in a reload. It holds when this returns."""


class ApiServer:
    def __init__(
        self,
        deployment: Deployment,
        order: ForkFrontend,
        client: HoldingClient,
        metrics: Callable[[], Awaitable[str]] | None = None,
    ) -> None:
        """`metrics`: vLLM's, of all processes that speak with clients; None if this is the only one."""
        self._deployment, self._order, self._client = deployment, order, client
        self._metrics = metrics or self.own_metrics
        self._has_served = False
        self._renewals: set[asyncio.Task[None]] = set()
        self._renewing = asyncio.Lock()
        self.exposition = Exposition(REGISTRY)
        self._llm: AsyncLLM
        self._guard: AccessGuard
        self._gate: AdmissionGate
        self._batches: BatchGate
        self._sizes: SizeLimits
        self._proxy: ControlProxy
        self._server: uvicorn.Server

    async def prepare(self) -> None:
        settings, tls, deployment = self._order.settings, self._order.tls, self._deployment
        self._llm = make_llm(deployment, self._client)
        end_with_outputs(self._llm)
        queue, limits = self._client.watch.queue, _limits_of(settings)
        served = await app_with_tools(deployment, self._llm)
        take_parsed(served)
        bounds = Bounds.for_context(deployment.config.model_config.max_model_len)
        batches = self._batches = BatchGate(served, queue, limits, bounds)
        gated = self._gate = AdmissionGate(
            HoldGate(batches, self._until_serving, self._client.service.is_serving), queue, limits
        )
        told = gated if deployment.args.disable_log_stats else LoadHeader(gated, lambda: self._client.load)
        counted = HttpMetrics(told, served.routes, served.root_path or "", registered())
        self._proxy = ControlProxy(
            self._traced(counted, served), self._order.http_socket, self._for_gateways, self._outlook
        )
        await self._proxy.connect()
        self._guard = AccessGuard(self._proxy, _rules_of(settings))
        self._sizes = SizeLimits(self._guard, settings.max_body_bytes)
        _log_as_uvicorn()
        self._server = EmbeddedServer(
            uvicorn.Config(
                ProbePaths(CorsForRefusals(self._sizes, vars(deployment.args)), served.root_path),
                lifespan="on",
                log_config=None,
                log_level="warning",
                access_log=False,
                workers=1,  # else $WEB_CONCURRENCY, which is meant for other servers
                timeout_keep_alive=keep_alive_s(),
                http=BoundedHttp,
                ws="none",  # no route has any
                **(tls.uvicorn_options if tls is not None else {}),
            )
        )

    async def own_metrics(self) -> str:
        client = self._client
        families = with_caches(self.exposition.read(), client.caches())
        return text_of(with_held(families, client.held, client.membership.ranks.values()))

    async def _for_gateways(self) -> str:
        return serving_first(await self._metrics(), {*self._client.membership.ranks.values()})

    def _outlook(self) -> Outlook:
        return Outlook(self._client.membership, self._gate.refusal(), self.stopping)

    async def _until_serving(self) -> str | None:
        try:
            await self._client.service.until_serving()
        except NotServed as error:
            self._client.watch.queue.refused += 1  # it is in no ledger, so nobody counts it as lost
            return str(error)
        return None

    def _traced(self, app: ASGIApp, served: FastAPI) -> ASGIApp:
        if self._deployment.config.observability_config.otlp_traces_endpoint is None:
            return app
        from elastic_daemon.telemetry.tracing import RequestSpans

        return RequestSpans(app, {getattr(route, "path", "") for route in served.routes})

    async def _until_certified(self) -> bool:
        """The files may have been spoilt since the daemon's start. False: it was told to stop before they worked."""

        def goes_on(error: BaseException) -> bool:
            return isinstance(error, TlsError) and not self.stopping

        try:
            if self._order.tls is not None:
                async for attempt in awaiting(AsyncRetrying, "certificate_unreadable", goes_on):
                    with attempt:
                        self._order.tls.check()
        except TlsError:
            return False
        return True

    async def serve(self, listeners: Sequence[socket.socket]) -> None:
        if not await self._until_certified():
            return
        informing = asyncio.ensure_future(self._proxy.keep_informed())
        try:
            await self._server.serve(sockets=list(listeners))
        finally:
            informing.cancel()

    async def aclose(self) -> None:
        await self._proxy.aclose()
        self._llm.shutdown()

    async def take(self, connection: socket.socket) -> None:
        """Serve a client that another process has accepted."""
        config, server, loop = self._server.config, self._server, asyncio.get_running_loop()
        protocol = cast(type[BoundedHttp], config.http_protocol_class)
        try:
            await loop.connect_accepted_socket(
                lambda: protocol(config, server.server_state, server.lifespan.state, loop), connection, ssl=config.ssl
            )
        except OSError:  # it has left, or cannot agree on TLS
            connection.close()

    @property
    def connections(self) -> int:
        return len(self._server.server_state.connections)

    @property
    def started(self) -> bool:
        return self._server.started

    @property
    def stopping(self) -> bool:
        return self._server.should_exit

    def stop(self, within_s: float | None = None) -> None:
        if within_s is not None:
            self._server.config.timeout_graceful_shutdown = math.ceil(within_s)
        self._server.should_exit = True

    async def fail(self, requests: Iterable[str] | None, reason: str) -> int:
        if requests is None:
            return fail_in_flight(self._llm, self._client, reason)
        return fail_requests(self._llm, self._client, requests, reason)

    async def follow(self, membership: Membership) -> None:
        if membership.serving and not self._has_served:
            self._has_served = True
            describe_cache(self._llm)
        await self._proxy.supervisor_there()

    def supervisor_gone(self) -> None:
        self._proxy.supervisor_gone()

    @property
    def waits(self) -> Waits:
        return Waits(self._client.watch.queue.refused, self._gate.refusal())

    async def adopt(self, settings: FrontendSettings) -> None:
        self._guard.rules = _rules_of(settings)
        self._client.service.hold_timeout_s = settings.hold_timeout_s
        self._gate.limits = self._batches.limits = _limits_of(settings)
        self._sizes.max_body_bytes = settings.max_body_bytes
        configure_logging(settings.log_level)
        if self._order.tls is not None:
            self._renewals.add(renewal := asyncio.create_task(self._renew(self._order.tls)))
            renewal.add_done_callback(self._renewals.discard)
            await asyncio.wait([renewal], timeout=RENEWAL_S)

    async def _renew(self, tls: Tls) -> None:
        try:
            async with self._renewing:  # the last reading counts, and storage that hangs takes one thread only
                await renew_aside(tls, self._server.config)
        except (ConfigError, OSError) as error:  # it goes on with the certificate that it has
            log.warning("certificate_unreadable", reason=str(error))


def _log_as_uvicorn() -> None:
    """If uvicorn saw to this, it would close the handlers of vLLM's log, and wait for one that stands still."""
    handler, logger = logging.StreamHandler(), logging.getLogger("uvicorn")
    handler.setFormatter(DefaultFormatter("%(levelprefix)s %(message)s"))
    logger.handlers, logger.propagate = [handler], False
    # By default a logging configuration silences all loggers that it does not name, uvicorn's and asyncio's too.
    for other in tuple(logging.root.manager.loggerDict.values()):
        if isinstance(other, logging.Logger):
            other.disabled = False


def _limits_of(settings: FrontendSettings) -> Limits:
    return Limits(settings.max_waiting, settings.queue_timeout_s)


def _rules_of(settings: FrontendSettings) -> AccessRules:
    return AccessRules(settings.keys, settings.loopback, settings.admin_key)
