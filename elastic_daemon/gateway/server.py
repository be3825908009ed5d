"""One worker's HTTP server: its own probes and metrics, the inference routes, and a plain proxy for the rest."""

import asyncio
import io
import math
import socket
import ssl
import time
from collections.abc import Sequence
from functools import partial
from types import SimpleNamespace
from typing import Any, Final, cast

import structlog
from aiohttp import ClientConnectorError, ConnectionTimeoutError, web
from prometheus_client import CONTENT_TYPE_LATEST, generate_latest

from elastic_daemon.api.listeners import BACKLOG
from elastic_daemon.api.route_policy import ROUTE_POLICIES
from elastic_daemon.api.ssl_refresh import watch_files
from elastic_daemon.gateway.config import GatewayConfig
from elastic_daemon.gateway.exchange import TICK_S, Exchange, Shared
from elastic_daemon.gateway.headers import filter_headers, make_upstream_headers
from elastic_daemon.gateway.memory import Allocation, MemoryBudget
from elastic_daemon.gateway.metrics import Count, SharedCounts
from elastic_daemon.gateway.reply import ClientGone, make_error_response
from elastic_daemon.gateway.upstreams import CONNECTION_ERRORS, Upstreams
from elastic_daemon.settings.tls import TlsConfig, TlsError

log = structlog.get_logger(__name__)

INFERENCE_PATHS: Final = tuple(path for path in ROUTE_POLICIES if "{" not in path)
"""Repeating these is harmless. They match as suffixes, because a daemon may have a `--root-path`."""
READY_PATHS: Final = frozenset({"/", "/ready", "/readyz"})

KEEP_ALIVE_S: Final = 650.0
"""Longer than the idle timeouts of common load balancers, which would otherwise send requests into a closing socket."""
MIN_UPLOAD_S, MIN_UPLOAD_BYTES_PER_S = 30.0, 64 << 10
"""A slower upload is ended, because it holds memory."""
ABORT_TIMEOUT_S: Final = 2.0
"""For clients to receive their error at the end of a shutdown."""


class _Refused(Exception):
    def __init__(self, status: int, message: str) -> None:
        super().__init__(message)
        self.status = status


def _renew_certificate(tls: TlsConfig, context: ssl.SSLContext) -> None:
    try:
        tls.check()  # a failure halfway through loading would leave the context without a usable key
        tls.load_into(context)
    except TlsError as error:
        log.warning("certificate_unreadable", reason=str(error))


