"""ASGI middleware that admits, holds or rejects a request, according to what its route needs."""

import contextlib
import time
from collections.abc import Awaitable, Callable, Collection
from contextvars import ContextVar
from dataclasses import dataclass, field
from http import HTTPStatus
from typing import Any

from pydantic import TypeAdapter, ValidationError
from starlette.datastructures import Headers, MutableHeaders
from starlette.requests import ClientDisconnect
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from elastic_daemon.api.body_budget import Body, BodyBudget
from elastic_daemon.api.error_responses import RejectedError, bad_request, too_large, unavailable
from elastic_daemon.api.route_policy import RoutePolicy, get_route_policy
from elastic_daemon.frontend.middleware.hold_gate import ARRIVAL_TIME, HoldGate
from elastic_daemon.frontend.middleware.json_body import (
    IS_LARGE_BODY,
    PARSED_BODY_KEY,
    JsonLimits,
    JsonScanner,
    describe_context_overflow,
    parse_json,
)
from elastic_daemon.frontend.middleware.keep_alive import KeepAliveSender
from elastic_daemon.frontend.requests.admission import (
    DEFAULT_RETRY_AFTER_S,
    AdmissionLimits,
    AdmissionQueue,
    count_engine_requests,
    get_current_request,
)

IS_RESUMED = ContextVar("IS_RESUMED", default=False)
"""Whether a gateway has sent the current request with a journal."""

PRIORITY_HEADER = "X-Vllm-Priority"
DEFAULT_PRIORITY = 0
NO_LIMITS = AdmissionLimits(max_waiting=1 << 30, queue_timeout_s=1e9)

_BOOL, _INT = TypeAdapter(bool), TypeAdapter(int)


@dataclass(frozen=True)
class GateOptions:
    root_path: str | None = None
    json_limits: JsonLimits = field(default_factory=JsonLimits)
    use_priority: bool = False
    keep_alive_s: float | None = None


def read_priority(policy: RoutePolicy, headers: Headers, content: Any) -> int:
    """Return the priority that vLLM will give to a request, limited to 64 bits."""
    priority = _read_field(content, "priority", _INT, DEFAULT_PRIORITY) if policy.priority_field else DEFAULT_PRIORITY
    if policy.priority_header:
        with contextlib.suppress(KeyError, ValueError):
            priority = int(headers[PRIORITY_HEADER])
    return min(max(priority, -(1 << 63)), (1 << 63) - 1)


def _read_field[T](content: Any, name: str, adapter: TypeAdapter[T], default: T) -> T:
    """Convert a field as vLLM's request models do. They also report an invalid value."""
    if isinstance(content, dict) and name in content:
        with contextlib.suppress(ValidationError):
            return adapter.validate_python(content[name])
    return default


