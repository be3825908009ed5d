"""Request spans, their attempt spans, and the links between attempts."""

import threading
import time
from collections.abc import Callable
from typing import Any

import httpx
import pytest
from opentelemetry.sdk.trace import ReadableSpan, TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from starlette.applications import Starlette
from starlette.requests import Request
from starlette.responses import PlainTextResponse
from starlette.routing import Route

from elastic_daemon.telemetry.trace_settings import MOVED, RANK_LOST, resolve_traces_endpoint
from elastic_daemon.telemetry.tracing import AttemptTracer, RequestSpanMiddleware
from tests.support.timing import SLACK_S

PARENT = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01"
TRACE_ID = 0x0AF7651916CD43DD8448EB211C80319C


class SpanCollector:
    def __init__(self) -> None:
        self.provider = TracerProvider()
        self._exporter = InMemorySpanExporter()
        self.provider.add_span_processor(SimpleSpanProcessor(self._exporter))

    @property
    def spans(self) -> list[ReadableSpan]:
        return list(self._exporter.get_finished_spans())


@pytest.fixture
def collector() -> SpanCollector:
    return SpanCollector()


def _attributes(span: ReadableSpan) -> dict[str, Any]:
    return dict(span.attributes or {})


def test_attempts_of_a_request_are_linked(collector: SpanCollector) -> None:
    tracer = AttemptTracer(collector.provider)
    headers = {"traceparent": PARENT}
    tracer.begin("r", 2, 1, 0, headers)
    tracer.add_tokens("r", 3)
    tracer.interrupt(["r", "unknown"], RANK_LOST)
    tracer.begin("r", 0, 2, 3, headers)
    tracer.add_tokens("r", 1)
    tracer.interrupt(["r"], MOVED)
    tracer.begin("r", 1, 2, 4, headers)
    tracer.add_tokens("r", 2)
    tracer.end("r", "length")
    first, second, third = collector.spans
    assert [_attributes(span)["elastic.attempt"] for span in collector.spans] == [1, 2, 3]
    assert [_attributes(span)["elastic.rank"] for span in collector.spans] == [2, 0, 1]
    assert [_attributes(span)["elastic.epoch"] for span in collector.spans] == [1, 2, 2]
    assert [_attributes(span)["elastic.ended"] for span in collector.spans] == [RANK_LOST, MOVED, "length"]
    assert [_attributes(span)["elastic.tokens"] for span in collector.spans] == [3, 1, 2]
    assert [_attributes(span)["elastic.tokens_before"] for span in collector.spans] == [0, 3, 4]
    assert [span.status.is_ok for span in collector.spans] == [False, True, True]
    assert not first.links
    assert [link.context.span_id for link in second.links] == [first.context.span_id]
    assert [link.context.span_id for link in third.links] == [second.context.span_id]
    assert {span.context.trace_id for span in collector.spans} == {TRACE_ID}
    assert {span.parent.span_id for span in collector.spans if span.parent} == {0xB7AD6B7169203331}


def test_ended_request_leaves_no_state(collector: SpanCollector) -> None:
    tracer = AttemptTracer(collector.provider)
    tracer.begin("r", 0, 1, 0, None)
    tracer.interrupt(["r"], RANK_LOST)
    tracer.end("r", "aborted")  # between attempts
    tracer.end("r", "aborted")
    tracer.add_tokens("r", 1)
    tracer.begin("r", 0, 1, 0, None)  # a new request with the same id
    tracer.end("r", "stop")
    assert [_attributes(span)["elastic.attempt"] for span in collector.spans] == [1, 1]
    assert not collector.spans[1].links
    assert tracer._open == tracer._previous == {}


def _client(app: Callable[..., Any], collector: SpanCollector) -> httpx.AsyncClient:
    transport = httpx.ASGITransport(
        RequestSpanMiddleware(app, {"/v1/completions"}, collector.provider), raise_app_exceptions=False
    )
    return httpx.AsyncClient(transport=transport, base_url="http://daemon")


async def _echo_traceparent(scope: Any, receive: Any, send: Any) -> None:
    """Respond with the received traceparent header."""
    request = Request(scope, receive)
    status = int(request.query_params.get("status", 200))
    await PlainTextResponse(request.headers.get("traceparent", ""), status)(scope, receive, send)


