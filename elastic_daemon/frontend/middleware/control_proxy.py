"""How the front end hands control routes on to the supervisor.

What the front end tells probes while the supervisor hangs or is being replaced. Ranks serve on meanwhile. Pure.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable
from dataclasses import dataclass
from typing import Any

import httpx
import structlog
from starlette.requests import ClientDisconnect
from starlette.responses import JSONResponse, Response
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from elastic_daemon.api.error_responses import unavailable
from elastic_daemon.api.paths import LIVENESS_TIMEOUT_S, PROBE_PATHS, SAFE_METHODS, is_control_path
from elastic_daemon.api.routes.request_bodies import MAX_BODY_BYTES
from elastic_daemon.controller.health import HEALTHY_STATUSES
from elastic_daemon.controller.membership import Status
from elastic_daemon.telemetry.metrics import METRICS_CONTENT_TYPE
from elastic_daemon.wire.frontend_messages import Membership

UNRESPONSIVE_REASON = "the supervisor does not answer"


@dataclass(frozen=True)
class ServingStatus:
    """What the front end knows by itself. `refusing`: why it would refuse a request that came now."""

    membership: Membership
    rejection_reason: str | None = None
    stopping: bool = False


def build_fallback_probe(
    path: str, serving_status: ServingStatus, cached_health: bytes, unresponsive_s: float
) -> tuple[dict[str, Any], bool]:
    """The body for a probe, and whether all is well. `health`: the last body of `/health` that the supervisor gave."""
    if path == "/livez":
        return {"turning": unresponsive_s < LIVENESS_TIMEOUT_S}, unresponsive_s < LIVENESS_TIMEOUT_S
    last = json.loads(cached_health)
    status = _infer_status(serving_status, last.get("status"))
    reason = (
        UNRESPONSIVE_REASON
        if serving_status.membership.serving
        else f"{UNRESPONSIVE_REASON}; {serving_status.membership.reason}"
    )
    if path == "/readyz":
        unready = serving_status.rejection_reason if status in HEALTHY_STATUSES else reason
        return {"ready": unready is None, "status": status.value, "reason": unready}, unready is None
    doing = f"waiting for the supervisor for {unresponsive_s:.0f} s; ranks are shown as it last saw them"
    return {**last, "status": status.value, "reason": reason, "doing": doing}, status in HEALTHY_STATUSES


def _infer_status(serving_status: ServingStatus, last_status: str | None) -> Status:
    """Requests are held in a recovery and for lack of ranks alike: only the supervisor has told these apart."""
    if serving_status.stopping:
        return Status.STOPPING
    if serving_status.membership.serving or (serving_status.membership.hold and last_status in HEALTHY_STATUSES):
        return Status.RECOVERING
    return Status.STARTING if last_status == Status.STARTING else Status.UNAVAILABLE


log = structlog.get_logger(__name__)

HOP_BY_HOP_HEADERS = frozenset(
    {
        b"connection",
        b"keep-alive",
        b"proxy-authenticate",
        b"proxy-authorization",
        b"proxy-connection",
        b"te",
        b"trailer",
        b"transfer-encoding",
        b"upgrade",
    }
)
"""They belong to one connection, and so does whatever `Connection` names (RFC 9110, 7.6.1)."""

DROPPED_REQUEST_HEADERS = HOP_BY_HOP_HEADERS | {b"content-length", b"expect"}
"""The body that goes on has a length of its own, and is here already."""

DROPPED_RESPONSE_HEADERS = HOP_BY_HOP_HEADERS | {b"date", b"server"}
"""The front end's server adds its own."""

FAILOVER_TIMEOUT_S = 10.0
"""So long a request waits for the supervisor that follows one that has died."""

EXIT_DETECTION_S = 0.1
"""Within this time of a broken connection it is known whether the supervisor has died."""

KEEPALIVE_EXPIRY_S = 5.0
"""How long a connection that is not needed stays, but for the one that lasts."""

PROBE_MAX_POLLS, POLL_INTERVAL_S = 7, 0.1
"""So often and so long a probe waits for the supervisor: by default Kubernetes gives it a second. In pieces, since a
stall of this process says nothing about the other."""

MAX_CONCURRENT_PROBES = 8
"""Of each path; others wait for their turn. For each request httpx goes through all pairs of its connections, so that
hundreds of them would hold up every client for seconds."""

SCRAPE_MAX_POLLS = 50
"""The same for `/metrics`, since the silence began. Alerts begin anew after a scrape that lacks their series."""

SCRAPE_TIMEOUT_HEADER = "x-prometheus-scrape-timeout-seconds"
"""Only who sends this header waits that long. Gateways do not, and take a server whose gauges are late for full."""

