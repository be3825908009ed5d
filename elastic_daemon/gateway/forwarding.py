"""The ASGI application that reads a client's request, and has a daemon serve it."""

import asyncio
import time
from collections.abc import Callable
from functools import partial
from http import HTTPStatus
from typing import Final

from starlette.requests import ClientDisconnect
from starlette.responses import Response
from starlette.types import Message, Receive, Scope, Send

from elastic_daemon.api.access_log import LOG_FIELDS
from elastic_daemon.api.body_budget import SMALL_BODY_BYTES, BodyBudget
from elastic_daemon.api.error_responses import RejectedError, bad_request, unavailable
from elastic_daemon.api.paths import SAFE_METHODS, is_control_path, is_mutating_request
from elastic_daemon.api.route_policy import ErrorFormat, RoutePolicy, get_route_policy
from elastic_daemon.gateway.config import GatewayConfig
from elastic_daemon.gateway.decisions.protocol import Demand, Kind
from elastic_daemon.gateway.demand import Conversations, read_fields, read_name
from elastic_daemon.gateway.events import GatewayEvents
from elastic_daemon.gateway.exchange import Exchange, Exchanges, Outgoing
from elastic_daemon.gateway.fleet_routes import Answer, merge_models, report_health
from elastic_daemon.gateway.headers import make_upstream_headers
from elastic_daemon.gateway.keys import KnownKeys, digest_credentials
from elastic_daemon.gateway.memory import REQUEST_BYTES, Retention, divide_memory
from elastic_daemon.gateway.metrics import Metrics
from elastic_daemon.gateway.reply import Reply

CYCLE: Final = "elastic_cycle"
"""The key of uvicorn's object for a request, in its ASGI state."""
KEY_CHECK_PATH: Final = b"/version"
"""It needs the same key as inference, and costs nothing."""
KEY_CHECK_TIMEOUT_S: Final = 30.0
"""An unread request cannot get keep-alive comments, so it must end before a proxy gives up on it."""
MODELS_PATH, RESPONSES_PATH = "/v1/models", "/v1/responses/"


