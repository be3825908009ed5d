"""The control proxy, in front of a fake supervisor on a Unix socket."""

import asyncio
import contextlib
import socket
from collections.abc import AsyncIterator
from pathlib import Path

import httpx
import pytest
from starlette.applications import Starlette
from starlette.requests import Request
from starlette.responses import JSONResponse, PlainTextResponse, Response, StreamingResponse
from starlette.routing import Route
from starlette.types import Receive, Scope, Send

from elastic_daemon.concurrency import BackgroundTasks
from elastic_daemon.frontend.middleware import control_proxy
from elastic_daemon.frontend.middleware.control_proxy import ControlProxy, ServingStatus, filter_headers
from elastic_daemon.head.supervisor.http.servers import HttpServers
from elastic_daemon.settings.sources import SettingsSources
from elastic_daemon.wire.frontend_messages import Membership
from tests.unit.api.http_server import serving

pytestmark = pytest.mark.long

STREAMS: list[str] = []


async def echo(request: Request) -> Response:
    body = (await request.body()).decode()
    echoed = {"method": request.method, "query": request.url.query, "body": body, "headers": request.headers.items()}
    response = JSONResponse(echoed, 200 if len(body) < 1000 else 413)
    response.raw_headers.extend([(b"x-two", b"1"), (b"x-two", b"2"), (b"keep-alive", b"timeout=5")])
    return response


async def events(_: Request) -> Response:
    async def endless() -> AsyncIterator[str]:
        STREAMS.append("open")
        try:
            while True:
                yield "data: x\n\n"
                await asyncio.sleep(0.01)
        finally:
            STREAMS.append("closed")

    return StreamingResponse(endless(), media_type="text/event-stream")


async def metrics(_: Request) -> Response:
    return PlainTextResponse("remote 1\n")


SUPERVISOR = Starlette(
    routes=[
        Route("/events", events),
        Route("/metrics", metrics),
        Route("/{path:path}", echo, methods=["GET", "POST", "OPTIONS"]),
    ]
)


async def inference(scope: Scope, receive: Receive, send: Send) -> None:
    await PlainTextResponse("inference")(scope, receive, send)


async def local_metrics() -> str:
    return "local 1\n"


def serving_status() -> ServingStatus:
    return ServingStatus(Membership(1, True, True, "", {}, {}))


@pytest.fixture(autouse=True)
def long_probe_timeout(monkeypatch):
    """Keep a loaded test machine from looking like a hung supervisor."""
    monkeypatch.setattr(control_proxy, "POLL_INTERVAL_S", 5.0)


@contextlib.asynccontextmanager
async def proxied(path: Path) -> AsyncIterator[httpx.AsyncClient]:
    tasks = BackgroundTasks(pytest.fail)  # type: ignore[arg-type]
    with socket.create_server(("127.0.0.1", 0)) as public:
        servers = HttpServers(SUPERVISOR, SUPERVISOR, public, SettingsSources({}, {}).load().settings, tasks)
        servers.open_internal(str(path))
        proxy = ControlProxy(inference, str(path), local_metrics, serving_status)
        await proxy.connect()
        async with serving(proxy) as (host, port):
            async with httpx.AsyncClient(base_url=f"http://{host}:{port}", timeout=30) as client:
                yield client
        await proxy.aclose()
        servers.close()
        await tasks.drain(5)


async def test_request_and_response_forwarding(socket_dir: Path) -> None:
    async def chunks() -> AsyncIterator[bytes]:
        yield b'{"enabled"'
        yield b": true}"

    async with proxied(socket_dir / "http.sock") as client:
        assert (await client.get("/v1/models")).text == "inference"
        for content in (b'{"enabled": true}', chunks()):
            hops = {"Connection": "keep-alive, X-Hop", "X-Hop": "1", "TE": "trailers", "X-End": "2"}
            response = await client.post("/automation?a=%20&b", content=content, headers=hops)
            echoed = response.json()
            assert (echoed["method"], echoed["query"], echoed["body"]) == ("POST", "a=%20&b", '{"enabled": true}')
            names = [name for name, _ in echoed["headers"]]
            assert names.count("content-length") == names.count("x-end") == 1
            assert not {"transfer-encoding", "te", "x-hop"} & set(names)
            assert response.headers.get_list("x-two") == ["1", "2"]
            for name in ("date", "server", "content-length"):
                assert len(response.headers.get_list(name)) == 1, name
            assert "keep-alive" not in response.headers
        assert (await client.post("/automation", content=b"x" * 300_000)).status_code == 413
        assert (await client.get("/metrics")).text == "local 1\nremote 1\n"


