"""During a graceful shutdown only generation is refused, and only generation is awaited."""

import asyncio
from types import SimpleNamespace

import httpx
import pytest
from starlette.responses import PlainTextResponse

from elastic_daemon.api.close_connections import CloseConnections
from elastic_daemon.api.route_policy import ROUTE_POLICIES
from elastic_daemon.frontend.middleware.drain_gate import DrainGate


def client(gate):
    return httpx.AsyncClient(transport=httpx.ASGITransport(gate), base_url="http://daemon")


@pytest.mark.parametrize("prefix", ["", "/llm"])
@pytest.mark.parametrize("template", ROUTE_POLICIES)
async def test_closed_gate_refuses_only_generation(template, prefix):
    policy, gate = ROUTE_POLICIES[template], DrainGate(PlainTextResponse("served"), "/llm")
    path = prefix + template.format(response_id="resp_1")
    async with client(gate) as http:
        assert (await http.request(policy.method, path)).status_code == 200
        gate.close_reason = "the cause"
        response = await http.request(policy.method, path)
    assert response.status_code == (503 if policy.needs_rank else 200)
    if policy.needs_rank:
        assert "the cause" in response.json()["error"]["message"]
        assert response.headers["connection"] == "close" and "retry-after" in response.headers


@pytest.mark.parametrize(("path", "counted"), [("/v1/completions", 1), ("/tokenize", 0)])
@pytest.mark.parametrize("disconnects", [False, True])
async def test_accepted_generation_is_counted_until_it_ends(path, counted, disconnects):
    started, finish = asyncio.Event(), asyncio.Event()

    async def app(scope, receive, send):
        started.set()
        await finish.wait()
        await PlainTextResponse("served")(scope, receive, send)

    gate = DrainGate(app)
    async with client(gate) as http:
        request = asyncio.create_task(http.post(path))
        await started.wait()
        gate.close_reason = "stopping"
        assert gate.num_running == counted
        request.cancel() if disconnects else finish.set()
        await asyncio.wait([request])
    assert gate.num_running == 0
    assert disconnects or request.result().status_code == 200


async def test_connection_closes_if_the_response_starts_while_that_is_enabled():
    state, reused = SimpleNamespace(is_closing=False), PlainTextResponse("served")

    async def app(scope, receive, send):
        state.is_closing = scope["path"] == "/begins-meanwhile"
        await reused(scope, receive, send)

    async with client(CloseConnections(app, lambda: state.is_closing)) as http:
        assert (await http.get("/begins-meanwhile")).headers["connection"] == "close"
        assert "connection" not in (await http.get("/")).headers