class Forwarding:
    """`root_path` is that of the daemons, and may be replaced."""

    def __init__(self, config: GatewayConfig, metrics: Metrics, events: GatewayEvents) -> None:
        uploads, running, self.stranger_bytes = divide_memory(config.max_memory_bytes, config.max_body_bytes)
        self.exchanges = Exchanges(config, metrics, Retention(running))
        self.uploads = BodyBudget(uploads, copies=1)
        self.root_path: str | None = None
        self._events = events
        self.in_flight, self._has_own_probes = 0, config.has_own_probes
        self._metrics, self._keys, self._conversations = metrics, KnownKeys(self.stranger_bytes), Conversations()

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        policy = get_route_policy(scope["method"], scope["path"], self.root_path)
        credentials = digest_credentials(scope["headers"])
        self._metrics.count("requests_total", amount=policy.is_known)
        self.in_flight += policy.is_known
        try:
            if self._keys.is_known(credentials):
                await self._serve(policy, credentials, scope, receive, send, lambda: None)
            else:
                async with self._keys.admit_stranger() as on_checked:
                    await self._serve(policy, credentials, scope, receive, send, on_checked)
        except RejectedError as error:
            self._metrics.count("requests_refused_total", amount=error.response.status_code >= 500)
            cycle = scope["state"][CYCLE]
            if cycle.response_started:  # a stream that waited
                cycle.disconnected = True
                return cycle.transport.close()
            await error.response(scope, receive, send)
        except ClientDisconnect:
            pass
        finally:
            self.in_flight -= policy.is_known

    async def _serve(
        self,
        policy: RoutePolicy,
        credentials: bytes,
        scope: Scope,
        receive: Receive,
        send: Send,
        on_checked: Callable[[], object],
    ) -> None:
        started_at, memory = time.monotonic(), self.exchanges.memory
        headers = dict(scope["headers"])
        method, path, daemons = scope["method"], scope["path"], self.exchanges.dispatcher.daemons
        if is_mutating_request(method, path) and len(daemons) > 1:  # no gateway could change all of them or none
            raise RejectedError(bad_request("this gateway has several daemons: send the change to each of them"))
        if path == "/health" and method in SAFE_METHODS and self._has_own_probes:
            health = await report_health(self.exchanges, self._events, partial(self._fetch, scope, b"/health"))
            return await health(scope, receive, send)
        if _may_upload_much(headers) and not self._is_trusted(credentials):
            check = await self._check_key(credentials, scope)
            if check.status_code in (HTTPStatus.UNAUTHORIZED, HTTPStatus.FORBIDDEN, HTTPStatus.SERVICE_UNAVAILABLE):
                return await check(scope, receive, send)
            on_checked()
        if policy.is_known and path.endswith(MODELS_PATH):
            merged = await merge_models(self.exchanges, partial(self._fetch, scope, _get_target(scope)))
            if merged is not None:
                return await merged(scope, receive, send)
        with self.uploads.open(receive) as body:
            await body.read()
            required = REQUEST_BYTES + (0 if body.is_counted else body.size)
            outgoing = Outgoing(method, _get_target(scope), make_upstream_headers(scope), body.take())
            demand = self._read_demand(policy, scope, headers, outgoing)
            if not memory.require(required):
                raise RejectedError(unavailable("the gateway has no memory for another request (see --max-memory)"))

            def on_taken() -> None:
                nonlocal required
                body.release()
                memory.require(REQUEST_BYTES - required)
                required = REQUEST_BYTES

            reply = Reply(scope["state"][CYCLE], send, policy.error_format)
            exchange = Exchange(self.exchanges, demand, outgoing, reply, on_checked, on_taken)
            try:
                await exchange.run()
            finally:
                memory.require(-required)
                if policy.is_known:
                    self._keys.on_response(credentials, exchange.status)
                    self._record(scope, demand, exchange, started_at)

    async def _check_key(self, credentials: bytes, scope: Scope) -> Response:
        try:
            async with asyncio.timeout(KEY_CHECK_TIMEOUT_S):
                check, _ = await self._fetch(scope, KEY_CHECK_PATH, Demand(Kind.QUERY))
        except TimeoutError:
            return unavailable(f"no daemon could check the request's key for {KEY_CHECK_TIMEOUT_S:g} s")
        self._keys.on_response(credentials, check.status_code)
        return check

    def _is_trusted(self, credentials: bytes) -> bool:
        """While no daemon can check a key, its last answer counts."""
        daemons = self.exchanges.dispatcher.daemons.values()
        return self._keys.is_fresh(credentials) or (
            self._keys.is_known(credentials) and not any(one.status and one.weight for one in daemons)
        )

    def _read_demand(
        self, policy: RoutePolicy, scope: Scope, headers: dict[bytes, bytes], outgoing: Outgoing
    ) -> Demand:
        method, path = scope["method"], scope["path"]
        if not policy.is_known:
            is_harmless = method in SAFE_METHODS or (is_control_path(path) and not is_mutating_request(method, path))
            return Demand(Kind.CONTROL, is_repeatable=is_harmless)
        fields = read_fields(outgoing.body)
        outgoing.wants_stream = policy.can_stream and bytes(memoryview(fields.stream)[:5]) == b"true"
        stored_id = read_name(fields.previous_response_id) if policy.error_format is ErrorFormat.RESPONSES else None
        if RESPONSES_PATH in path and not path.endswith("/render"):
            stored_id = path.partition(RESPONSES_PATH)[2].partition("/")[0]
        has_choice = len(self.exchanges.dispatcher.daemons) > 1 and policy.needs_rank
        conversation = self._conversations.identify(fields, headers) if has_choice else b""
        kind = Kind.GENERATION if policy.needs_rank else Kind.QUERY
        return Demand(kind, read_name(fields.model), conversation, stored_id, len(outgoing.body))

    def _record(self, scope: Scope, demand: Demand, exchange: Exchange, started_at: float) -> None:
        url = None if exchange.daemon is None else exchange.daemon.url
        fields = {"model": demand.model, "upstream": url, "moves": exchange.moves}
        scope["state"][LOG_FIELDS] = fields | {"request_id": exchange.request_id, "status": exchange.status}
        if url is not None and exchange.status:
            self._metrics.count("upstream_requests_total", url, str(exchange.status))
            if demand.kind is Kind.GENERATION and exchange.first_data_at is not None:
                self._metrics.observe("upstream_first_byte_seconds", url, exchange.first_data_at - started_at)
                self._metrics.observe("upstream_request_seconds", url, time.monotonic() - started_at)

    async def _fetch(self, scope: Scope, target: bytes, demand: Demand) -> Answer:
        """GET a route with the client's headers, for the gateway's own use. Raise ClientDisconnect."""
        messages: list[Message] = []

        async def collect(message: Message) -> None:
            messages.append(message)

        reply = Reply(cycle := scope["state"][CYCLE], collect, ErrorFormat.OPENAI)
        exchange = Exchange(self.exchanges, demand, Outgoing("GET", target, make_upstream_headers(scope)), reply)
        try:
            await exchange.run()
        finally:
            cycle.message_event.set()  # the reply has cleared it, but it may also have announced the client's body
        if cycle.disconnected:
            raise ClientDisconnect
        response = Response(b"".join(message["body"] for message in messages[1:]), messages[0]["status"])
        response.raw_headers = list(messages[0]["headers"])
        return Answer(response, exchange.daemon)


def _may_upload_much(headers: dict[bytes, bytes]) -> bool:
    """The parser has checked the length."""
    is_large = int(headers.get(b"content-length", 0)) >= SMALL_BODY_BYTES
    return is_large or b"transfer-encoding" in headers or b"expect" in headers


def _get_target(scope: Scope) -> bytes:
    return b"?".join(filter(None, (scope["raw_path"], scope["query_string"])))
