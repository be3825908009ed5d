"""Request size limits, timeouts and TLS of the HTTP servers, over real sockets."""

import asyncio
import contextlib
import socket
import ssl
import stat
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import httpx
import pytest
from starlette.applications import Starlette
from starlette.requests import Request
from starlette.responses import JSONResponse
from starlette.routing import Route
from structlog.testing import capture_logs

from elastic_daemon.api import limits
from elastic_daemon.api.limits import MAX_HEADER_BYTES, MAX_HEADERS, SizeLimitMiddleware
from elastic_daemon.concurrency import BackgroundTasks
from elastic_daemon.errors import ConfigError
from elastic_daemon.head.supervisor.http.servers import HttpServers
from elastic_daemon.settings.schema import Settings
from elastic_daemon.settings.sources import SettingsSources
from tests.support.certificates import write_self_signed
from tests.unit.api.http_server import serving

pytestmark = pytest.mark.long

MAX_BODY_BYTES = 2000


async def report_size(request: Request) -> JSONResponse:
    return JSONResponse({"size": len(await request.body())})


APP = Starlette(routes=[Route("/{path:path}", report_size, methods=["GET", "POST"])])
LIMITED = SizeLimitMiddleware(APP, MAX_BODY_BYTES)


async def raw(address: tuple[str, int], *parts: bytes) -> bytes:
    """Send `parts` and return everything received until the server closes the connection."""
    reader, writer = await asyncio.open_connection(*address)
    with contextlib.suppress(ConnectionError):
        for part in parts:
            writer.write(part)
            await writer.drain()
    response = b""
    with contextlib.suppress(ConnectionError):
        response = await asyncio.wait_for(reader.read(), 10)
    writer.close()
    return response


async def test_body_size_limit() -> None:
    async def chunks(number: int) -> AsyncIterator[bytes]:
        for _ in range(number):
            yield b"x" * 100

    async with serving(LIMITED) as (host, port), httpx.AsyncClient(base_url=f"http://{host}:{port}") as http:
        assert (await http.post("/", content=b"x" * MAX_BODY_BYTES)).json() == {"size": MAX_BODY_BYTES}
        assert (await http.post("/", content=chunks(20))).json() == {"size": MAX_BODY_BYTES}
        for content in (b"x" * (MAX_BODY_BYTES + 1), chunks(21)):
            refused = await http.post("/", content=content)
            assert refused.status_code == 413
            assert refused.json()["error"]["code"] == 413 and "--max-body-size" in refused.text


async def test_header_size_limit() -> None:
    async with serving(LIMITED) as address:
        host, port = address
        async with httpx.AsyncClient(base_url=f"http://{host}:{port}") as http:
            assert (await http.get("/", headers={"X": "x" * (MAX_HEADER_BYTES - 1000)})).is_success
            assert (await http.get("/", headers={"X": "x" * (MAX_HEADER_BYTES + 1)})).status_code == 431
            many = {f"x-{number}": "1" for number in range(MAX_HEADERS)}
            assert (await http.get("/", headers=many)).status_code == 431
            assert (await http.get("/")).is_success
        path = b"GET /" + b"x" * MAX_HEADER_BYTES + b" HTTP/1.1\r\nhost: x\r\n\r\n"
        assert (await raw(address, path)).startswith((b"HTTP/1.1 431 ", b"HTTP/1.1 400 "))
        endless = [b"GET / HTTP/1.1\r\nhost: x\r\nx: ", *[b"y" * 16384] * 4]
        assert (await raw(address, *endless)).startswith(b"HTTP/1.1 431 ")
        lines = [b"GET / HTTP/1.1\r\nhost: x\r\n", *[b"x: " + b"y" * 1000 + b"\r\n"] * 66]
        assert (await raw(address, *lines)).startswith(b"HTTP/1.1 431 ")


async def test_body_does_not_count_toward_the_header_limit() -> None:
    sent: list[int] = []

    async def app(scope: Any, receive: Any, send: Any) -> None:
        sent.append(len(await Request(scope, receive).body()))
        await JSONResponse({})(scope, receive, send)

    async with serving(SizeLimitMiddleware(app, 1 << 24)) as (host, port):
        async with httpx.AsyncClient(base_url=f"http://{host}:{port}") as http:
            for _ in range(3):  # on one connection
                assert (await http.post("/", content=b"x" * (1 << 20))).is_success
    assert sent == [1 << 20] * 3


