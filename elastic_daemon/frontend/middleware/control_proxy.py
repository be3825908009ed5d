"""Proxies control routes to the supervisor, and answers probes itself while the supervisor hangs or is replaced."""

import asyncio
import contextlib
import json
import time
from collections.abc import Awaitable, Callable, Iterable
from dataclasses import dataclass
from functools import partial
from typing import Any

import aiohttp
import structlog
from starlette.requests import ClientDisconnect, Request
from starlette.responses import JSONResponse, Response
from starlette.types import ASGIApp, Receive, Scope, Send

from elastic_daemon.api.error_responses import unavailable
from elastic_daemon.api.paths import LIVENESS_TIMEOUT_S, LOAD_ADAPTER_PATH, PROBE_PATHS, SAFE_METHODS, is_control_path
from elastic_daemon.api.routes.request_bodies import MAX_BODY_BYTES
from elastic_daemon.controller.health_report import HEALTHY_STATUSES
from elastic_daemon.controller.membership import Status
from elastic_daemon.frontend.middleware.supervisor_client import ControlRequest, ControlResponse, SupervisorClient
from elastic_daemon.telemetry.exposition import select_samples
from elastic_daemon.telemetry.metrics import METRICS_CONTENT_TYPE
from elastic_daemon.wire.frontend_messages import Membership

log = structlog.get_logger(__name__)

UNRESPONSIVE_REASON = "the supervisor does not answer"

HOP_BY_HOP_HEADERS = frozenset(
    {b"connection", b"keep-alive", b"te", b"trailer", b"transfer-encoding", b"upgrade"}
    | {b"proxy-authenticate", b"proxy-authorization", b"proxy-connection"}
)
"""These apply to one connection only, as do the headers that `Connection` names (RFC 9110, 7.6.1)."""

DROPPED_REQUEST_HEADERS = HOP_BY_HOP_HEADERS | {b"content-length", b"expect"}  # the body has already been read
DROPPED_RESPONSE_HEADERS = HOP_BY_HOP_HEADERS | {b"date", b"server"}  # the front end's server adds its own
KEEPALIVE_EXPIRY_S = 5.0
PERSISTENT_EXPIRY_S = 1e8
HEALTH_REFRESH_S = 5.0

FAILOVER_TIMEOUT_S = 10.0
"""How long a request waits for a new supervisor."""

EXIT_DETECTION_S = 0.1
"""A supervisor's death is known within this time after its connection breaks."""

PROBE_MAX_POLLS, POLL_INTERVAL_S = 7, 0.1
"""A probe's wait for the supervisor, within Kubernetes's default timeout of 1 s. It is counted in polls, so that a
stall of this process does not count against the supervisor."""

MAX_CONCURRENT_PROBES = 8
"""The limit per path. Probes need no key, so a burst of them must not use up the supervisor's file descriptors."""

SCRAPE_MAX_POLLS = 50
"""The wait of `/metrics`, counted from the start of the silence. A scrape without an alert's series resets it."""

SCRAPE_TIMEOUT_HEADER = b"x-prometheus-scrape-timeout-seconds"
"""Only scrapes with this header wait that long. Gateways omit it, and treat a server with late gauges as full."""


@dataclass(frozen=True)
class ServingStatus:
    """The front end's own view of its status. `rejection_reason` is why it would reject a new request."""

    membership: Membership
    rejection_reason: str | None = None
    stopping: bool = False


def build_fallback_probe(
    path: str, serving_status: ServingStatus, cached_health: bytes, unresponsive_s: float
) -> tuple[dict[str, Any], bool]:
    """Return a probe's body and whether it passes. `cached_health` is the supervisor's last `/health` body."""
    if path == "/livez":
        return {"turning": unresponsive_s < LIVENESS_TIMEOUT_S}, unresponsive_s < LIVENESS_TIMEOUT_S
    health, membership = json.loads(cached_health), serving_status.membership
    status = _infer_status(serving_status, health.get("status"))
    reason = UNRESPONSIVE_REASON if membership.serving else f"{UNRESPONSIVE_REASON}; {membership.reason}"
    if path == "/readyz":
        unready = serving_status.rejection_reason if status in HEALTHY_STATUSES else reason
        return {"ready": unready is None, "status": status.value, "reason": unready}, unready is None
    doing = f"waiting for the supervisor for {unresponsive_s:.0f} s; ranks are shown in their last known state"
    return {**health, "status": status.value, "reason": reason, "doing": doing}, status in HEALTHY_STATUSES


