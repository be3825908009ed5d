"""Requests that reach the supervisor while the front end restarts, over real sockets."""

import asyncio
import contextlib

import httpx
import pytest
import uvicorn
from starlette.requests import Request
from starlette.responses import JSONResponse, PlainTextResponse, StreamingResponse

from elastic_daemon.api.auth import AuthMiddleware, AuthRules
from elastic_daemon.api.listeners import bind_private_listener
from elastic_daemon.api.server import EmbeddedServer
from elastic_daemon.head.supervisor.http.restart_gate import GateState, RestartGate, choose_gate_state
from elastic_daemon.settings.schema import Settings
from tests.unit.api.http_server import serving


async def until(condition):
    async with asyncio.timeout(30):
        while not condition():
            await asyncio.sleep(0.002)


async def echo(scope, receive, send):
    request = Request(scope, receive)
    content = {"bytes": len(await request.body()), "target": f"{scope['raw_path'].decode()}?{request.url.query}"}
    await JSONResponse(content)(scope, receive, send)


@pytest.fixture
def restart(socket_dir):
    return Restart(str(socket_dir / "relay.sock"))


class Restart:
    def __init__(self, path):
        self.path, self.settings = path, Settings()
        self.gate = RestartGate(lambda: self.settings)
        self.gate.set_state(GateState.HOLD)

    @contextlib.asynccontextmanager
    async def client(self):
        app = self.gate.wrap_app(PlainTextResponse("supervisor"), self.path)
        async with (
            serving(app) as (host, port),
            httpx.AsyncClient(base_url=f"http://{host}:{port}", timeout=30) as http,
        ):
            yield http

    @contextlib.asynccontextmanager
    async def front_end(self, app):
        server = EmbeddedServer(uvicorn.Config(app, log_level="critical", lifespan="off"))
        task = asyncio.create_task(server.serve([bind_private_listener(self.path)]))
        self.gate.set_state(GateState.RELAY)
        yield
        server.should_exit = True
        await task

    async def hold(self, *requests):
        count = self.gate.num_requests + len(requests)
        tasks = list(map(asyncio.create_task, requests))
        await until(lambda: self.gate.num_requests == count)
        return tasks


@pytest.mark.parametrize(
    ("has_served", "stopping", "ready", "state"),
    [
        (False, False, False, GateState.REFUSE),
        (False, False, True, GateState.REFUSE),
        (True, False, False, GateState.HOLD),
        (True, False, True, GateState.RELAY),
        (True, True, False, GateState.REFUSE),
    ],
)
def test_state(has_served, stopping, ready, state):
    assert choose_gate_state(has_served=has_served, stopping=stopping, frontend_ready=ready) is state


async def test_held_requests_are_served_and_probes_do_not_wait(restart):
    async def chunked():
        yield b"x" * 3_000_000
        yield b"y"

    async with restart.client() as http:
        held = await restart.hold(http.post("/v1/a%2Fb?c=d", content=chunked()), http.get("/v1/a"), http.head("/v1/a"))
        assert (await http.get("/readyz")).text == "supervisor"
        async with restart.front_end(echo):
            post, get, head = await asyncio.gather(*held)
    assert (post.json(), post.headers["connection"]) == ({"bytes": 3_000_001, "target": "/v1/a%2Fb?c=d"}, "close")
    assert (get.json()["bytes"], head.status_code, head.content) == (0, 200, b"")


async def test_front_end_checks_the_key(restart):
    async with restart.client() as http:
        keys = ({"Authorization": "Bearer new"}, {"x-api-key": "new"}, {"Authorization": "Bearer revoked"}, {})
        held = await restart.hold(*(http.post("/v1/completions", headers=headers) for headers in keys))
        async with restart.front_end(AuthMiddleware(echo, AuthRules(("new",), True))):
            assert [(await request).status_code for request in held] == [200, 200, 401, 401]


async def test_stream_is_not_buffered_and_ends_with_its_client(restart):
    aborted = asyncio.Event()

    async def events():
        try:
            yield "first\n"
            await asyncio.Event().wait()
        finally:
            aborted.set()

    async with restart.client() as http, restart.front_end(StreamingResponse(events())):
        async with http.stream("POST", "/v1/completions") as response:
            assert await anext(response.aiter_lines()) == "first"
        await until(aborted.is_set)


async def test_second_crash_is_never_a_success(restart):
    async def crash(reader, writer):
        if b"/started" in await reader.readuntil(b"\r\n\r\n"):
            writer.write(b"HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n1\r\nx\r\n")
        writer.close()

    restart.gate.set_state(GateState.RELAY)
    async with restart.client() as http, await asyncio.start_unix_server(crash, restart.path):
        assert (await http.post("/v1/completions")).status_code == 503
        with pytest.raises(httpx.RemoteProtocolError):
            await http.post("/started")


@pytest.mark.parametrize("state", [GateState.HOLD, GateState.RELAY], ids=["starting", "exit not yet known"])
async def test_hold_times_out(restart, state):
    restart.settings = Settings(hold_timeout=0.01)
    restart.gate.set_state(state)
    async with restart.client() as http:
        response = await http.post("/v1/completions")
    assert response.status_code == 503 and "retry-after" in response.headers


async def test_limit_disconnect_and_stop(restart):
    restart.settings = Settings(max_waiting=1)
    async with restart.client() as http:
        [impatient] = await restart.hold(http.post("/v1/completions", content=b"x" * 1_000_000))
        assert (await http.post("/v1/completions")).status_code == 503
        impatient.cancel()
        await until(lambda: restart.gate.num_requests == 0)
        [held] = await restart.hold(http.post("/v1/completions"))
        restart.gate.set_state(GateState.REFUSE)
        assert (await held).status_code == 503
        assert (await http.post("/v1/completions")).text == "supervisor"
