"""The HTTP server for clients: vLLM's OpenAI application behind our middleware.

It runs in the front-end process, or in each of several API server processes (`api_servers/`).
"""

import asyncio
import logging
import math
import os
import socket
import ssl
import threading
import time
from collections.abc import Awaitable, Callable, Iterable, Sequence
from dataclasses import dataclass
from functools import cached_property, partial
from http import HTTPStatus
from pathlib import Path
from typing import Protocol, cast

import msgspec
import structlog
import uvicorn
from fastapi import FastAPI
from prometheus_client import REGISTRY, Gauge
from starlette.types import ASGIApp
from tenacity import AsyncRetrying
from uvicorn.logging import DefaultFormatter
from vllm.envs import enable_envs_cache
from vllm.v1.engine.async_llm import AsyncLLM

from elastic_daemon.api.access_log import AccessLog
from elastic_daemon.api.auth import AuthMiddleware, AuthRules
from elastic_daemon.api.edge import add_edge_middleware
from elastic_daemon.api.limits import BoundedHttpProtocol, SizeLimitMiddleware, get_keep_alive_s
from elastic_daemon.api.listeners import RateLimitedLog
from elastic_daemon.api.route_index import RouteIndex
from elastic_daemon.api.server import EmbeddedServer, make_server_config
from elastic_daemon.api.ssl_refresh import reload_certificate_async
from elastic_daemon.errors import ConfigError
from elastic_daemon.frontend.adapters import ServedAdapters
from elastic_daemon.frontend.background_responses import BackgroundResponses
from elastic_daemon.frontend.engine.base_client import BaseEngineClient
from elastic_daemon.frontend.engine.failover_client import ElasticClient
from elastic_daemon.frontend.journal.resumable_llm import ResumableAsyncLLM
from elastic_daemon.frontend.journal.tunnel import FROM_NODE, TunnelMiddleware, describe_capabilities
from elastic_daemon.frontend.load_metrics import (
    OrcaLoadHeader,
    add_held_requests,
    sort_serving_ranks_first,
)
from elastic_daemon.frontend.middleware.control_proxy import ControlProxy, ServingStatus
from elastic_daemon.frontend.middleware.drain_gate import DrainGate
from elastic_daemon.frontend.middleware.gates import Gates
from elastic_daemon.frontend.middleware.http_metrics import HttpMetrics
from elastic_daemon.frontend.middleware.key_isolation import KeyIsolation
from elastic_daemon.frontend.openai_app import fail_requests, make_app, make_llm, refresh_cache_info
from elastic_daemon.frontend.outputs.garbage_collection import tune_garbage_collection
from elastic_daemon.frontend.sandbox.offload import get_sandbox_limits, offload_rendering, patch_request_handling
from elastic_daemon.frontend.sandbox.pool import SandboxPool
from elastic_daemon.settings.tls import TlsConfig, TlsError
from elastic_daemon.telemetry.exposition import RegistryRenderer, format_families
from elastic_daemon.telemetry.logs import configure_logging
from elastic_daemon.vllm_compat.checkpoint.auxiliary_files import retry_forever
from elastic_daemon.vllm_compat.config.build import Deployment
from elastic_daemon.vllm_compat.transient_errors import is_transient
from elastic_daemon.wire.frontend_messages import FrontendSettings, Membership
from elastic_daemon.wire.tls import load_server_context
from elastic_daemon.wire.tunnel import ServerState, ServerStatus
from elastic_daemon.wire.zygote_messages import ForkFrontend

log = structlog.get_logger(__name__)

CERT_RELOAD_WAIT_S = 0.1
"""How long a reload waits for the certificate, delaying memberships and tokens. After that it loads asynchronously."""

DRAIN_POLL_INTERVAL_S = 0.05
NODE_HANDSHAKE_TIMEOUT_S = 5.0

SANDBOX_JOBS_WAITING = Gauge("elastic_sandbox_jobs_waiting", "Large requests and new grammars that wait for a sandbox")


def tune_runtime() -> None:
    """Tune a process that handles every token. Call this once startup is complete."""
    enable_envs_cache()  # or vLLM reads an environment variable for each token
    tune_garbage_collection()


