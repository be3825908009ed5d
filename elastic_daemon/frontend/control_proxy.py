"""How the front end hands control routes on to the supervisor."""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable

import httpx
import structlog
from starlette.requests import ClientDisconnect
from starlette.responses import JSONResponse, Response
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from elastic_daemon.api.control_paths import PROBE_PATHS, SAFE_METHODS, is_control_path
from elastic_daemon.api.error_responses import unavailable
from elastic_daemon.api.routes.order_bodies import MAX_BODY_BYTES
from elastic_daemon.frontend.stand_in import Outlook, stand_in
from elastic_daemon.telemetry.metrics import METRICS_TYPE

log = structlog.get_logger(__name__)

HOP_BY_HOP = frozenset(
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

NOT_ASKED_ON = HOP_BY_HOP | {b"content-length", b"expect"}
"""The body that goes on has a length of its own, and is here already."""

NOT_ANSWERED_ON = HOP_BY_HOP | {b"date", b"server"}
"""The front end's server adds its own."""

ABSENCE_S = 10.0
"""So long a request waits for the supervisor that follows one that has died."""

NOTICE_S = 0.1
"""Within this time of a broken connection it is known whether the supervisor has died."""

KEPT_S = 5.0
"""How long a connection that is not needed stays, but for the one that lasts."""

PROBE_LOOKS, LOOK_S = 7, 0.1
"""So often and so long a probe waits for the supervisor: by default Kubernetes gives it a second. In pieces, since a
stall of this process says nothing about the other."""

PROBES_AT_ONCE = 8
"""Of each path; others wait for their turn. For each request httpx goes through all pairs of its connections, so that
hundreds of them would hold up every client for seconds."""

SCRAPE_LOOKS = 50
"""The same for `/metrics`, since the silence began. Alerts begin anew after a scrape that lacks their series."""

SCRAPER = "x-prometheus-scrape-timeout-seconds"
"""Only who sends this header waits that long. Gateways do not, and take a server whose gauges are late for full."""

INFORM_S = 5.0
"""So old the body of `/health` may be when the supervisor falls silent."""

Headers = list[tuple[bytes, bytes]]


class ControlProxy:
    """ASGI application that sends control paths to the supervisor and everything else to vLLM's application."""

    def __init__(
        self, app: ASGIApp, socket_path: str, own_metrics: Callable[[], Awaitable[str]], outlook: Callable[[], Outlook]
    ) -> None:
        self._app = app
        self._own_metrics, self._outlook = own_metrics, outlook
        self._health = b"{}"
        self._late: set[asyncio.Future[httpx.Response]] = set()
        self._turns = {path: asyncio.Semaphore(PROBES_AT_ONCE) for path in PROBE_PATHS}
        self._silent_since: float | None = None
        self._supervisor = _client(socket_path, httpx.Limits(keepalive_expiry=KEPT_S))
        self._lasting = _client(socket_path, httpx.Limits(max_connections=1, keepalive_expiry=None))
        self._gone, self._there = asyncio.Event(), asyncio.Event()
        self._there.set()

    def supervisor_gone(self) -> None:
        """It has died: requests wait for the next one."""
        self._there.clear()
        self._gone.set()

    async def supervisor_there(self) -> None:
        """Said for each, once it can say how things are."""
        if not self._there.is_set():
            self._gone.clear()
            self._there.set()
            await self.connect()

    async def connect(self) -> None:
        """Open the connection that lasts: probes have it when no other can be made.

        A new one needs a file in the runtime directory, and a descriptor. Neither says anything about the supervisor.
        """
        with contextlib.suppress(httpx.TransportError):
            await self._lasting.get("/livez")

    async def keep_informed(self) -> None:
        """For the time when the supervisor cannot be asked. Until it is cancelled."""
        while True:
            with contextlib.suppress(httpx.TransportError):
                self._note(await self._lasting.get("/health"))
            await asyncio.sleep(INFORM_S)

    async def aclose(self) -> None:
        for asking in self._late:
            asking.cancel()
        await self._supervisor.aclose()
        await self._lasting.aclose()

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] != "http" or not is_control_path(scope["path"]):
            return await self._app(scope, receive, send)
        try:
            asked = self._request(scope, await _body(receive))
        except ClientDisconnect:
            return
        is_probe = scope["path"] in PROBE_PATHS and scope["method"] in SAFE_METHODS
        try:
            async with self._turns[scope["path"]] if is_probe else contextlib.nullcontext():
                answer = await (self._probe(asked) if is_probe else self._ask(asked))
        except httpx.TransportError as error:
            return await unavailable(f"the supervisor does not answer: {error}")(scope, receive, send)
        if answer is None:
            return await (await self._own_answer(scope["path"]))(scope, receive, send)
        try:
            if scope["path"] == "/metrics":
                text = await self._own_metrics() + (await answer.aread()).decode()
                await Response(text, answer.status_code, media_type=METRICS_TYPE)(scope, receive, send)
            else:
                await _relay(answer, receive, send)
        finally:
            await answer.aclose()

    def _request(self, scope: Scope, body: bytes) -> httpx.Request:
        target = scope["path"].encode() + (b"?" + scope["query_string"] if scope["query_string"] else b"")
        url = httpx.URL("http://supervisor").copy_with(raw_path=target)
        return httpx.Request(scope["method"], url, headers=without(NOT_ASKED_ON, scope["headers"]), content=body)

    async def _probe(self, request: httpx.Request) -> httpx.Response | None:
        """None: the supervisor is late with this probe, or still with an earlier one."""
        began, looks = time.monotonic(), 0 if self._late else PROBE_LOOKS
        if request.url.path == "/metrics" and SCRAPER in request.headers:
            looks = max(looks, SCRAPE_LOOKS - round((began - (self._silent_since or began)) / LOOK_S))
        if not looks:
            return None
        asking = asyncio.ensure_future(self._ask(request))
        asking.add_done_callback(self._probed)
        for _ in range(looks):
            await asyncio.wait((asking,), timeout=LOOK_S)
            if asking.done():
                return asking.result()
        self._late.add(asking)  # not cancelled: that would close its connection, which may be the one that lasts
        self._silent_since = self._silent_since or began
        return None

    def _probed(self, asking: asyncio.Future[httpx.Response]) -> None:
        self._late.discard(asking)
        if not asking.cancelled() and asking.exception() is None:
            self._note(asking.result())

    def _note(self, answer: httpx.Response) -> None:
        self._silent_since = None
        if answer.request.url.path == "/health" and answer.status_code in (200, 503) and answer.content:
            self._health = answer.content

    async def _own_answer(self, path: str) -> Response:
        if path == "/metrics":
            return Response(await self._own_metrics(), media_type=METRICS_TYPE)
        silent_s = time.monotonic() - self._silent_since if self._silent_since else 0.0
        body, is_well = stand_in(path, self._outlook(), self._health, silent_s)
        return JSONResponse(body, 200 if is_well else 503)

    async def _ask(self, request: httpx.Request) -> httpx.Response:
        while True:
            if not await _set_within(self._there, ABSENCE_S):
                raise httpx.ConnectError("it has died, and no other has taken its place")
            try:
                return await _whole(await self._ask_once(request))
            except httpx.TransportError as error:
                # An order may have been heard before the connection broke: it is not given twice.
                again = isinstance(error, httpx.ConnectError) or request.method in ("GET", "HEAD")
                if not again or not await _set_within(self._gone, NOTICE_S):
                    raise

    async def _ask_once(self, request: httpx.Request) -> httpx.Response:
        try:
            return await self._supervisor.send(request, stream=True)
        except httpx.ConnectError:
            if request.url.path not in PROBE_PATHS:
                raise
            return await self._lasting.send(request)  # read to its end: the next probe needs the connection