class GatewayServer:
    def __init__(self, config: GatewayConfig, counts: SharedCounts) -> None:
        self._config, self._counts = config, counts
        # Separate budgets, so that uploads cannot make running streams lose their journals.
        self._body_memory = MemoryBudget(config.max_memory_bytes // 2)
        self._upstreams = Upstreams(config)
        self._stopping = asyncio.Event()
        self._shared = Shared(
            config, self._upstreams, counts, MemoryBudget(config.max_memory_bytes // 2), self._stopping
        )
        self._exchanges: set[Exchange] = set()
        self._uploads = 0
        self._exit_at = math.inf

    def drain(self) -> None:
        self._stopping.set()

    def abort(self) -> None:
        """End the running requests with an error."""
        self._stopping.set()
        self._exit_at = time.monotonic() + ABORT_TIMEOUT_S
        for exchange in self._exchanges:
            exchange.shut_down()

    async def serve(self, listeners: Sequence[socket.socket]) -> None:
        """Serve until `drain`, and then until the running requests have ended."""
        server = web.Server(
            self._handle,
            handler_cancellation=True,
            access_log=None,
            auto_decompress=False,
            keepalive_timeout=KEEP_ALIVE_S,
        )
        loop, tls = asyncio.get_running_loop(), self._config.tls
        context = None if tls is None else tls.make_context()
        async with asyncio.TaskGroup() as tasks:
            jobs = [tasks.create_task(self._upstreams.run()), tasks.create_task(self._tick())]
            if tls is not None and context is not None:
                jobs.append(tasks.create_task(watch_files(tls.files, partial(_renew_certificate, tls, context))))
            accepting = [await loop.create_server(server, sock=one, ssl=context, backlog=BACKLOG) for one in listeners]
            await self._stopping.wait()
            for port in accepting:
                port.close()
            while (self._exchanges or self._uploads) and time.monotonic() < self._exit_at:
                await asyncio.sleep(TICK_S / 5)
            server.pre_shutdown()
            await server.shutdown(ABORT_TIMEOUT_S)
            for job in jobs:
                job.cancel()

    async def _tick(self) -> None:
        while True:
            await asyncio.sleep(TICK_S)
            for exchange in self._exchanges:
                exchange.tick()

    async def _handle(self, request: web.BaseRequest) -> web.StreamResponse:
        memory = Allocation(self._body_memory)
        response: web.StreamResponse | None
        try:
            if not request.raw_path.startswith("/"):  # it would replace the upstream's host
                raise _Refused(400, "the request's target must be a path")
            if (response := self._answer_probe(request)) is None:
                body = await self._read_body(request, memory)
                is_inference = request.path.endswith(INFERENCE_PATHS)
                response = await (self._exchange if is_inference else self._forward)(request, body)
        except _Refused as error:
            (response := make_error_response(error.status, str(error))).force_close()
        except ClientGone:
            raise asyncio.CancelledError from None  # as aiohttp does when it sees the disconnect first
        finally:
            memory.release()
        if self._stopping.is_set() and not response.prepared:  # unannounced, a close would race with the next request
            response.force_close()
        return response

    def _answer_probe(self, request: web.BaseRequest) -> web.Response | None:
        if not self._config.has_own_probes:
            return None
        if request.path == "/livez":
            return web.json_response({"status": "ok"})
        if request.path in READY_PATHS:
            if self._stopping.is_set():
                return make_error_response(503, "the gateway is stopping")
            if not (ready := self._upstreams.find_ready()):
                return make_error_response(503, "no daemon is ready; the gateway's log says why")
            return web.json_response({"status": "ok", "ready_upstreams": len(ready)})
        if request.path == "/metrics":
            families = list(self._counts.collect((one.url, one.is_ready) for one in self._upstreams.all))
            registry = cast(Any, SimpleNamespace(collect=lambda: families))
            return web.Response(body=generate_latest(registry), headers={"Content-Type": CONTENT_TYPE_LATEST})
        return None

    async def _read_body(self, request: web.BaseRequest, memory: Allocation) -> bytes:
        too_large = f"the request body exceeds {self._config.max_body_bytes} bytes (--max-body-size of the gateway)"
        if (request.content_length or 0) > self._config.max_body_bytes:
            raise _Refused(413, too_large)
        if request.headers.get("Expect", "").lower() == "100-continue" and request.transport is not None:
            request.transport.write(b"HTTP/1.1 100 Continue\r\n\r\n")
        chunks, size, started_at = [], 0, asyncio.get_running_loop().time()
        self._uploads += 1
        try:
            async with asyncio.timeout(MIN_UPLOAD_S) as deadline:
                while not request.content.at_eof():
                    chunks.append(chunk := await request.content.readany())
                    if (size := size + len(chunk)) > self._config.max_body_bytes:
                        raise _Refused(413, too_large)
                    if not memory.grow(len(chunk)):
                        raise _Refused(503, "the gateway has no memory for another large request; retry later")
                    deadline.reschedule(started_at + MIN_UPLOAD_S + size / MIN_UPLOAD_BYTES_PER_S)
        except TimeoutError:
            raise _Refused(408, "the request body arrived too slowly") from None
        except (ConnectionError, web.RequestPayloadError):
            raise ClientGone from None
        finally:
            self._uploads -= 1
        return b"".join(chunks)

    async def _exchange(self, request: web.BaseRequest, body: bytes) -> web.StreamResponse:
        self._exchanges.add(exchange := Exchange(self._shared, request, body))
        self._counts.add(Count.REQUESTS)
        self._counts.add(Count.IN_FLIGHT)
        try:
            return await exchange.run()
        finally:
            self._exchanges.remove(exchange)
            self._counts.add(Count.IN_FLIGHT, -1)

    async def _forward(self, request: web.BaseRequest, body: bytes) -> web.StreamResponse:
        """Send a control request to the first daemon that is ready, or else reachable. It is never sent twice."""
        headers, response = make_upstream_headers(request), None
        for upstream in sorted(self._upstreams.all, key=lambda upstream: not upstream.is_ready):
            try:
                async with upstream.request(request.method, request.raw_path, headers, io.BytesIO(body)) as answer:
                    response = web.StreamResponse(status=answer.status, headers=filter_headers(answer.headers.items()))
                    await response.prepare(request)
                    async for chunk in answer.content.iter_any():
                        await response.write(chunk)
                    return response
            except (ClientConnectorError, ConnectionTimeoutError):
                continue
            except CONNECTION_ERRORS:
                if response is None:
                    return make_error_response(502, "the daemon failed before it answered")
                if request.transport is not None:
                    request.transport.abort()
                raise ClientGone from None
        return make_error_response(503, "no daemon is reachable")