HEALTH_REFRESH_S = 5.0
"""So old the body of `/health` may be when the supervisor falls silent."""

Headers = list[tuple[bytes, bytes]]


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
        self._late_probes: set[asyncio.Future[httpx.Response]] = set()
        self._probe_semaphores = {path: asyncio.Semaphore(MAX_CONCURRENT_PROBES) for path in PROBE_PATHS}
        self._unresponsive_since: float | None = None
        self._client = _make_client(socket_path, httpx.Limits(keepalive_expiry=KEEPALIVE_EXPIRY_S))
        self._persistent_client = _make_client(socket_path, httpx.Limits(max_connections=1, keepalive_expiry=None))
        self._disconnected, self._connected = asyncio.Event(), asyncio.Event()
        self._connected.set()

    def on_supervisor_lost(self) -> None:
        """It has died: requests wait for the next one."""
        self._connected.clear()
        self._disconnected.set()

    async def on_supervisor_connected(self) -> None:
        """Said for each, once it can say how things are."""
        if not self._connected.is_set():
            self._disconnected.clear()
            self._connected.set()
            await self.connect()

    async def connect(self) -> None:
        """Open the connection that lasts: probes have it when no other can be made.

        A new one needs a file in the runtime directory, and a descriptor. Neither says anything about the supervisor.
        """
        with contextlib.suppress(httpx.TransportError):
            await self._persistent_client.get("/livez")

    async def refresh_health_loop(self) -> None:
        """For the time when the supervisor cannot be asked. Until it is cancelled."""
        while True:
            with contextlib.suppress(httpx.TransportError):
                self._record_response(await self._persistent_client.get("/health"))
            await asyncio.sleep(HEALTH_REFRESH_S)

    async def aclose(self) -> None:
        for asking in self._late_probes:
            asking.cancel()
        await self._client.aclose()
        await self._persistent_client.aclose()

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] != "http" or not is_control_path(scope["path"]):
            return await self._app(scope, receive, send)
        try:
            asked = self._build_request(scope, await _read_body(receive))
        except ClientDisconnect:
            return
        is_probe = scope["path"] in PROBE_PATHS and scope["method"] in SAFE_METHODS
        try:
            async with self._probe_semaphores[scope["path"]] if is_probe else contextlib.nullcontext():
                answer = await (self._forward_probe(asked) if is_probe else self._forward(asked))
        except httpx.TransportError as error:
            return await unavailable(f"the supervisor does not answer: {error}")(scope, receive, send)
        if answer is None:
            return await (await self._fallback_response(scope["path"]))(scope, receive, send)
        try:
            if scope["path"] == "/metrics":
                text = await self._render_metrics() + (await answer.aread()).decode()
                await Response(text, answer.status_code, media_type=METRICS_CONTENT_TYPE)(scope, receive, send)
            else:
                await _relay_response(answer, receive, send)
        finally:
            await answer.aclose()

    def _build_request(self, scope: Scope, body: bytes) -> httpx.Request:
        target = scope["path"].encode() + (b"?" + scope["query_string"] if scope["query_string"] else b"")
        url = httpx.URL("http://supervisor").copy_with(raw_path=target)
        return httpx.Request(
            scope["method"], url, headers=filter_headers(DROPPED_REQUEST_HEADERS, scope["headers"]), content=body
        )

    async def _forward_probe(self, request: httpx.Request) -> httpx.Response | None:
        """None: the supervisor is late with this probe, or still with an earlier one."""
        began, looks = time.monotonic(), 0 if self._late_probes else PROBE_MAX_POLLS
        if request.url.path == "/metrics" and SCRAPE_TIMEOUT_HEADER in request.headers:
            looks = max(
                looks, SCRAPE_MAX_POLLS - round((began - (self._unresponsive_since or began)) / POLL_INTERVAL_S)
            )
        if not looks:
            return None
        asking = asyncio.ensure_future(self._forward(request))
        asking.add_done_callback(self._on_probe_done)
        for _ in range(looks):
            await asyncio.wait((asking,), timeout=POLL_INTERVAL_S)
            if asking.done():
                return asking.result()
        self._late_probes.add(asking)  # not cancelled: that would close its connection, which may be the one that lasts
        self._unresponsive_since = self._unresponsive_since or began
        return None

    def _on_probe_done(self, probe: asyncio.Future[httpx.Response]) -> None:
        self._late_probes.discard(probe)
        if not probe.cancelled() and probe.exception() is None:
            self._record_response(probe.result())

    def _record_response(self, response: httpx.Response) -> None:
        self._unresponsive_since = None
        if response.request.url.path == "/health" and response.status_code in (200, 503) and response.content:
            self._cached_health = response.content

    async def _fallback_response(self, path: str) -> Response:
        if path == "/metrics":
            return Response(await self._render_metrics(), media_type=METRICS_CONTENT_TYPE)
        silent_s = time.monotonic() - self._unresponsive_since if self._unresponsive_since else 0.0
        body, is_well = build_fallback_probe(path, self._get_status(), self._cached_health, silent_s)
        return JSONResponse(body, 200 if is_well else 503)

    async def _forward(self, request: httpx.Request) -> httpx.Response:
        while True:
            if not await _wait_for_event(self._connected, FAILOVER_TIMEOUT_S):
                raise httpx.ConnectError("it has died, and no other has taken its place")
            try:
                return await _read_unless_streaming(await self._forward_once(request))
            except httpx.TransportError as error:
                # An order may have been heard before the connection broke: it is not given twice.
                again = isinstance(error, httpx.ConnectError) or request.method in ("GET", "HEAD")
                if not again or not await _wait_for_event(self._disconnected, EXIT_DETECTION_S):
                    raise

    async def _forward_once(self, request: httpx.Request) -> httpx.Response:
        try:
            return await self._client.send(request, stream=True)
        except httpx.ConnectError:
            if request.url.path not in PROBE_PATHS:
                raise
            return await self._persistent_client.send(request)  # read to its end: the next probe needs the connection