class AdmissionGate:
    """Queues and holds requests that start generation, and limits all bodies. `limits` may be replaced.

    A request is rejected before its body is read if it would wait too long, unless the body may have a priority. It is
    rejected afterwards unless all its prompts and choices fit in the queue. `fail_requests` fails the engine requests
    of a displaced request.
    """

    def __init__(
        self,
        app: ASGIApp,
        queue: AdmissionQueue,
        limits: AdmissionLimits,
        hold_gate: HoldGate,
        options: GateOptions,
        fail_requests: Callable[[Collection[str]], object],
    ) -> None:
        self._app, self._queue, self._hold_gate, self._options = app, queue, hold_gate, options
        self._fail_requests = fail_requests
        self.limits = limits
        self.budget = BodyBudget()

    def rejection_reason(self) -> str | None:
        """Return why a request with the default priority would be rejected, or None."""
        return self._queue.rejection_reason(self.limits, time.monotonic(), DEFAULT_PRIORITY)

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] != "http":
            return await self._app(scope, receive, send)
        ARRIVAL_TIME.set(time.monotonic())
        policy = get_route_policy(scope["method"], scope["path"], self._options.root_path)
        stream = None
        if policy.can_stream and self._options.keep_alive_s is not None:
            send = stream = KeepAliveSender(send, self._options.keep_alive_s, policy.error_format)
        try:
            if policy.needs_rank:
                await self._serve_generation(policy, scope, receive, send, stream)
            elif scope["method"] == "POST":
                with self.budget.open(receive) as body:
                    await self._read_body(body)
                    scope = _with_parsed_body(scope, body)
                    self._count_requests(scope.get(PARSED_BODY_KEY))
                    await self._call_app(scope, body, receive, send)
            else:
                await self._app(scope, receive, send)
        except RejectedError as error:
            await error.response(scope, receive, send)
        except ClientDisconnect:
            pass
        finally:
            if stream is not None:
                stream.close()

    async def _serve_generation(
        self, policy: RoutePolicy, scope: Scope, receive: Receive, send: Send, stream: KeepAliveSender | None
    ) -> None:
        queue, hold_gate, now = self._queue, self._hold_gate, time.monotonic()
        if not self._options.use_priority and (retry_s := queue.check_admission(self._get_limits(), now)) is not None:
            message = f"{queue.total_waiting} requests are already waiting: retry in {retry_s} s"
            raise RejectedError(unavailable(message, retry_s))
        finish = queue.start_http_request(now, self._fail_requests, admitted=not self._options.use_priority)

        async def hold_unread() -> None:
            """During an outage, room is freed only when it ends, so the hold timeout applies."""
            if not hold_gate.is_serving():
                self._reserve(policy, scope)
                await hold_gate.wait_until_serving()

        try:
            with self.budget.open(receive) as body:
                await self._read_body(body, hold_unread)
                parsed_scope = _with_parsed_body(scope, body)
                self._reserve(policy, parsed_scope)
                if not hold_gate.is_serving():
                    is_stream = _read_field(parsed_scope.get(PARSED_BODY_KEY), "stream", _BOOL, False)
                    del parsed_scope  # a parsed body can take many times the memory of its bytes
                    await hold_gate.hold(receive, stream if is_stream else None)
                    parsed_scope = _with_parsed_body(scope, body)
                request = get_current_request()
                body.is_processed = lambda: request.has_tokens or not request.unsubmitted
                send = _add_retry_after(send) if self._options.use_priority else send
                await self._call_app(parsed_scope, body, receive, send)
        finally:
            finish()

    def _get_limits(self) -> AdmissionLimits:
        """A resumed request was admitted before, and its client has a part of the response."""
        return NO_LIMITS if IS_RESUMED.get() else self.limits

    def _call_app(self, scope: Scope, body: Body, receive: Receive, send: Send) -> Awaitable[None]:
        send = _release_on_response(body, send) if body.is_counted else send
        return self._app(scope, _replay_body(body.take(), receive), send)

    def _reserve(self, policy: RoutePolicy, scope: Scope) -> None:
        content = scope.get(PARSED_BODY_KEY)
        count = self._count_requests(content)
        priority = read_priority(policy, Headers(scope=scope), content) if self._options.use_priority else None
        if (retry_s := self._queue.reserve_batch(count, self._get_limits(), time.monotonic(), priority)) is not None:
            others = self._queue.total_waiting - (priority is None)
            message = f"{others} requests are already waiting, and this one adds {count}: retry in {retry_s} s"
            raise RejectedError(unavailable(message, retry_s))

    def _count_requests(self, content: Any) -> int:
        if (count := count_engine_requests(content)) > (limit := self.limits.max_waiting):
            message = f"the prompts and choices add up to {count} requests, but at most {limit} can wait"
            raise RejectedError(bad_request(message))
        return count

    async def _read_body(self, body: Body, before_pause: Callable[[], Awaitable[None]] | None = None) -> None:
        """Reject a body that exceeds the JSON limits while it arrives, because parsing it would stall all clients."""
        scanner, limits = JsonScanner(), self._options.json_limits

        def scan(chunk: bytes) -> int:
            scanner.feed(chunk)
            if scanner.max_depth > limits.depth:
                raise RejectedError(too_large(f"lists and objects are nested more than {limits.depth} deep"))
            if (violation := scanner.find_violation(limits)) is not None:
                raise RejectedError(bad_request(describe_context_overflow(limits.context, violation)))
            return scanner.values

        await body.read(scan, before_pause)
        IS_LARGE_BODY.set(scanner.is_large)


def _release_on_response(body: Body, send: Send) -> Send:
    """A client that does not read its response must not keep its room."""

    def release_and_send(message: Message) -> Awaitable[None]:
        body.release()
        return send(message)

    return release_and_send


def _add_retry_after(send: Send) -> Send:
    """Add the header to the 503 of a displaced request, which vLLM's error handler builds."""

    def send_with_header(message: Message) -> Awaitable[None]:
        if message.get("status") == HTTPStatus.SERVICE_UNAVAILABLE:
            MutableHeaders(scope=message).setdefault("Retry-After", str(DEFAULT_RETRY_AFTER_S))
        return send(message)

    return send_with_header


def _with_parsed_body(scope: Scope, body: Body) -> Scope:
    try:
        return {**scope, PARSED_BODY_KEY: parse_json(body.join())}
    except (ValueError, RecursionError):  # the route reports the error
        return scope


def _replay_body(body: bytes, receive: Receive) -> Receive:
    """Return an ASGI `receive` that first returns `body`, which was already read."""
    messages: list[Message] = [{"type": "http.request", "body": body, "more_body": False}]

    async def replay() -> Message:
        return messages.pop() if messages else await receive()

    return replay