async def test_client_disconnect_closes_supervisor_stream(socket_dir: Path) -> None:
    STREAMS.clear()
    async with proxied(socket_dir / "http.sock") as client:
        async with client.stream("GET", "/events") as response:
            assert await anext(aiter(response.aiter_lines())) == "data: x"
            assert STREAMS == ["open"]
        async with asyncio.timeout(10):
            while STREAMS != ["open", "closed"]:
                await asyncio.sleep(0.01)


async def test_probes_survive_deleted_socket_file(socket_dir: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A cleanup of temporary files must not fail the probes of a serving daemon."""
    monkeypatch.setattr(control_proxy, "KEEPALIVE_EXPIRY_S", 0.0)
    path = socket_dir / "http.sock"
    async with proxied(path) as client:
        async with client.stream("GET", "/events") as busy:
            await anext(aiter(busy.aiter_lines()))
            path.unlink()
            for _ in range(2):
                responses = await asyncio.gather(
                    *(client.get(probe) for probe in ("/livez", "/readyz", "/health", "/livez"))
                )
                assert [response.status_code for response in responses] == [200] * 4
            assert (await client.get("/metrics")).text == "local 1\nremote 1\n"
            rejected = await client.get("/placement")
            error = rejected.json()["error"]
            assert (rejected.status_code, error["code"]) == (503, 503)
            assert error["message"].startswith(control_proxy.UNRESPONSIVE_REASON)


def test_filter_headers_drops_hop_by_hop() -> None:
    headers = [(b"Connection", b"Close, x-a"), (b"X-A", b"1"), (b"x-b", b"2"), (b"Upgrade", b"h2c")]
    assert filter_headers(frozenset({b"connection", b"upgrade"}), headers) == [(b"x-b", b"2")]


@pytest.mark.parametrize(
    ("method", "path", "status", "attempts"),
    [("GET", "/health", 200, 2), ("GET", "/metrics", 200, 2), ("POST", "/automation", 503, 1)],
)
async def test_supervisor_dies_during_response(socket_dir, method, path, status, attempts):
    """Reads are retried with the next supervisor, but an operation is never sent twice."""
    received = []

    async def response(reader, writer):
        received.append(await reader.readuntil(b"\r\n\r\n"))
        writer.write(b"HTTP/1.1 200 OK\r\nContent-Length: 5\r\n\r\n" + (b"whole" if len(received) > 1 else b"wh"))
        writer.close()
        if len(received) == 1:
            proxy.on_supervisor_lost()
            await asyncio.sleep(control_proxy.EXIT_DETECTION_S)
            await proxy.on_supervisor_connected()

    proxy = ControlProxy(inference, str(socket_dir / "http.sock"), local_metrics, serving_status)
    async with await asyncio.start_unix_server(response, socket_dir / "http.sock"), serving(proxy) as (host, port):
        async with httpx.AsyncClient(base_url=f"http://{host}:{port}", timeout=30) as client:
            result = await client.request(method, path)
    await proxy.aclose()
    assert (result.status_code, result.text.endswith("whole")) == (status, status == 200)
    assert sum(head.startswith(f"{method} {path} ".encode()) for head in received) == attempts


async def test_probes_are_answered_while_the_supervisor_hangs(socket_dir, monkeypatch):
    received, unblocked, refreshed = [], asyncio.Event(), asyncio.Event()

    async def response(reader, writer):
        received.append(await reader.readuntil(b"\r\n\r\n"))
        if len(received) > 1:
            await unblocked.wait()
        body = b'{"status": "ok", "epoch": 3}'
        writer.write(b"HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length: %d\r\n\r\n%s" % (len(body), body))
        await reader.read()
        writer.close()
        refreshed.set()

    monkeypatch.setattr(control_proxy, "POLL_INTERVAL_S", 0.05)
    monkeypatch.setattr(control_proxy, "HEALTH_REFRESH_S", 600)
    proxy = ControlProxy(inference, str(socket_dir / "http.sock"), local_metrics, serving_status)
    async with await asyncio.start_unix_server(response, socket_dir / "http.sock"), serving(proxy) as (host, port):
        refreshing = asyncio.ensure_future(proxy.refresh_health_loop())
        await refreshed.wait()
        async with httpx.AsyncClient(base_url=f"http://{host}:{port}", timeout=30) as client:
            ready, health, metrics = [await client.get(path) for path in ("/readyz", "/health", "/metrics")]
            assert [result.status_code for result in (ready, health, metrics)] == [200] * 3
            assert ready.json() == {"ready": True, "status": "recovering", "reason": None}
            assert (health.json()["status"], health.json()["epoch"], metrics.text) == ("recovering", 3, "local 1\n")
            assert len(received) <= 3, "at most one probe and one scrape wait for the supervisor"
            unblocked.set()
            async with asyncio.timeout(30):
                while (await client.get("/health")).json()["status"] != "ok":
                    pass
        refreshing.cancel()
    await proxy.aclose()


async def test_scrape_waits_longer_than_probes(socket_dir, monkeypatch):
    unblocked, scraped = asyncio.Event(), asyncio.Event()

    async def response(reader, writer):
        if b"/metrics" in await reader.readuntil(b"\r\n\r\n"):
            scraped.set()
        await unblocked.wait()
        writer.write(b"HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length: 9\r\n\r\nremote 1\n")
        await reader.read()
        writer.close()

    monkeypatch.setattr(control_proxy, "POLL_INTERVAL_S", 0.01)
    monkeypatch.setattr(control_proxy, "SCRAPE_MAX_POLLS", 3000)
    proxy = ControlProxy(inference, str(socket_dir / "http.sock"), local_metrics, serving_status)
    async with (
        await asyncio.start_unix_server(response, socket_dir / "http.sock"),
        serving(proxy) as (host, port),
        httpx.AsyncClient(base_url=f"http://{host}:{port}", timeout=30) as client,
    ):
        assert (await client.get("/readyz")).json()["status"] == "recovering"
        assert (await client.get("/metrics")).text == "local 1\n", "a gateway does not wait"
        scrape = asyncio.ensure_future(client.get("/metrics", headers={"X-Prometheus-Scrape-Timeout-Seconds": "10"}))
        await asyncio.wait_for(scraped.wait(), 30)
        unblocked.set()
        assert (await scrape).text == "local 1\nremote 1\n"
    await proxy.aclose()


async def test_probe_burst_uses_few_connections(socket_dir):
    connections = []

    async def response(reader, writer):
        connections.append(writer)
        with contextlib.suppress(asyncio.IncompleteReadError), contextlib.closing(writer):
            while target := (await reader.readuntil(b"\r\n\r\n")).split()[1]:
                writer.write(b"HTTP/1.1 200 OK\r\nContent-Length: %d\r\n\r\n%s" % (len(target), target))

    proxy = ControlProxy(inference, str(socket_dir / "http.sock"), local_metrics, serving_status)
    targets = [f"/readyz?{number}" for number in range(100)]
    async with (
        await asyncio.start_unix_server(response, socket_dir / "http.sock"),
        httpx.AsyncClient(transport=httpx.ASGITransport(proxy), base_url="http://front") as client,
    ):
        responses = await asyncio.gather(*map(client.get, targets))
        await proxy.aclose()
    assert [result.text for result in responses] == targets
    assert len(connections) < len(targets) / 4