def _infer_status(serving_status: ServingStatus, last_status: str | None) -> Status:
    """Infer the status. A hold can mean a recovery or too few ranks, and only `last_status` distinguishes them."""
    if serving_status.stopping:
        return Status.STOPPING
    if serving_status.membership.serving or (serving_status.membership.hold and last_status in HEALTHY_STATUSES):
        return Status.RECOVERING
    return Status.STARTING if last_status == Status.STARTING else Status.UNAVAILABLE


class ControlProxy:
    """ASGI application that sends control paths to the supervisor and everything else to vLLM's application."""

    def __init__(
        self,
        app: ASGIApp,
        socket_path: str,
        render_metrics: Callable[[], Awaitable[str]],
        get_status: Callable[[], ServingStatus],
    ) -> None:
        self._app = app
        self._render_metrics, self._get_status = render_metrics, get_status
        self._cached_health = b"{}"
        self._late_probes: set[asyncio.Future[ControlResponse]] = set()
        self._probe_semaphores = {path: asyncio.Semaphore(MAX_CONCURRENT_PROBES) for path in PROBE_PATHS}
        self._unresponsive_since: float | None = None
        self._client = SupervisorClient(socket_path, KEEPALIVE_EXPIRY_S)
        self._persistent_client = SupervisorClient(socket_path, PERSISTENT_EXPIRY_S, max_connections=1)
        self._disconnected, self._connected = asyncio.Event(), asyncio.Event()
        self._connected.set()

    def on_supervisor_lost(self) -> None:
        """Make requests wait for the next supervisor."""
        self._connected.clear()
        self._disconnected.set()

    async def on_supervisor_connected(self) -> None:
        """Release waiting requests. Call this once a supervisor can report its state."""
        if not self._connected.is_set():
            self._disconnected.clear()
            self._connected.set()
            await self.connect()

    async def connect(self) -> None:
        """Open the persistent connection, which probes use when a new connection fails.

        A deleted socket file or a descriptor shortage can cause that, and neither means that the supervisor is down.
        """
        with contextlib.suppress(aiohttp.ClientError):
            await self._persistent_client.send(ControlRequest("GET", "/livez"))

    async def refresh_health_loop(self) -> None:
        """Keep the cached `/health` body fresh, until cancelled."""
        request = ControlRequest("GET", "/health")
        while True:
            with contextlib.suppress(aiohttp.ClientError):
                self._record_response(request, await self._persistent_client.send(request))
            await asyncio.sleep(HEALTH_REFRESH_S)

    async def aclose(self) -> None:
        for probe in self._late_probes:
            probe.cancel()
        await self._client.aclose()
        await self._persistent_client.aclose()

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] != "http" or not is_control_path(scope["path"]):
            return await self._app(scope, receive, send)
        try:
            body = await _read_body(scope, receive)
        except ClientDisconnect:
            return
        headers = filter_headers(DROPPED_REQUEST_HEADERS, scope["headers"])
        request = ControlRequest(scope["method"], scope["path"], scope["query_string"], headers, body)
        is_probe = scope["path"] in PROBE_PATHS and scope["method"] in SAFE_METHODS
        try:
            async with self._probe_semaphores[scope["path"]] if is_probe else contextlib.nullcontext():
                forwarding = self._forward_probe(request) if is_probe else self._forward(request)
                is_load = scope["path"] == LOAD_ADAPTER_PATH  # the supervisor gives it up when the connection closes
                response = await (_cancel_on_disconnect(forwarding, receive) if is_load else forwarding)
        except ClientDisconnect:
            return
        except aiohttp.ClientError as error:
            return await unavailable(f"{UNRESPONSIVE_REASON}: {error}")(scope, receive, send)
        if response is None:
            return await (await self._fallback_response(scope["path"]))(scope, receive, send)
        if scope["path"] != "/metrics":
            return await _relay_response(response, receive, send)
        text = await self._render_metrics() + response.body.decode()
        if request.query and (names := Request(scope).query_params.getlist("name[]")):
            text = select_samples(text, frozenset(names))
        await Response(text, response.status, media_type=METRICS_CONTENT_TYPE)(scope, receive, send)

    async def _forward_probe(self, request: ControlRequest) -> ControlResponse | None:
        """Forward a probe. Return None if the supervisor is late with this one, or still with an earlier one."""
        started_at, polls = time.monotonic(), 0 if self._late_probes else PROBE_MAX_POLLS
        if request.path == "/metrics" and SCRAPE_TIMEOUT_HEADER in dict(request.headers):
            silent_s = started_at - (self._unresponsive_since or started_at)
            polls = max(polls, SCRAPE_MAX_POLLS - round(silent_s / POLL_INTERVAL_S))
        if not polls:
            return None
        probe = asyncio.ensure_future(self._forward(request))
        probe.add_done_callback(partial(self._on_probe_done, request))
        for _ in range(polls):
            await asyncio.wait((probe,), timeout=POLL_INTERVAL_S)
            if probe.done():
                return probe.result()
        self._late_probes.add(probe)  # cancelling it would close its connection, which may be the persistent one
        self._unresponsive_since = self._unresponsive_since or started_at
        return None

    def _on_probe_done(self, request: ControlRequest, probe: asyncio.Future[ControlResponse]) -> None:
        self._late_probes.discard(probe)
        if not probe.cancelled() and probe.exception() is None:
            self._record_response(request, probe.result())

    def _record_response(self, request: ControlRequest, response: ControlResponse) -> None:
        self._unresponsive_since = None
        if request.path == "/health" and response.status in (200, 503) and response.body:
            self._cached_health = response.body

    async def _fallback_response(self, path: str) -> Response:
        if path == "/metrics":
            return Response(await self._render_metrics(), media_type=METRICS_CONTENT_TYPE)
        silent_s = time.monotonic() - self._unresponsive_since if self._unresponsive_since else 0.0
        body, healthy = build_fallback_probe(path, self._get_status(), self._cached_health, silent_s)
        return JSONResponse(body, 200 if healthy else 503)

    async def _forward(self, request: ControlRequest) -> ControlResponse:
        """Only streams are not buffered: once the client has received a part, a retry is no longer possible."""
        while True:
            if not await _wait_for_event(self._connected, FAILOVER_TIMEOUT_S):
                raise aiohttp.ClientConnectionError("it has died, and no new supervisor has taken over")
            try:
                return await self._forward_once(request)
            except aiohttp.ClientError as error:
                # An operation may have been received before the connection broke, so it is never sent twice.
                retriable = isinstance(error, aiohttp.ClientConnectorError) or request.method in ("GET", "HEAD")
                if not retriable or not await _wait_for_event(self._disconnected, EXIT_DETECTION_S):
                    raise

    async def _forward_once(self, request: ControlRequest) -> ControlResponse:
        try:
            return await self._client.send(request, may_stream=request.path not in PROBE_PATHS)
        except aiohttp.ClientConnectorError:
            if request.path not in PROBE_PATHS:
                raise
            return await self._persistent_client.send(request)


