"""The assembled gates over HTTP, in front of a fake application: routes, holds, keep-alives and displacement."""

import asyncio
import contextlib
import json
from types import SimpleNamespace
from unittest.mock import Mock

import httpx
import pytest
from fastapi import FastAPI, Request
from starlette.responses import JSONResponse, StreamingResponse
from vllm.entrypoints.anthropic.protocol import AnthropicErrorResponse

from elastic_daemon.api import body_budget
from elastic_daemon.api.error_responses import bad_request
from elastic_daemon.api.route_policy import ROUTE_POLICIES
from elastic_daemon.frontend.middleware.gates import Gates
from elastic_daemon.frontend.requests.admission import AdmissionQueue
from elastic_daemon.frontend.requests.availability import Availability
from elastic_daemon.head.supervisor.links.frontend import make_frontend_settings
from elastic_daemon.settings.schema import Settings
from elastic_daemon.wire.frontend_messages import Membership
from tests.unit.api.http_server import serving

STREAMING_PATHS = ("/v1/completions", "/v1/chat/completions", "/v1/messages", "/v1/responses")
COMMENT = ": keep-alive"


class Server:
    """The group starts out not serving. A stream has one event, once `generate` is set."""

    def __init__(self, policy="fcfs", keep_alive_s=0, **settings):
        self.queue, self.availability, self.generate = AdmissionQueue(), Availability(600.0), asyncio.Event()
        self.app = FastAPI()
        self.app.add_api_route("/{path:path}", self._handle, methods=["GET", "POST"])
        deployment = Mock(args=SimpleNamespace(root_path=None, sse_keep_alive_interval=keep_alive_s))
        deployment.config.model_config.max_model_len, deployment.config.scheduler_config.policy = 2048, policy
        client = Mock(availability=self.availability, shared_counts=None, observer=Mock(queue=self.queue))
        self.gates = Gates(self.app, deployment, client, make_frontend_settings(Settings(**settings)), None)

    async def _handle(self, request: Request):
        content = json.loads(await request.body() or b"{}")
        if content.get("invalid"):
            return bad_request("invalid")
        if content.get("stream") or request.query_params.get("stream"):
            return StreamingResponse(self._events(), media_type="text/event-stream")
        return JSONResponse({})

    async def _events(self):
        await self.generate.wait()
        yield "data: token\n\n"

    @contextlib.asynccontextmanager
    async def connect(self):
        async with serving(self.gates) as (host, port):
            try:
                async with httpx.AsyncClient(base_url=f"http://{host}:{port}", timeout=30) as http:
                    yield http
            finally:
                self.give_up()

    def give_up(self):
        self.availability.on_membership(Membership(1, False, False, "no ranks", {}, {}))

    async def wait_for_held(self, count):
        async with asyncio.timeout(30):
            while self.availability.num_held != count:
                await asyncio.sleep(0.005)


@contextlib.asynccontextmanager
async def idle_stream(http, method, path, **fields):
    """Wait for two comments, and yield a function that returns the remaining lines without comments."""
    async with http.stream(method, path, json={"stream": True, **fields}) as response:
        assert (response.status_code, response.headers["content-type"]) == (200, "text/event-stream; charset=utf-8")
        lines = response.aiter_lines()
        assert [await anext(lines) for _ in range(4)] == [COMMENT, "", COMMENT, ""]

        async def read_rest():
            return [line async for line in lines if line not in (COMMENT, "")]

        yield read_rest


async def test_routes_without_a_rank_pass_a_full_queue_and_a_hold():
    server = Server(max_waiting=1)
    async with server.connect() as http:
        held = asyncio.create_task(http.post("/v1/completions", json={}))
        await server.wait_for_held(1)
        for path, policy in ROUTE_POLICIES.items():
            response = await http.request(policy.method, path.format(response_id="resp_1"), json={})
            assert response.status_code == (503 if policy.needs_rank else 200), path
        assert (await http.post("/unknown", json={})).is_success, "it reaches the application"
        for path in ("/tokenize", "/v1/responses/resp_1/cancel", "/v1/completions/render"):
            assert (await http.post(path, content=b"[" * 1000)).status_code == 413
        assert (await http.post("/v1/completions/render", json={"prompt": ["a", "b"]})).status_code == 400
        assert (server.queue.waiting, server.queue.num_rejected) == (1, 5)
        server.availability.start_serving()
        assert (await held).is_success