async def _whole(answer: httpx.Response) -> httpx.Response:
    """Read, unless it is a stream: once a client has its beginning, the next supervisor cannot be asked instead."""
    if "content-length" in answer.headers:
        try:
            await answer.aread()
        finally:
            await answer.aclose()
    return answer


async def _set_within(event: asyncio.Event, seconds: float) -> bool:
    if not event.is_set():
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(event.wait(), seconds)
    return event.is_set()


def _client(socket_path: str, limits: httpx.Limits) -> httpx.AsyncClient:
    transport = httpx.AsyncHTTPTransport(uds=socket_path, limits=limits, verify=False)  # no TLS there
    return httpx.AsyncClient(transport=transport, base_url="http://supervisor", timeout=None)


def without(names: frozenset[bytes], headers: Iterable[tuple[bytes, bytes]]) -> Headers:
    """Headers that may go on to the next connection: none of `names`, nor what `Connection` names."""
    found = [(name.lower(), value) for name, value in headers]
    named = {part.strip().lower() for name, value in found if name == b"connection" for part in value.split(b",")}
    return [(name, value) for name, value in found if name not in names and name not in named]


async def _body(receive: Receive) -> bytes:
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


async def _relay(answer: httpx.Response, receive: Receive, send: Send) -> None:
    """Hand the answer on as it comes, for as long as the client is there."""
    writing = asyncio.ensure_future(_write(answer, send))
    leaving = asyncio.ensure_future(_until_gone(receive))
    try:
        await asyncio.wait((writing, leaving), return_when=asyncio.FIRST_COMPLETED)
        if writing.done():
            writing.result()
    finally:
        for task in (writing, leaving):
            task.cancel()
        await asyncio.gather(writing, leaving, return_exceptions=True)


async def _write(answer: httpx.Response, send: Send) -> None:
    headers = without(NOT_ANSWERED_ON, answer.headers.raw)
    await send({"type": "http.response.start", "status": answer.status_code, "headers": headers})
    async for chunk in _chunks(answer):
        await send({"type": "http.response.body", "body": chunk, "more_body": True})
    await send({"type": "http.response.body", "body": b""})


async def _chunks(answer: httpx.Response) -> AsyncIterator[bytes]:
    """A stream that the supervisor breaks off ends."""
    if answer.is_stream_consumed:
        yield answer.content
        return
    try:
        async for chunk in answer.aiter_raw():
            yield chunk
    except httpx.TransportError as error:
        log.warning("control_answer_broken_off", path=answer.request.url.path, error=str(error))


async def _until_gone(receive: Receive) -> None:
    message: Message = {"type": ""}
    while message["type"] != "http.disconnect":
        message = await receive()