def exit_on_output_handler_failure(llm: AsyncLLM) -> None:
    """Exit if vLLM's output handler fails. Every request would get a 500 from then on, and no probe would show it."""

    def on_done(handler: asyncio.Task[None]) -> None:
        if not handler.cancelled():
            log.error("outputs_not_handled")  # vLLM has logged the cause
            os._exit(1)  # this process is then replaced

    assert llm.output_handler is not None
    llm.output_handler.add_done_callback(on_done)


async def make_app_with_retry(deployment: Deployment, llm: AsyncLLM) -> FastAPI:
    """Build the application, retrying while a `--tool-server` is down: vLLM fetches their tool lists."""

    def is_down(error: BaseException) -> bool:
        return bool(deployment.args.tool_server) and isinstance(error, Exception) and is_transient(error)

    return await retry_forever(AsyncRetrying, "tool_server_awaited", is_down)(make_app, deployment, llm)


@dataclass(frozen=True)
class AdmissionStats:
    """`rejected` counts requests since startup, and `rejection_reason` is why a new one would be rejected now.
    `held_in_api_servers` counts the requests that other processes hold until the group serves."""

    rejected: int
    rejection_reason: str | None
    held_in_api_servers: int = 0
    held_relayed: int = 0  # the part of them that came through a gateway
    adapters: frozenset[str] = frozenset()  # the digests that requests need


class ApiServerLike(Protocol):
    """The front end's interface to a local `ApiServer` or to an `ApiServerPool`."""

    @property
    def admission_stats(self) -> AdmissionStats: ...

    async def prepare(self) -> None: ...

    async def serve(self) -> None:
        """Serve until `stop` was called and all requests have finished."""

    async def accept(self, listeners: Sequence[socket.socket]) -> None:
        """Begin to accept connections. The server must have started, and not be stopping."""

    async def serve_node_connection(self, connection: socket.socket) -> None:
        """Serve a connection to the hub that claims to be from a worker node's gateway."""

    async def aclose(self) -> None: ...

    @property
    def started(self) -> bool: ...

    @property
    def stopping(self) -> bool: ...

    def drain(self, reason: str) -> None:
        """Refuse new generation with `reason`. All other routes are served until `stop`."""

    async def wait_drained(self) -> None:
        """Wait until `drain` was called and all generation has finished, including background responses."""

    def stop(self, timeout_s: float | None = None) -> None:
        """Stop accepting connections and requests, and cut off those still running after `timeout_s`."""

    async def fail_requests(
        self, request_ids: Iterable[str] | None, reason: str, status: HTTPStatus = HTTPStatus.SERVICE_UNAVAILABLE
    ) -> int:
        """Fail these requests, or all if None. Return how many failed."""

    async def on_membership(self, membership: Membership) -> None:
        """Apply a membership, which also shows that a supervisor is connected."""

    def on_supervisor_lost(self) -> None: ...

    async def apply_settings(self, settings: FrontendSettings) -> None:
        """Apply reloaded settings, which are in effect on return."""


