"""Requests are counted under the names and labels that they have in vLLM's server."""

import asyncio
import contextlib

import pytest
from prometheus_client import CollectorRegistry
from prometheus_fastapi_instrumentator.metrics import default
from starlette.responses import Response
from starlette.routing import Route

from elastic_daemon.frontend.middleware.http_metrics import HttpMetrics

ROUTES = [Route(path, Response()) for path in ("/v1/completions", "/v1/responses/{response_id}", "/load")]


def counted(app, path="/v1/completions"):
    """Handler and status of each request that is counted."""
    registry = CollectorRegistry()
    scope = {"type": "http", "method": "POST", "path": path, "headers": [(b"content-length", b"7")]}
    with contextlib.suppress(ZeroDivisionError):
        asyncio.run(HttpMetrics(app, ROUTES, "/root", default(registry=registry))(scope, None, nothing))
    samples = [sample for family in registry.collect() for sample in family.samples]
    return [(one.labels["handler"], one.labels["status"]) for one in samples if one.name == "http_requests_total"]


async def nothing(*_):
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
def test_a_request_counts_for_its_route(path, handlers):
    assert counted(Response(), path) == [(handler, "2xx") for handler in handlers]


@pytest.mark.parametrize("app", [Response(status_code=503), fail])
def test_a_refusal_and_a_failure_are_errors_of_the_server(app):
    assert counted(app) == [("/v1/completions", "5xx")]


def test_a_client_that_has_left_without_an_answer_is_no_error():
    assert counted(nothing) == []
