"""During a graceful shutdown only generation is refused, and only generation is awaited."""

import asyncio
from types import SimpleNamespace

import httpx
import pytest
from starlette.responses import PlainTextResponse

from elastic_daemon.api.close_connections import CloseConnections
from elastic_daemon.api.route_policy import ROUTE_POLICIES
from elastic_daemon.frontend.middleware.drain_gate import HANDOVER_QUIET_S, DrainGate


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


@pytest.mark.parametrize("in_handover", [False, True])
async def test_handover_refuses_nothing_and_waits_for_clients_to_leave(in_handover, monkeypatch):
    clock = SimpleNamespace(now=0.0, monotonic=lambda: clock.now)
    monkeypatch.setattr("elastic_daemon.frontend.middleware.drain_gate.time", clock)
    gate = DrainGate(PlainTextResponse("served"), in_handover=lambda: in_handover)
    clock.now += 100
    gate.close("stopping")
    async with client(gate) as http:
        for _ in range(3):
            clock.now += HANDOVER_QUIET_S - 0.1
            assert gate.is_idle != in_handover
            assert (await http.post("/v1/completions")).status_code == (200 if in_handover else 503)
    clock.now += HANDOVER_QUIET_S + 0.1
    gate.close("the drain is repeated with each membership")
    assert gate.is_idle


async def test_connection_closes_if_the_response_starts_in_a_handover():
    state, reused = SimpleNamespace(in_handover=False), PlainTextResponse("served")

    async def app(scope, receive, send):
        state.in_handover = scope["path"] == "/begins-meanwhile"
        await reused(scope, receive, send)

    async with client(CloseConnections(app, lambda: state.in_handover)) as http:
        assert (await http.get("/begins-meanwhile")).headers["connection"] == "close"
        assert "connection" not in (await http.get("/")).headers