class ApiServer:
    """A uvicorn server with the full middleware stack. It implements `ApiServerLike`."""

    def __init__(
        self,
        deployment: Deployment,
        fork_request: ForkFrontend,
        client: BaseEngineClient,
        sandbox_launcher: socket.socket,
        fetch_metrics: Callable[[], Awaitable[str]] | None = None,
    ) -> None:
        """`fetch_metrics` returns vLLM's metrics of all API servers. It is None if this is the only one."""
        self._deployment, self._fork_request, self._client = deployment, fork_request, client
        self._sandbox_launcher = sandbox_launcher
        self._fetch_metrics = fetch_metrics or self.render_local_metrics
        self._has_served = False
        self._in_handover = False
        self._cache_generation = 0
        self._build_document: Callable[[], object] | None = None
        self._cert_reload_tasks: set[asyncio.Task[None]] = set()
        self._cert_reload_lock = asyncio.Lock()
        self._draining = asyncio.Event()
        self._node_errors = RateLimitedLog()
        self._adapters = ServedAdapters()
        self.exposition = RegistryRenderer(REGISTRY)
        self._llm: ResumableAsyncLLM
        self._sandboxes: SandboxPool
        self._capabilities: ServerStatus
        self._auth: AuthMiddleware
        self._gates: Gates
        self._drain_gate: DrainGate
        self._background: BackgroundResponses
        self._size_limits: SizeLimitMiddleware
        self._proxy: ControlProxy
        self._server: uvicorn.Server

    async def prepare(self) -> None:
        settings, tls, deployment = self._fork_request.settings, self._fork_request.tls, self._deployment
        self._in_handover = settings.in_handover
        patch_request_handling(deployment, settings)
        self._sandboxes = SandboxPool(self._sandbox_launcher, get_sandbox_limits(settings, deployment.config))
        SANDBOX_JOBS_WAITING.set_function(lambda: self._sandboxes.num_waiting)
        self._llm = make_llm(deployment, self._client)
        exit_on_output_handler_failure(self._llm)
        openai_app = await make_app_with_retry(deployment, self._llm)
        self._build_document = openai_app.openapi if openai_app.openapi_url else None
        openai_app.router.routes.insert(0, RouteIndex(openai_app.routes))
        state = openai_app.state
        self._adapters.install(state.openai_serving_models, deployment, settings.adapters)
        offload_rendering(state, self._sandboxes)
        self._background = state.openai_serving_responses = BackgroundResponses(state.openai_serving_responses)
        # The middleware, from the innermost to the outermost.
        self._gates = Gates(openai_app, deployment, self._client, settings, self._sandboxes)
        self._drain_gate = DrainGate(self._gates, openai_app.root_path)
        app: ASGIApp = self._drain_gate
        if deployment.config.lora_config is not None:
            app = self._adapters.wrap_app(app)
        if not deployment.args.disable_log_stats:
            app = OrcaLoadHeader(app, lambda: self._client.load)
        app = HttpMetrics(app, openai_app.routes, openai_app.root_path or "")
        app = self._add_tracing(app, openai_app)
        app = KeyIsolation(app, lambda: bool(self._auth.rules.keys))
        self._proxy = ControlProxy(app, self._fork_request.http_socket, self._render_metrics, self._serving_status)
        await self._proxy.connect()
        self._auth = AuthMiddleware(self._proxy, _access_rules(settings))
        self._size_limits = SizeLimitMiddleware(self._auth, settings.max_body_bytes)
        app = add_edge_middleware(self._size_limits, vars(deployment.args))
        if not deployment.args.disable_uvicorn_access_log:
            app = AccessLog(app, deployment.args.disable_access_log_for_endpoints)
        if settings.serves_gateways:
            self._capabilities = describe_capabilities(deployment)
            key, fingerprint = settings.gateway_key, state.openai_serving_chat.system_fingerprint
            app = TunnelMiddleware(
                app, key, self._client, self._get_state, self._get_status, fingerprint, self._adapters.keep
            )
        _configure_uvicorn_logging()
        self._server = EmbeddedServer(make_server_config(app, tls, get_keep_alive_s(), lifespan="on", log_config=None))

    async def render_local_metrics(self) -> str:
        client = cast(ElasticClient, self._client)
        families = client.describe_in_metrics(self.exposition.collect())
        return format_families(add_held_requests(families, client.num_held, client.membership.ranks.values()))

    async def _render_metrics(self) -> str:
        return sort_serving_ranks_first(await self._fetch_metrics(), {*self._client.membership.ranks.values()})

    def _serving_status(self) -> ServingStatus:
        stopping = self._draining.is_set() or self.stopping
        return ServingStatus(self._client.membership, self._rejection_reason, stopping)

    def _get_state(self) -> ServerState:
        if self._in_handover:
            return ServerState.HANDING_OVER
        if self._draining.is_set() or self.stopping:
            return ServerState.STOPPING
        membership = self._client.membership
        is_recovering = membership.hold and self._has_served and membership.status != "unavailable"
        return ServerState.READY if membership.serving or is_recovering else ServerState.UNAVAILABLE

    def _get_status(self, state: ServerState) -> ServerStatus:
        catalog, membership = self._adapters.catalog, self._client.membership
        return msgspec.structs.replace(
            self._capabilities,
            models=self._capabilities.models | {adapter.name: adapter.digest for adapter in catalog.served},
            retired=frozenset((adapter.name, adapter.digest) for adapter in catalog.retired),
            loads_adapters=self._fork_request.settings.runtime_lora,
            state=state,
            weights=membership.weights,
            corruption=(membership.cache_generation, membership.distrusted_since),
            sent_at=time.monotonic(),
            health=membership.status,
            is_starting=membership.is_starting,
            has_room=not self._client.load.is_saturated and self._gates.rejection_reason() is None,
            stalled_s=self._client.stalled_s,
            max_body_bytes=self._size_limits.max_body_bytes,
            stores_responses=self._capabilities.stores_responses and self._has_served,
        )

    def _add_tracing(self, app: ASGIApp, openai_app: FastAPI) -> ASGIApp:
        if self._deployment.config.observability_config.otlp_traces_endpoint is None:
            return app
        from elastic_daemon.telemetry.tracing import RequestSpanMiddleware

        return RequestSpanMiddleware(app, {getattr(route, "path", "") for route in openai_app.routes})

    async def _wait_for_certificate(self) -> bool:
        """Wait until the TLS files, which may have changed since startup, are usable. Return False if stopped first."""

        def should_retry(error: BaseException) -> bool:
            return isinstance(error, TlsError) and not self.stopping

        try:
            if self._fork_request.tls is not None:
                async for attempt in retry_forever(AsyncRetrying, "certificate_unreadable", should_retry):
                    with attempt:
                        self._fork_request.tls.check()
        except TlsError:
            return False
        return True

    async def serve(self) -> None:
        if not await self._wait_for_certificate():
            return
        health_task = asyncio.ensure_future(self._proxy.refresh_health_loop())
        try:
            await self._server.serve(sockets=[])
        finally:
            health_task.cancel()

    async def aclose(self) -> None:
        await self._proxy.aclose()
        self._sandboxes.close()
        self._llm.shutdown()

    def _make_protocol(self, **state: object) -> BoundedHttpProtocol:
        server = self._server
        protocol = cast(type[BoundedHttpProtocol], server.config.http_protocol_class)
        return protocol(server.config, server.server_state, server.lifespan.state | state, asyncio.get_running_loop())

    async def accept(self, listeners: Sequence[socket.socket]) -> None:
        config, loop = self._server.config, asyncio.get_running_loop()
        for listener in listeners:
            context = self._get_ssl_context(listener)
            self._server.servers.append(  # uvicorn closes these when it stops
                await loop.create_server(self._make_protocol, sock=listener, ssl=context, backlog=config.backlog)
            )

    def _get_ssl_context(self, sock: socket.socket) -> ssl.SSLContext | None:
        """The supervisor has already decrypted the requests that it relays over a Unix socket."""
        return None if sock.family == socket.AF_UNIX else self._server.config.ssl

    async def serve_connection(self, connection: socket.socket) -> None:
        """Serve a connection that another process has accepted."""
        loop = asyncio.get_running_loop()
        try:
            await loop.connect_accepted_socket(self._make_protocol, connection, ssl=self._get_ssl_context(connection))
        except OSError:  # the client disconnected, or the TLS handshake failed
            connection.close()

    async def serve_node_connection(self, connection: socket.socket) -> None:
        make_protocol = partial(self._make_protocol, **{FROM_NODE: True})
        try:
            await asyncio.get_running_loop().connect_accepted_socket(
                make_protocol, connection, ssl=self._node_context, ssl_handshake_timeout=NODE_HANDSHAKE_TIMEOUT_S
            )
        except OSError:  # it has disconnected, or lacks the nodes' key
            connection.close()
        except ConfigError as error:
            self._node_errors.error("clients_refused", reason=str(error))
            connection.close()

    @cached_property
    def _node_context(self) -> ssl.SSLContext:
        """Loaded on first use, so that a missing file cannot keep a front end from starting. Raises ConfigError."""
        assert self._fork_request.settings.hosts_key is not None
        return load_server_context(Path(self._fork_request.settings.hosts_key))

    @property
    def connections(self) -> int:
        return len(self._server.server_state.connections)

    @property
    def started(self) -> bool:
        return self._server.started

    @property
    def stopping(self) -> bool:
        return self._server.should_exit

    def drain(self, reason: str) -> None:
        self._drain_gate.close_reason = reason
        self._draining.set()

    @property
    def drained(self) -> bool:
        return self._draining.is_set() and not self._drain_gate.num_running and self._background.is_idle

    async def wait_drained(self) -> None:
        await self._draining.wait()
        while not self.drained:
            await asyncio.sleep(DRAIN_POLL_INTERVAL_S)

    def stop(self, timeout_s: float | None = None) -> None:
        if timeout_s is not None:
            self._server.config.timeout_graceful_shutdown = math.ceil(timeout_s)
        self._server.should_exit = True

    async def fail_requests(
        self, request_ids: Iterable[str] | None, reason: str, status: HTTPStatus = HTTPStatus.SERVICE_UNAVAILABLE
    ) -> int:
        if request_ids is None:
            request_ids = tuple(self._llm.output_processor.request_states)
        return fail_requests(self._llm, self._client, request_ids, reason, status)

    async def on_membership(self, membership: Membership) -> None:
        if membership.cache_generation != self._cache_generation:
            self._cache_generation = membership.cache_generation
            self._llm.interrupt_unsent()
        if membership.serving and not self._has_served:
            self._has_served = True
            refresh_cache_info(self._llm)
        if not membership.epoch and (build := self._build_document) is not None:
            self._build_document = None
            threading.Thread(target=build, daemon=True).start()  # it takes a second, and the ranks are still loading
        await self._proxy.on_supervisor_connected()

    def on_supervisor_lost(self) -> None:
        self._proxy.on_supervisor_lost()

    @property
    def _rejection_reason(self) -> str | None:
        return self._drain_gate.close_reason or self._gates.rejection_reason()

    @property
    def admission_stats(self) -> AdmissionStats:
        states = self._llm.output_processor.request_states.values() if self._adapters.catalog.retired else ()
        adapters = self._adapters.find_used(state.lora_request for state in states)
        return AdmissionStats(self._client.observer.queue.num_rejected, self._rejection_reason, adapters=adapters)

    async def apply_settings(self, settings: FrontendSettings) -> None:
        self._auth.rules = _access_rules(settings)
        self._adapters.update(settings.adapters)
        self._in_handover = settings.in_handover
        self._gates.apply_settings(settings)
        self._sandboxes.limits = get_sandbox_limits(settings, self._client.vllm_config)
        self._size_limits.max_body_bytes = settings.max_body_bytes
        configure_logging(settings.log_level)
        if self._fork_request.tls is not None:
            task = asyncio.create_task(self._reload_certificate(self._fork_request.tls))
            self._cert_reload_tasks.add(task)
            task.add_done_callback(self._cert_reload_tasks.discard)
            await asyncio.wait([task], timeout=CERT_RELOAD_WAIT_S)

    async def _reload_certificate(self, tls: TlsConfig) -> None:
        try:
            async with self._cert_reload_lock:  # the last reload wins, and hung storage blocks only one thread
                await reload_certificate_async(tls, self._server.config)
        except (ConfigError, OSError) as error:  # keep the current certificate
            log.warning("certificate_unreadable", reason=str(error))


def _configure_uvicorn_logging() -> None:
    """Configure uvicorn's logger. uvicorn's own setup would close vLLM's log handlers, and block on a stalled one."""
    handler, logger = logging.StreamHandler(), logging.getLogger("uvicorn")
    handler.setFormatter(DefaultFormatter("%(levelprefix)s %(message)s"))
    logger.handlers, logger.propagate = [handler], False
    # By default, a logging config disables all loggers that it does not name, including uvicorn's and asyncio's.
    for other in tuple(logging.root.manager.loggerDict.values()):
        if isinstance(other, logging.Logger):
            other.disabled = False


def _access_rules(settings: FrontendSettings) -> AuthRules:
    return AuthRules(settings.keys, settings.loopback, settings.admin_key, settings.gateway_key is not None)