async def _read_unless_streaming(response: httpx.Response) -> httpx.Response:
    """Read, unless it is a stream: once a client has its beginning, the next supervisor cannot be asked instead."""
    if "content-length" in response.headers:
        try:
            await response.aread()
        finally:
            await response.aclose()
    return response


async def _wait_for_event(event: asyncio.Event, timeout_s: float) -> bool:
    if not event.is_set():
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(event.wait(), timeout_s)
    return event.is_set()


def _make_client(socket_path: str, limits: httpx.Limits) -> httpx.AsyncClient:
    transport = httpx.AsyncHTTPTransport(uds=socket_path, limits=limits, verify=False)  # no TLS there
    return httpx.AsyncClient(transport=transport, base_url="http://supervisor", timeout=None)


def filter_headers(dropped: frozenset[bytes], headers: Iterable[tuple[bytes, bytes]]) -> Headers:
    """Headers that may go on to the next connection: none of `names`, nor what `Connection` names."""
    found = [(name.lower(), value) for name, value in headers]
    named = {part.strip().lower() for name, value in found if name == b"connection" for part in value.split(b",")}
    return [(name, value) for name, value in found if name not in dropped and name not in named]


async def _read_body(receive: Receive) -> bytes:
    """As much of it as the supervisor needs to see that it is too large. Raises ClientDisconnect."""
    body = b""
    while len(body) <= MAX_BODY_BYTES:
        message = await receive()
        if message["type"] == "http.disconnect":
            raise ClientDisconnect
        body += message.get("body", b"")
        if not message.get("more_body", False):
            break
    return body


async def _relay_response(response: httpx.Response, receive: Receive, send: Send) -> None:
    """Hand the answer on as it comes, for as long as the client is there."""
    writing = asyncio.ensure_future(_send_response(response, send))
    leaving = asyncio.ensure_future(_wait_for_disconnect(receive))
    try:
        await asyncio.wait((writing, leaving), return_when=asyncio.FIRST_COMPLETED)
        if writing.done():
            writing.result()
    finally:
        for task in (writing, leaving):
            task.cancel()
        await asyncio.gather(writing, leaving, return_exceptions=True)


async def _send_response(response: httpx.Response, send: Send) -> None:
    headers = filter_headers(DROPPED_RESPONSE_HEADERS, response.headers.raw)
    await send({"type": "http.response.start", "status": response.status_code, "headers": headers})
    async for chunk in _iter_chunks(response):
        await send({"type": "http.response.body", "body": chunk, "more_body": True})
    await send({"type": "http.response.body", "body": b""})


async def _iter_chunks(response: httpx.Response) -> AsyncIterator[bytes]:
    """A stream that the supervisor breaks off ends."""
    if response.is_stream_consumed:
        yield response.content
        return
    try:
        async for chunk in response.aiter_raw():
            yield chunk
    except httpx.TransportError as error:
        log.warning("control_answer_broken_off", path=response.request.url.path, error=str(error))


async def _wait_for_disconnect(receive: Receive) -> None:
    message: Message = {"type": ""}
    while message["type"] != "http.disconnect":
        message = await receive()