async def test_early_response_reaches_a_client_that_is_still_sending() -> None:
    """Closing a connection with unread data resets it, and the client would lose the response."""

    async def refuse(scope: Any, receive: Any, send: Any) -> None:
        await JSONResponse({"error": "no"}, 503)(scope, receive, send)

    head = b"POST / HTTP/1.%d\r\nhost: x\r\ncontent-length: %d\r\nconnection: close\r\n\r\n"
    async with serving(SizeLimitMiddleware(refuse, 8 << 20)) as address:
        for version, size in ((0, 4 << 20), (1, 4 << 20), (0, 12 << 20), (1, 12 << 20)):
            status = 503 if size < 8 << 20 else 413
            response = await raw(address, head % (version, size), *[b"x" * (1 << 20)] * (size >> 20))
            assert response.startswith(b"HTTP/1.1 %d " % status), (version, size)
        expect_continue = head.replace(b"connection: close", b"expect: 100-continue") % (1, 4 << 20)
        reader, writer = await asyncio.open_connection(*address)
        writer.write(expect_continue)
        assert (await asyncio.wait_for(reader.readline(), 5)).startswith(b"HTTP/1.1 503 "), "no body is awaited"
        writer.close()


async def test_stalled_body_returns_408(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "BODY_TIMEOUT_S", 0.2)
    async with serving(LIMITED) as address:
        response = await raw(address, b"POST / HTTP/1.1\r\nhost: x\r\ncontent-length: 9\r\n\r\nx")
        assert response.startswith(b"HTTP/1.1 408 ")


@pytest.mark.parametrize("prefix", [b"", b"GET / HTTP/1.1\r\n"])
async def test_idle_connection_is_closed(prefix: bytes, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "HEADER_TIMEOUT_S", 0.2)
    async with serving(APP, timeout_keep_alive=1) as address:
        assert await raw(address, prefix) == b""


async def test_zero_keep_alive_leaves_time_for_headers(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "HEADER_TIMEOUT_S", 600.0)
    async with serving(APP, timeout_keep_alive=0) as address:
        reader, writer = await asyncio.open_connection(*address)
        for part in (b"GET / HT", b"TP/1.1\r\nHost: a\r\n\r\nGET / HT", b"TP/1.1\r\nHost: a\r\n\r\n"):
            await raw(address, b"GET / HTTP/1.1\r\nHost: a\r\n\r\n")  # returns once a later connection has timed out
            writer.write(part)
        assert (await asyncio.wait_for(reader.read(), 30)).count(b"200 OK") == 2
        writer.close()


