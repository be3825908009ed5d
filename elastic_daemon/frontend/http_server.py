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

from elastic_daemon.api.auth import AuthMiddleware, AuthRules
from elastic_daemon.api.cors import ErrorCorsMiddleware
from elastic_daemon.api.limits import BoundedHttpProtocol, SizeLimitMiddleware, get_keep_alive_s
from elastic_daemon.api.paths import PathAliasMiddleware
from elastic_daemon.api.server import EmbeddedServer
from elastic_daemon.api.ssl_refresh import reload_certificate_async
from elastic_daemon.errors import ConfigError
from elastic_daemon.frontend.engine.base_client import BaseEngineClient
from elastic_daemon.frontend.load_metrics import (
    OrcaLoadHeader,
    add_held_requests,
    set_cache_info,
    sort_serving_ranks_first,
)
from elastic_daemon.frontend.middleware.admission_gate import AdmissionGate, BatchAdmissionGate
from elastic_daemon.frontend.middleware.control_proxy import ControlProxy, ServingStatus
from elastic_daemon.frontend.middleware.hold_gate import HoldGate
from elastic_daemon.frontend.middleware.http_metrics import HttpMetrics, get_request_recorder
from elastic_daemon.frontend.middleware.json_body import JsonLimits, reuse_parsed_body
from elastic_daemon.frontend.openai_app import fail_all_requests, fail_requests, make_app, make_llm, refresh_cache_info
from elastic_daemon.frontend.requests.admission import AdmissionLimits
from elastic_daemon.frontend.requests.availability import NotServedError
from elastic_daemon.settings.tls import TlsConfig, TlsError
from elastic_daemon.telemetry.exposition import RegistryRenderer, format_families
from elastic_daemon.telemetry.logs import configure_logging
from elastic_daemon.vllm_compat.checkpoint.auxiliary_files import retry_forever
from elastic_daemon.vllm_compat.config.build import Deployment
from elastic_daemon.vllm_compat.transient_errors import is_transient
from elastic_daemon.wire.frontend_messages import FrontendSettings, Membership
from elastic_daemon.wire.zygote_messages import ForkFrontend

log = structlog.get_logger(__name__)

GC_THRESHOLDS = (20_000, 3, 2)
"""After how many new objects Python looks for some that only refer to each other. With its own thresholds it does so in
each step of hundreds of streams, where all are in use, and spends a twentieth of the time on it."""

CERT_RELOAD_WAIT_S = 0.1
"""So long a reload waits for the certificate, and memberships and tokens wait behind it. Then it counts when read."""


def tune_runtime() -> None:
    """In a process that handles each token, once it has all that it needs."""
    enable_envs_cache()  # or vLLM looks a variable up for each token
    gc.set_threshold(*GC_THRESHOLDS)


def exit_on_output_handler_failure(llm: AsyncLLM) -> None:
    """Once vLLM's handler of outputs has failed, it answers all requests with 500 for ever, and no probe shows that."""

    def end(handler: asyncio.Task[None]) -> None:
        if not handler.cancelled():
            log.error("outputs_not_handled")  # vLLM has said why
            os._exit(1)  # another process takes this one's place

    assert llm.output_handler is not None
    llm.output_handler.add_done_callback(end)


async def make_app_with_retry(deployment: Deployment, llm: AsyncLLM) -> FastAPI:
    """vLLM asks each `--tool-server` for its tools, and one may be down by now."""

    def is_down(error: BaseException) -> bool:
        return bool(deployment.args.tool_server) and isinstance(error, Exception) and is_transient(error)

    return await retry_forever(AsyncRetrying, "tool_server_awaited", is_down)(make_app, deployment, llm)


@dataclass(frozen=True)
class AdmissionStats:
    """`refused`: requests, since the start; `refusing`: why one that came now would be. `elsewhere`: those that wait in
    other processes for a group to serve them."""

    rejected: int
    rejection_reason: str | None
    held_in_api_servers: int = 0