async def test_reloaded_settings_apply_and_a_failed_hold_counts_as_rejected():
    server = Server()
    async with server.connect() as http:
        server.gates.apply_settings(make_frontend_settings(Settings(hold_timeout=0.001, max_waiting=3)))
        assert (await http.post("/v1/completions", json={"n": 4})).status_code == 400
        response = await http.post("/v1/completions", json={"stream": True})
        assert (response.status_code, response.json()["error"]["code"]) == (503, 503)
    assert (server.queue.waiting, server.queue.num_rejected) == (0, 1)


@pytest.mark.parametrize("path", [*STREAMING_PATHS, "/v1/responses/resp_1"])
async def test_idle_stream_gets_comments(path):
    server = Server(keep_alive_s=0.01)
    assert server.app.state.args.sse_keep_alive_interval == 0, "vLLM adds none of its own"
    server.availability.start_serving()
    method = "POST" if path in STREAMING_PATHS else "GET"
    async with server.connect() as http, idle_stream(http, method, path) as read_rest:
        server.generate.set()
        assert await read_rest() == ["data: token"]


@pytest.mark.parametrize("path", STREAMING_PATHS)
async def test_held_stream_gets_comments_and_continues(path):
    server = Server(keep_alive_s=0.01)
    async with server.connect() as http, idle_stream(http, "POST", path) as read_rest:
        server.availability.start_serving()
        server.generate.set()
        assert await read_rest() == ["data: token"]


@pytest.mark.parametrize("status", [400, 503])
@pytest.mark.parametrize("path", STREAMING_PATHS)
async def test_held_stream_ends_in_the_error_event_of_its_route(path, status):
    server = Server(keep_alive_s=0.01)
    async with server.connect() as http, idle_stream(http, "POST", path, invalid=True) as read_rest:
        server.give_up() if status == 503 else server.availability.start_serving()
        first, second = await read_rest()
    if path.endswith("/completions"):
        assert (json.loads(first.removeprefix("data: "))["error"]["code"], second) == (status, "data: [DONE]")
        return
    event = json.loads(second.removeprefix("data: "))
    assert (first, event["type"]) == ("event: error", "error")
    if path == "/v1/messages":
        expected = "overloaded_error" if status == 503 else "invalid_request_error"
        assert AnthropicErrorResponse.model_validate(event).error.type == expected
    else:
        assert (event["error"]["code"], event["sequence_number"]) == (status, 0)


async def test_held_request_that_does_not_stream_keeps_its_status():
    server = Server(keep_alive_s=0.01)
    async with server.connect() as http:
        held = asyncio.create_task(http.post("/v1/completions", json={}))
        await server.wait_for_held(1)
        async with idle_stream(http, "POST", "/v1/completions"):
            pass
        await server.wait_for_held(1)  # the stream's client has disconnected
        server.give_up()
        assert (await held).status_code == 503


@pytest.mark.parametrize("padding", [0, 1 << 20], ids=["read", "paused"])
async def test_urgent_request_displaces_a_held_one(padding, monkeypatch):
    monkeypatch.setattr(body_budget, "BUDGET_BYTES", 0)
    server = Server("priority", max_waiting=1)
    async with server.connect() as http:

        def post(priority):
            headers = {"X-Vllm-Priority": str(priority)}
            return asyncio.create_task(http.post("/v1/completions", json={"prompt": "x" * padding}, headers=headers))

        batch = post(10)
        await server.wait_for_held(1)
        assert (await post(10)).status_code == 503
        assert server.gates.rejection_reason() is None, "the default priority would be admitted"
        urgent = post(-1)
        assert ((await batch).status_code, (await batch).headers["retry-after"]) == (503, "5")
        assert server.gates.rejection_reason() is not None
        server.availability.start_serving()
        assert (await urgent).is_success
    assert (server.queue.waiting, server.queue.num_rejected) == (0, 2)


async def test_priority_is_ignored_without_the_policy():
    server = Server(max_waiting=1)
    async with server.connect() as http:
        held = asyncio.create_task(http.post("/v1/completions", json={"priority": 10}))
        await server.wait_for_held(1)
        assert (await http.post("/v1/completions", json={"priority": -1})).status_code == 503
        server.availability.start_serving()
        assert (await held).is_success