def test_keep_alive_variable(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("VLLM_HTTP_TIMEOUT_KEEP_ALIVE", raising=False)
    assert limits.get_keep_alive_s() > 90, "the idle timeout of Go proxies"
    for text, seconds in (("620", 620), ("", limits.DEFAULT_KEEP_ALIVE_S), ("0", 0)):
        monkeypatch.setenv("VLLM_HTTP_TIMEOUT_KEEP_ALIVE", text)
        assert limits.get_keep_alive_s() == seconds
    for text in ("-1", "1.5", "a minute", "9" * 20):
        monkeypatch.setenv("VLLM_HTTP_TIMEOUT_KEEP_ALIVE", text)
        with pytest.raises(ConfigError, match=f"VLLM_HTTP_TIMEOUT_KEEP_ALIVE: .*{text}"):
            limits.get_keep_alive_s()


async def test_keep_alive_applies_only_to_the_public_socket(socket_dir: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The variable applies to the public socket. Connections to the Unix socket stay open."""
    monkeypatch.setenv("VLLM_HTTP_TIMEOUT_KEEP_ALIVE", "1")
    tasks = BackgroundTasks(pytest.fail)  # type: ignore[arg-type]
    listener = socket.create_server(("127.0.0.1", 0))
    servers = HttpServers(APP, APP, [listener], SettingsSources({}, {}).load().settings, tasks)
    servers.open_internal(str(socket_dir / "http.sock"))
    servers.open_public()
    await asyncio.sleep(0.1)
    streams = (
        await asyncio.open_unix_connection(socket_dir / "http.sock"),
        await asyncio.open_connection(*listener.getsockname()),
    )
    for reader, writer in streams:
        writer.write(b"GET /x HTTP/1.1\r\nHost: localhost\r\n\r\n")
        assert await reader.readuntil(b"\r\n") == b"HTTP/1.1 200 OK\r\n"
        await reader.read(1 << 16)
    assert await asyncio.wait_for(streams[1][0].read(), 5) == b"", "closed"
    await asyncio.sleep(1)
    reader, writer = streams[0]
    writer.write(b"GET /x HTTP/1.1\r\nHost: localhost\r\n\r\n")
    assert await reader.readuntil(b"\r\n") == b"HTTP/1.1 200 OK\r\n"
    for _, writer in streams:
        writer.close()
    servers.close()
    await tasks.drain(5)
    listener.close()


async def test_invalid_certificate_does_not_kill_the_supervisor(tmp_path: Path) -> None:
    cert, key = write_self_signed(tmp_path)
    settings = SettingsSources({"ssl_certfile": cert, "ssl_keyfile": key}, {}).load().settings
    failures: list[str] = []
    tasks = BackgroundTasks(failures.append)
    with socket.create_server(("127.0.0.1", 0)) as listener, capture_logs() as logs:
        servers = HttpServers(APP, APP, [listener], settings, tasks)
        cert.write_text("nonsense")
        servers.open_public()
        await tasks.drain(5)
    assert (failures, [line["event"] for line in logs]) == ([], ["certificate_unreadable"])


async def test_supervisor_serves_tls_and_reloads_the_certificate(tmp_path: Path, socket_dir: Path) -> None:
    cert, key = write_self_signed(tmp_path)
    settings = SettingsSources({"ssl_certfile": cert, "ssl_keyfile": key}, {}).load().settings
    tasks = BackgroundTasks(pytest.fail)  # type: ignore[arg-type]
    listener = socket.create_server(("127.0.0.1", 0))
    servers = HttpServers(APP, APP, [listener], settings, tasks)
    servers.open_internal(str(socket_dir / "http.sock"))
    servers.open_public()
    url = f"https://localhost:{listener.getsockname()[1]}"

    async def status() -> int:
        context = ssl.create_default_context(cafile=str(cert))
        async with httpx.AsyncClient(verify=context) as http:
            for _ in range(200):
                with contextlib.suppress(httpx.ConnectError):
                    return (await http.get(url)).status_code
                await asyncio.sleep(0.01)
        raise AssertionError("no connection could be verified with this certificate")

    assert await status() == 200
    with pytest.raises(httpx.TransportError):
        async with httpx.AsyncClient() as http:
            await http.get(url.replace("https", "http"))
    write_self_signed(tmp_path)
    servers.apply_settings(settings)
    assert await status() == 200, "the new certificate is served"
    cert.write_text("nonsense")
    with pytest.raises(ConfigError, match="--ssl-certfile"):
        servers.apply_settings(settings)
    assert stat.S_IMODE((socket_dir / "http.sock").stat().st_mode) == 0o600
    servers.close()
    await tasks.drain(5)


@pytest.mark.parametrize("source", ["flag", "variable", "file"])
def test_tls_errors_name_the_source_of_the_setting(tmp_path: Path, source: str) -> None:
    cert, key = write_self_signed(tmp_path)
    other = write_self_signed(_mkdir(tmp_path / "other"))[1]
    locked, locked_key = write_self_signed(_mkdir(tmp_path / "locked"), passphrase=b"secret")
    missing, file = tmp_path / "nowhere", tmp_path / "c.toml"

    def problem(bad: str, **values: Any) -> str:
        """Check that the error starts with the location of the setting `bad`, and return the rest."""
        texts = {name: str(value) for name, value in values.items()}
        line = list(values).index(bad) + 1
        if source == "flag":
            sources, label = SettingsSources(values, {}), "--" + bad.replace("_", "-")
        elif source == "variable":
            sources = SettingsSources({}, {f"ELASTIC_{name.upper()}": text for name, text in texts.items()})
            label = f"ELASTIC_{bad.upper()}"
        else:
            file.write_text("".join(f"{name} = '{text}'\n" for name, text in texts.items()))
            sources, label = SettingsSources({"config": file}, {}), f"{file}:{line}: {bad}"
        with pytest.raises(ConfigError) as error:
            sources.load()
        message = str(error.value)
        assert message.startswith(f"{label}: ")
        return message.removeprefix(f"{label}: ")

    pair = {"ssl_certfile": cert, "ssl_keyfile": key}
    assert "cert" in problem("ssl_keyfile", ssl_keyfile=key)
    assert problem("ssl_certfile", ssl_certfile=missing) == f"{missing}: No such file or directory"
    assert problem("ssl_certfile", ssl_certfile=missing, ssl_keyfile=key) == f"{missing}: No such file or directory"
    assert problem("ssl_keyfile", ssl_certfile=cert, ssl_keyfile=missing) == f"{missing}: No such file or directory"
    mismatch = problem("ssl_keyfile", ssl_certfile=cert, ssl_keyfile=other)
    assert mismatch.startswith(f"{other}: ") and str(cert) in mismatch
    assert problem("ssl_ca_certs", **pair, ssl_ca_certs=missing) == f"{missing}: No such file or directory"
    without_ca = problem("ssl_cert_reqs", **pair, ssl_cert_reqs=2)
    assert without_ca.startswith("2: ") and "--ssl-ca-certs" in without_ca
    assert problem("ssl_ciphers", **pair, ssl_ciphers="none").startswith("none: ")
    encrypted = problem("ssl_keyfile", ssl_certfile=locked, ssl_keyfile=locked_key)
    assert encrypted.startswith(f"{locked_key}: ") and "passphrase" in encrypted
    bundle = tmp_path / "bundle.pem"
    bundle.write_bytes(locked.read_bytes() + locked_key.read_bytes())
    encrypted = problem("ssl_certfile", ssl_certfile=bundle)
    assert encrypted.startswith(f"{bundle}: ") and "passphrase" in encrypted


def test_no_tls_by_default() -> None:
    assert Settings().tls is None


def _mkdir(directory: Path) -> Path:
    directory.mkdir()
    return directory