class ApiServerLike(Protocol):
    """What the front end wants of those who speak with clients."""

    @property
    def admission_stats(self) -> AdmissionStats: ...

    async def prepare(self) -> None: ...

    async def serve(self, listeners: Sequence[socket.socket]) -> None:
        """Until it is told to stop, and all that runs has ended."""

    async def aclose(self) -> None: ...

    @property
    def started(self) -> bool: ...

    @property
    def stopping(self) -> bool: ...

    def stop(self, timeout_s: float | None = None) -> None:
        """Take nothing new. `timeout_s`: what runs then is cut off."""

    async def fail_requests(self, request_ids: Iterable[str] | None, reason: str) -> int:
        """End these requests with a 503, or all. Returns how many that were."""

    async def on_membership(self, membership: Membership) -> None:
        """There is a supervisor, and it has said this."""

    def on_supervisor_lost(self) -> None: ...

    async def apply_settings(self, settings: FrontendSettings) -> None:
        """What has changed in a reload. It holds when this returns."""


class ApiServer:
    def __init__(
        self,
        deployment: Deployment,
        fork_request: ForkFrontend,
        client: BaseEngineClient,
        fetch_metrics: Callable[[], Awaitable[str]] | None = None,
    ) -> None:
        """`metrics`: vLLM's, of all processes that speak with clients; None if this is the only one."""
        self._deployment, self._fork_request, self._client = deployment, fork_request, client
        self._fetch_metrics = fetch_metrics or self.render_local_metrics
        self._has_served = False
        self._cert_reload_tasks: set[asyncio.Task[None]] = set()
        self._cert_reload_lock = asyncio.Lock()
        self.exposition = RegistryRenderer(REGISTRY)
        self._llm: AsyncLLM
        self._guard: AuthMiddleware
        self._admission_gate: AdmissionGate
        self._batch_gate: BatchAdmissionGate
        self._size_limits: SizeLimitMiddleware
        self._proxy: ControlProxy
        self._server: uvicorn.Server

    async def prepare(self) -> None:
        settings, tls, deployment = self._fork_request.settings, self._fork_request.tls, self._deployment
        self._llm = make_llm(deployment, self._client)
        exit_on_output_handler_failure(self._llm)
        queue, limits = self._client.observer.queue, _admission_limits(settings)
        served = await make_app_with_retry(deployment, self._llm)
        reuse_parsed_body(served)
        bounds = JsonLimits.for_model_len(deployment.config.model_config.max_model_len)
        batches = self._batch_gate = BatchAdmissionGate(served, queue, limits, bounds)
        gated = self._admission_gate = AdmissionGate(
            HoldGate(batches, self._wait_until_serving, self._client.availability.is_serving), queue, limits
        )
        told = gated if deployment.args.disable_log_stats else OrcaLoadHeader(gated, lambda: self._client.load)
        counted = HttpMetrics(told, served.routes, served.root_path or "", get_request_recorder())
        self._proxy = ControlProxy(
            self._add_tracing(counted, served),
            self._fork_request.http_socket,
            self._render_metrics,
            self._serving_status,
        )
        await self._proxy.connect()
        self._guard = AuthMiddleware(self._proxy, _access_rules(settings))
        self._size_limits = SizeLimitMiddleware(self._guard, settings.max_body_bytes)
        _configure_uvicorn_logging()
        self._server = EmbeddedServer(
            uvicorn.Config(
                PathAliasMiddleware(ErrorCorsMiddleware(self._size_limits, vars(deployment.args)), served.root_path),
                lifespan="on",
                log_config=None,
                log_level="warning",
                access_log=False,
                workers=1,  # else $WEB_CONCURRENCY, which is meant for other servers
                timeout_keep_alive=get_keep_alive_s(),
                http=BoundedHttpProtocol,
                ws="none",  # no route has any
                **(tls.uvicorn_options if tls is not None else {}),
            )
        )

    async def render_local_metrics(self) -> str:
        client = self._client
        families = set_cache_info(self.exposition.collect(), client.cache_config_labels())
        return format_families(add_held_requests(families, client.num_held, client.membership.ranks.values()))

    async def _render_metrics(self) -> str:
        return sort_serving_ranks_first(await self._fetch_metrics(), {*self._client.membership.ranks.values()})

    def _serving_status(self) -> ServingStatus:
        return ServingStatus(self._client.membership, self._admission_gate.rejection_reason(), self.stopping)

    async def _wait_until_serving(self) -> str | None:
        try:
            await self._client.availability.wait_until_serving()
        except NotServedError as error:
            self._client.observer.queue.num_rejected += 1  # it is in no ledger, so nobody counts it as lost
            return str(error)
        return None

    def _add_tracing(self, app: ASGIApp, openai_app: FastAPI) -> ASGIApp:
        if self._deployment.config.observability_config.otlp_traces_endpoint is None:
            return app
        from elastic_daemon.telemetry.tracing import RequestSpanMiddleware

        return RequestSpanMiddleware(app, {getattr(route, "path", "") for route in openai_app.routes})

    async def _wait_for_certificate(self) -> bool:
        """The files may have been spoilt since the daemon's start. False: it was told to stop before they worked."""

        def goes_on(error: BaseException) -> bool:
            return isinstance(error, TlsError) and not self.stopping

        try:
            if self._fork_request.tls is not None:
                async for attempt in retry_forever(AsyncRetrying, "certificate_unreadable", goes_on):
                    with attempt:
                        self._fork_request.tls.check()
        except TlsError:
            return False
        return True

    async def serve(self, listeners: Sequence[socket.socket]) -> None:
        if not await self._wait_for_certificate():
            return
        informing = asyncio.ensure_future(self._proxy.refresh_health_loop())
        try:
            await self._server.serve(sockets=list(listeners))
        finally:
            informing.cancel()

    async def aclose(self) -> None:
        await self._proxy.aclose()
        self._llm.shutdown()

    async def serve_connection(self, connection: socket.socket) -> None:
        """Serve a client that another process has accepted."""
        config, server, loop = self._server.config, self._server, asyncio.get_running_loop()
        protocol = cast(type[BoundedHttpProtocol], config.http_protocol_class)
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

    def stop(self, timeout_s: float | None = None) -> None:
        if timeout_s is not None:
            self._server.config.timeout_graceful_shutdown = math.ceil(timeout_s)
        self._server.should_exit = True

    async def fail_requests(self, request_ids: Iterable[str] | None, reason: str) -> int:
        if request_ids is None:
            return fail_all_requests(self._llm, self._client, reason)
        return fail_requests(self._llm, self._client, request_ids, reason)

    async def on_membership(self, membership: Membership) -> None:
        if membership.serving and not self._has_served:
            self._has_served = True
            refresh_cache_info(self._llm)
        await self._proxy.on_supervisor_connected()

    def on_supervisor_lost(self) -> None:
        self._proxy.on_supervisor_lost()

    @property
    def admission_stats(self) -> AdmissionStats:
        return AdmissionStats(self._client.observer.queue.num_rejected, self._admission_gate.rejection_reason())

    async def apply_settings(self, settings: FrontendSettings) -> None:
        self._guard.rules = _access_rules(settings)
        self._client.availability.hold_timeout_s = settings.hold_timeout_s
        self._admission_gate.limits = self._batch_gate.limits = _admission_limits(settings)
        self._size_limits.max_body_bytes = settings.max_body_bytes
        configure_logging(settings.log_level)
        if self._fork_request.tls is not None:
            self._cert_reload_tasks.add(
                renewal := asyncio.create_task(self._reload_certificate(self._fork_request.tls))
            )
            renewal.add_done_callback(self._cert_reload_tasks.discard)
            await asyncio.wait([renewal], timeout=CERT_RELOAD_WAIT_S)

    async def _reload_certificate(self, tls: TlsConfig) -> None:
        try:
            async with self._cert_reload_lock:  # the last reading counts, and storage that hangs takes one thread only
                await reload_certificate_async(tls, self._server.config)
        except (ConfigError, OSError) as error:  # it goes on with the certificate that it has
            log.warning("certificate_unreadable", reason=str(error))


def _configure_uvicorn_logging() -> None:
    """If uvicorn saw to this, it would close the handlers of vLLM's log, and wait for one that stands still."""
    handler, logger = logging.StreamHandler(), logging.getLogger("uvicorn")
    handler.setFormatter(DefaultFormatter("%(levelprefix)s %(message)s"))
    logger.handlers, logger.propagate = [handler], False
    # By default a logging configuration silences all loggers that it does not name, uvicorn's and asyncio's too.
    for other in tuple(logging.root.manager.loggerDict.values()):
        if isinstance(other, logging.Logger):
            other.disabled = False


def _admission_limits(settings: FrontendSettings) -> AdmissionLimits:
    return AdmissionLimits(settings.max_waiting, settings.queue_timeout_s)


def _access_rules(settings: FrontendSettings) -> AuthRules:
    return AuthRules(settings.keys, settings.loopback, settings.admin_key)
