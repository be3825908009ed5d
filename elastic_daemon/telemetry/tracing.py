"""OpenTelemetry tracing: a span per request, with a child span per attempt that links to the previous attempt.

The middleware passes the request span on in `traceparent`, as if the client had sent it. vLLM's `llm_request` span and
the attempt spans thus become its children in any process. This module is imported only if an endpoint is set.
"""

import threading
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass
from typing import Any

from opentelemetry import trace
from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from elastic_daemon.telemetry.trace_settings import FAILURE_REASONS

TRACER_NAME = "elastic_daemon"
FLUSH_TIMEOUT_S = 2.0
PROPAGATOR = TraceContextTextMapPropagator()
TRACE_HEADERS = (b"traceparent", b"tracestate")


@dataclass
class _Attempt:
    span: trace.Span
    number: int
    tokens: int = 0


class AttemptTracer:
    """Records a span for each attempt to run a request on a rank."""

    def __init__(self, provider: trace.TracerProvider | None = None) -> None:
        self._tracer = trace.get_tracer(TRACER_NAME, tracer_provider=provider)
        self._open: dict[str, _Attempt] = {}
        self._previous: dict[str, tuple[int, trace.SpanContext]] = {}

    def begin(self, request_id: str, rank: int, epoch: int, tokens: int, headers: Mapping[str, str] | None) -> None:
        """Start an attempt. `tokens` were already delivered, and `headers` carry the request's trace context."""
        number, previous = self._previous.pop(request_id, (0, None))
        span = self._tracer.start_span(
            "attempt",
            context=PROPAGATOR.extract(dict(headers or {})),
            links=[trace.Link(previous, {"elastic.link": "previous attempt"})] if previous is not None else None,
            attributes={
                "elastic.attempt": number + 1,
                "elastic.rank": rank,
                "elastic.epoch": epoch,
                "elastic.tokens_before": tokens,
                "gen_ai.request.id": request_id,
            },
        )
        self._open[request_id] = _Attempt(span, number + 1)

    def add_tokens(self, request_id: str, count: int) -> None:
        if (attempt := self._open.get(request_id)) is not None:
            attempt.tokens += count

    def end(self, request_id: str, reason: str) -> None:
        """End a request's last attempt. Repeated calls do nothing."""
        self._end_attempt(request_id, reason)
        self._previous.pop(request_id, None)

    def interrupt(self, request_ids: Iterable[str], reason: str) -> None:
        """End the current attempts of requests that may be retried."""
        for request_id in request_ids:
            if (attempt := self._end_attempt(request_id, reason)) is not None:
                self._previous[request_id] = attempt.number, attempt.span.get_span_context()

    @staticmethod
    def flush() -> None:
        """Export pending spans before the process exits. This uses a thread, as OpenTelemetry ignores its timeout."""
        force_flush: Any = getattr(trace.get_tracer_provider(), "force_flush", None)
        if force_flush is not None:
            thread = threading.Thread(target=force_flush, daemon=True)
            thread.start()
            thread.join(FLUSH_TIMEOUT_S)

    def _end_attempt(self, request_id: str, reason: str) -> _Attempt | None:
        attempt = self._open.pop(request_id, None)
        if attempt is not None:
            attempt.span.set_attributes({"elastic.ended": reason, "elastic.tokens": attempt.tokens})
            if reason in FAILURE_REASONS:
                attempt.span.set_status(trace.StatusCode.ERROR, reason)
            attempt.span.end()
        return attempt


class RequestSpanMiddleware:
    """ASGI middleware that starts a span for each POST, as a child of the client's `traceparent` if there is one."""

    def __init__(self, app: ASGIApp, routes: Collection[str], provider: trace.TracerProvider | None = None) -> None:
        """Only paths in `routes` appear in span names, so that clients cannot create unlimited names."""
        self._app = app
        self._tracer = trace.get_tracer(TRACER_NAME, tracer_provider=provider)
        self._routes = routes

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] != "http" or scope["method"] != "POST":
            return await self._app(scope, receive, send)
        incoming = {name.decode(): value.decode("latin-1") for name, value in scope["headers"] if name in TRACE_HEADERS}
        path = scope["path"]
        span = self._tracer.start_span(
            f"POST {path}" if path in self._routes else "POST",
            context=PROPAGATOR.extract(incoming),
            kind=trace.SpanKind.SERVER,
            attributes={"http.request.method": "POST", "url.path": path, "url.scheme": scope["scheme"]},
        )
        carrier: dict[str, str] = {}
        PROPAGATOR.inject(carrier, trace.set_span_in_context(span))
        headers = [(name, value) for name, value in scope["headers"] if name not in TRACE_HEADERS]
        headers += [(name.encode(), value.encode("latin-1")) for name, value in carrier.items()]

        async def record_status(message: Message) -> None:
            if message["type"] == "http.response.start":
                span.set_attribute("http.response.status_code", message["status"])
                if message["status"] >= 500:
                    span.set_status(trace.StatusCode.ERROR)
            await send(message)

        with trace.use_span(span, end_on_exit=True):
            await self._app({**scope, "headers": headers}, receive, record_status)