async def _wait_for_event(event: asyncio.Event, timeout_s: float) -> bool:
    if not event.is_set():
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(event.wait(), timeout_s)
    return event.is_set()


def filter_headers(dropped: frozenset[bytes], headers: Iterable[tuple[bytes, bytes]]) -> list[tuple[bytes, bytes]]:
    """Return the headers to forward: all but the `dropped` ones and those that `Connection` names."""
    lowered = [(name.lower(), value) for name, value in headers]
    named = {part.strip().lower() for name, value in lowered if name == b"connection" for part in value.split(b",")}
    return [(name, value) for name, value in lowered if name not in dropped and name not in named]


async def _read_body(scope: Scope, receive: Receive) -> bytes:
    """Read the body, or just enough for the supervisor to reject it as too large. Raise ClientDisconnect."""
    body = b""
    async for chunk in Request(scope, receive).stream():
        if len(body := body + chunk) > MAX_BODY_BYTES:
            break
    return body


async def _relay_response(response: ControlResponse, receive: Receive, send: Send) -> None:
    """Send the response to the client until it is complete or the client disconnects."""
    if response.stream is None:
        return await _send_response(response, send)
    with contextlib.closing(response.stream), contextlib.suppress(ClientDisconnect):
        await _cancel_on_disconnect(_send_response(response, send), receive)


async def _cancel_on_disconnect[T](work: Awaitable[T], receive: Receive) -> T:
    """Raise ClientDisconnect."""
    working, disconnect = asyncio.ensure_future(work), asyncio.ensure_future(_wait_for_disconnect(receive))
    try:
        await asyncio.wait((working, disconnect), return_when=asyncio.FIRST_COMPLETED)
        if not working.done():
            raise ClientDisconnect
        return working.result()
    finally:
        working.cancel()
        disconnect.cancel()
        await asyncio.gather(working, disconnect, return_exceptions=True)


async def _send_response(response: ControlResponse, send: Send) -> None:
    """If the supervisor breaks off a stream, finish it normally."""
    headers = filter_headers(DROPPED_RESPONSE_HEADERS, response.headers)
    await send({"type": "http.response.start", "status": response.status, "headers": headers})
    if (stream := response.stream) is not None:
        try:
            async for chunk in stream.content.iter_any():
                await send({"type": "http.response.body", "body": chunk, "more_body": True})
        except aiohttp.ClientError as error:
            log.warning("control_response_truncated", path=stream.url.path, error=str(error))
    await send({"type": "http.response.body", "body": response.body})


async def _wait_for_disconnect(receive: Receive) -> None:
    while (await receive())["type"] != "http.disconnect":
        pass