async def test_request_span_is_forwarded_as_traceparent(collector: SpanCollector) -> None:
    async with _client(_echo_traceparent, collector) as client:
        forwarded = (await client.post("/v1/completions", headers={"traceparent": PARENT, "tracestate": "a=b"})).text
        alone = (await client.post("/v1/completions?status=503")).text
    with_client, without = collector.spans
    assert forwarded == f"00-{TRACE_ID:032x}-{with_client.context.span_id:016x}-01"
    assert with_client.parent is not None and with_client.parent.span_id == 0xB7AD6B7169203331
    assert with_client.context.trace_state.get("a") == "b"
    assert _attributes(with_client)["http.response.status_code"] == 200
    assert without.parent is None and alone.split("-")[1] == f"{without.context.trace_id:032x}"
    assert not without.status.is_ok


async def test_only_known_routes_appear_in_span_names(collector: SpanCollector) -> None:
    """Tracing backends index spans by name, and a vulnerability scanner tries thousands of paths."""
    app = Starlette(routes=[Route("/v1/completions", lambda _: PlainTextResponse(""), methods=["POST"])])
    busy = False

    async def gated(scope: Any, receive: Any, send: Any) -> None:
        await (PlainTextResponse("later", 503) if busy else app)(scope, receive, send)

    async with _client(gated, collector) as client:
        for path in ("/v1/completions", "/wp-login.php", "/v1/completions/7"):
            await client.post(path)
        busy = True
        await client.post("/v1/completions")
    assert [span.name for span in collector.spans] == ["POST /v1/completions", "POST", "POST", "POST /v1/completions"]
    assert [_attributes(span)["url.path"] for span in collector.spans][1] == "/wp-login.php"
    assert {_attributes(span)["url.scheme"] for span in collector.spans} == {"http"}


def test_flush_is_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    """OpenTelemetry ignores the timeout that is passed to it."""
    released, provider = threading.Event(), TracerProvider()
    monkeypatch.setattr(provider, "force_flush", lambda *_: released.wait(60))
    monkeypatch.setattr("elastic_daemon.telemetry.tracing.trace.get_tracer_provider", lambda: provider)
    monkeypatch.setattr("elastic_daemon.telemetry.tracing.FLUSH_TIMEOUT_S", 0.05)
    started = time.monotonic()
    AttemptTracer(provider).flush()
    assert time.monotonic() - started < SLACK_S
    released.set()


async def test_get_requests_have_no_span(collector: SpanCollector) -> None:
    async with _client(_echo_traceparent, collector) as client:
        assert (await client.get("/v1/models", headers={"traceparent": PARENT})).text == PARENT
    assert collector.spans == []


async def test_failed_request_ends_its_span(collector: SpanCollector) -> None:
    async def failing(scope: Any, receive: Any, send: Any) -> None:
        raise ValueError("no")

    async with _client(failing, collector) as client:
        assert (await client.post("/v1/completions")).status_code == 500
    (span,) = collector.spans
    assert not span.status.is_ok


@pytest.mark.parametrize(
    ("environment", "endpoint"),
    [
        ({}, None),
        ({"OTEL_EXPORTER_OTLP_TRACES_ENDPOINT": "http://a:1/t"}, "http://a:1/t"),
        ({"OTEL_EXPORTER_OTLP_ENDPOINT": "http://a:4317"}, "http://a:4317"),
        (
            {"OTEL_EXPORTER_OTLP_ENDPOINT": "http://a:4318/", "OTEL_EXPORTER_OTLP_PROTOCOL": "http/protobuf"},
            "http://a:4318/v1/traces",
        ),
        ({"OTEL_EXPORTER_OTLP_ENDPOINT": "http://a:4317", "OTEL_SDK_DISABLED": "true"}, None),
        ({"OTEL_EXPORTER_OTLP_ENDPOINT": "http://a:4317", "OTEL_TRACES_EXPORTER": "none"}, None),
    ],
    ids=str,
)
def test_endpoint_from_otel_variables(environment: dict[str, str], endpoint: str | None) -> None:
    assert resolve_traces_endpoint(environment) == endpoint
    if "OTEL_EXPORTER_OTLP_PROTOCOL" in environment:
        assert environment["OTEL_EXPORTER_OTLP_TRACES_PROTOCOL"] == "http/protobuf", "vLLM reads only this variable"
