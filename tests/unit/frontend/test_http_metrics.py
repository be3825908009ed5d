"""HTTP metrics have the same names and labels as in vLLM's server."""

import asyncio
import contextlib
import re

import pytest
from prometheus_client import CollectorRegistry
from prometheus_fastapi_instrumentator.metrics import Info, default
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from elastic_daemon.frontend.middleware.http_metrics import HttpMetrics

ROUTES = [Route(path, Response()) for path in ("/v1/completions", "/v1/responses/{response_id}", "/load")]


def recorded_labels(app, path="/v1/completions"):
    """Send one request, and return the (handler, status) labels that were recorded."""
    registry = CollectorRegistry()
    scope = {"type": "http", "method": "POST", "path": path, "headers": [(b"content-length", b"7")]}
    with contextlib.suppress(ZeroDivisionError):
        asyncio.run(HttpMetrics(app, ROUTES, "/root", registry)(scope, None, noop))
    samples = [sample for family in registry.collect() for sample in family.samples]
    return [(s.labels["handler"], s.labels["status"]) for s in samples if s.name == "http_requests_total" and s.value]


async def noop(*_):
    pass


async def fail(*_):
    raise ZeroDivisionError


@pytest.mark.parametrize(
    ("path", "handlers"),
    [
        ("/v1/completions", ["/v1/completions"]),
        ("/root/v1/completions", ["/v1/completions"]),
        ("/v1/responses/resp_17", ["/v1/responses/{response_id}"]),
        ("/v1/anything", ["none"]),
        ("/load", []),
    ],
)
def test_request_is_labeled_with_its_route(path, handlers):
    assert recorded_labels(Response(), path) == [(handler, "2xx") for handler in handlers]


@pytest.mark.parametrize("app", [Response(status_code=503), fail])
def test_rejection_and_exception_count_as_5xx(app):
    assert recorded_labels(app) == [("/v1/completions", "5xx")]


async def test_same_series_and_sizes_as_the_library():
    ours, theirs, response = CollectorRegistry(), CollectorRegistry(), Response("four")
    scope = {"type": "http", "method": "GET", "path": "/v1/completions", "headers": [(b"content-length", b"7")]}
    app, record = HttpMetrics(response, [Route(scope["path"], noop)], "", ours), default(registry=theirs)
    for _ in range(2):
        await app(scope, None, noop)
        record(Info(Request(scope), response, "GET", scope["path"], "2xx", 0.0))

    def read(registry):
        samples = [sample for family in registry.collect() for sample in family.samples]
        return [(s.name, s.labels, None if re.search("created|seconds_[bs]", s.name) else s.value) for s in samples]

    assert read(ours) == read(theirs)


def test_disconnect_is_not_recorded():
    assert recorded_labels(noop) == []
