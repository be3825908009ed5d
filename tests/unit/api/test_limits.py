"""What a client may send, over real sockets; TLS; and who may read what the daemon writes."""

from __future__ import annotations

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
from elastic_daemon.settings.schema import Settings
from elastic_daemon.settings.sources import SettingsSources
from elastic_daemon.supervisor.http_servers import HttpServers
from tests.support.certificates import write_self_signed
from tests.unit.api.http_server import serving

pytestmark = pytest.mark.long

BODY = 2000


async def answer(request: Request) -> JSONResponse:
    return JSONResponse({"size": len(await request.body())})


APP = Starlette(routes=[Route("/{path:path}", answer, methods=["GET", "POST"])])
LIMITED = SizeLimitMiddleware(APP, BODY)


async def raw(address: tuple[str, int], *parts: bytes) -> bytes:
    """What comes back, until the other side closes."""
    reader, writer = await asyncio.open_connection(*address)
    with contextlib.suppress(ConnectionError):
        for part in parts:
            writer.write(part)
            await writer.drain()
    answer = b""
    with contextlib.suppress(ConnectionError):
        answer = await asyncio.wait_for(reader.read(), 10)
    writer.close()
    return answer


async def test_bodies() -> None:
    async def chunks(number: int) -> AsyncIterator[bytes]:
        for _ in range(number):
            yield b"x" * 100

    async with serving(LIMITED) as (host, port), httpx.AsyncClient(base_url=f"http://{host}:{port}") as http:
        assert (await http.post("/", content=b"x" * BODY)).json() == {"size": BODY}
        assert (await http.post("/", content=chunks(20))).json() == {"size": BODY}
        for content in (b"x" * (BODY + 1), chunks(21)):
            refused = await http.post("/", content=content)
            assert refused.status_code == 413
            assert refused.json()["error"]["code"] == 413 and "--max-body-size" in refused.text


async def test_headers() -> None:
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


async def test_large_bodies_are_no_headers() -> None:
    sent: list[int] = []

    async def app(scope: Any, receive: Any, send: Any) -> None:
        sent.append(len(await Request(scope, receive).body()))
        await JSONResponse({})(scope, receive, send)

    async with serving(SizeLimitMiddleware(app, 1 << 24)) as (host, port):
        async with httpx.AsyncClient(base_url=f"http://{host}:{port}") as http:
            for _ in range(3):  # on one connection
                assert (await http.post("/", content=b"x" * (1 << 20))).is_success
    assert sent == [1 << 20] * 3


async def test_an_early_answer_reaches_who_is_still_sending() -> None:
    """A connection that is closed with data unread is reset, and the answer is lost with it."""

    async def refuse(scope: Any, receive: Any, send: Any) -> None:
        await JSONResponse({"error": "no"}, 503)(scope, receive, send)

    head = b"POST / HTTP/1.%d\r\nhost: x\r\ncontent-length: %d\r\nconnection: close\r\n\r\n"
    async with serving(SizeLimitMiddleware(refuse, 8 << 20)) as address:
        for version, size in ((0, 4 << 20), (1, 4 << 20), (0, 12 << 20), (1, 12 << 20)):
            status = 503 if size < 8 << 20 else 413
            answer = await raw(address, head % (version, size), *[b"x" * (1 << 20)] * (size >> 20))
            assert answer.startswith(b"HTTP/1.1 %d " % status), (version, size)
        asks = head.replace(b"connection: close", b"expect: 100-continue") % (1, 4 << 20)
        reader, writer = await asyncio.open_connection(*address)
        writer.write(asks)
        assert (await asyncio.wait_for(reader.readline(), 5)).startswith(b"HTTP/1.1 503 "), "it has not begun to send"
        writer.close()


async def test_a_body_that_stops_coming(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "BODY_TIMEOUT_S", 0.2)
    async with serving(LIMITED) as address:
        answer = await raw(address, b"POST / HTTP/1.1\r\nhost: x\r\ncontent-length: 9\r\n\r\nx")
        assert answer.startswith(b"HTTP/1.1 408 ")


@pytest.mark.parametrize("said", [b"", b"GET / HTTP/1.1\r\n"])
async def test_who_connects_and_asks_nothing_is_let_go(said: bytes, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "HEADER_TIMEOUT_S", 0.2)
    async with serving(APP, timeout_keep_alive=1) as address:
        assert await raw(address, said) == b""


async def test_without_keep_alive_a_client_still_has_time_for_its_request(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "HEADER_TIMEOUT_S", 600.0)
    async with serving(APP, timeout_keep_alive=0) as address:
        reader, writer = await asyncio.open_connection(*address)
        for part in (b"GET / HT", b"TP/1.1\r\n\r\nGET / HT", b"TP/1.1\r\n\r\n"):
            await raw(address, b"GET / HTTP/1.1\r\n\r\n")  # one that came later has been let go
            writer.write(part)
        assert (await asyncio.wait_for(reader.read(), 30)).count(b"200 OK") == 2
        writer.close()


def test_how_long_a_connection_is_kept(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("VLLM_HTTP_TIMEOUT_KEEP_ALIVE", raising=False)
    assert limits.get_keep_alive_s() > 90, "proxies in Go keep them so long"
    for text, seconds in (("620", 620), ("", limits.DEFAULT_KEEP_ALIVE_S), ("0", 0)):
        monkeypatch.setenv("VLLM_HTTP_TIMEOUT_KEEP_ALIVE", text)
        assert limits.get_keep_alive_s() == seconds
    for text in ("-1", "1.5", "a minute", "9" * 20):
        monkeypatch.setenv("VLLM_HTTP_TIMEOUT_KEEP_ALIVE", text)
        with pytest.raises(ConfigError, match=r"VLLM_HTTP_TIMEOUT_KEEP_ALIVE: .*expected whole seconds"):
            limits.get_keep_alive_s()


async def test_connections_are_kept_as_long_as_they_should(socket_dir: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """On the public socket as the variable says; our own processes keep theirs."""
    monkeypatch.setenv("VLLM_HTTP_TIMEOUT_KEEP_ALIVE", "1")
    tasks = BackgroundTasks(pytest.fail)  # type: ignore[arg-type]
    listener = socket.create_server(("127.0.0.1", 0))
    answering = HttpServers(APP, APP, [listener], SettingsSources({}, {}).load().settings, tasks)
    answering.open_internal(str(socket_dir / "http.sock"))
    answering.open_public()
    await asyncio.sleep(0.1)
    streams = (
        await asyncio.open_unix_connection(socket_dir / "http.sock"),
        await asyncio.open_connection(*listener.getsockname()),
    )
    for reader, writer in streams:
        writer.write(b"GET /x HTTP/1.1\r\nHost: x\r\n\r\n")
        assert await reader.readuntil(b"\r\n") == b"HTTP/1.1 200 OK\r\n"
        await reader.read(1 << 16)
    assert await asyncio.wait_for(streams[1][0].read(), 5) == b"", "closed"
    await asyncio.sleep(1)
    reader, writer = streams[0]
    writer.write(b"GET /x HTTP/1.1\r\nHost: x\r\n\r\n")
    assert await reader.readuntil(b"\r\n") == b"HTTP/1.1 200 OK\r\n"
    for _, writer in streams:
        writer.close()
    answering.close()
    await tasks.drain(5)
    listener.close()


async def test_a_certificate_that_has_gone_bad_does_not_end_the_supervisor(tmp_path: Path) -> None:
    cert, key = write_self_signed(tmp_path)
    settings = SettingsSources({"ssl_certfile": cert, "ssl_keyfile": key}, {}).load().settings
    failures: list[str] = []
    tasks = BackgroundTasks(failures.append)
    with socket.create_server(("127.0.0.1", 0)) as listener, capture_logs() as logs:
        answering = HttpServers(APP, APP, [listener], settings, tasks)
        cert.write_text("nonsense")
        answering.open_public()
        await tasks.drain(5)
    assert (failures, [line["event"] for line in logs]) == ([], ["certificate_unreadable"])


async def test_the_supervisor_speaks_tls_and_takes_a_new_certificate(tmp_path: Path, socket_dir: Path) -> None:
    cert, key = write_self_signed(tmp_path)
    settings = SettingsSources({"ssl_certfile": cert, "ssl_keyfile": key}, {}).load().settings
    tasks = BackgroundTasks(pytest.fail)  # type: ignore[arg-type]
    listener = socket.create_server(("127.0.0.1", 0))
    answering = HttpServers(APP, APP, [listener], settings, tasks)
    answering.open_internal(str(socket_dir / "http.sock"))
    answering.open_public()
    url = f"https://localhost:{listener.getsockname()[1]}"

    async def status() -> int:
        context = ssl.create_default_context(cafile=str(cert))
        async with httpx.AsyncClient(verify=context) as http:
            for _ in range(200):
                with contextlib.suppress(httpx.ConnectError):
                    return (await http.get(url)).status_code
                await asyncio.sleep(0.01)
        raise AssertionError("no answer that this certificate proves")

    assert await status() == 200
    with pytest.raises(httpx.TransportError):
        async with httpx.AsyncClient() as http:
            await http.get(url.replace("https", "http"))
    write_self_signed(tmp_path)
    answering.apply_settings(settings)
    assert await status() == 200, "the new one proves it"
    cert.write_text("nonsense")
    with pytest.raises(ConfigError, match="--ssl-certfile"):
        answering.apply_settings(settings)
    assert stat.S_IMODE((socket_dir / "http.sock").stat().st_mode) == 0o600
    answering.close()
    await tasks.drain(5)


@pytest.mark.parametrize("source", ["flag", "variable", "line"])
def test_tls_that_cannot_work_is_named_where_it_was_given(tmp_path: Path, source: str) -> None:
    cert, key = write_self_signed(tmp_path)
    other = write_self_signed(_made(tmp_path / "other"))[1]
    locked, passphrase = write_self_signed(_made(tmp_path / "locked"), passphrase=b"secret")
    nowhere, file = tmp_path / "nowhere", tmp_path / "c.toml"

    def problem(bad: str, **given: Any) -> str:
        """What is said, without the place where `bad` was given, which it must begin with."""
        texts = {name: str(value) for name, value in given.items()}
        line = list(given).index(bad) + 1
        if source == "flag":
            sources, label = SettingsSources(given, {}), "--" + bad.replace("_", "-")
        elif source == "variable":
            sources = SettingsSources({}, {f"ELASTIC_{name.upper()}": text for name, text in texts.items()})
            label = f"ELASTIC_{bad.upper()}"
        else:
            file.write_text("".join(f"{name} = '{text}'\n" for name, text in texts.items()))
            sources, label = SettingsSources({"config": file}, {}), f"{file}:{line}: {bad}"
        with pytest.raises(ConfigError) as error:
            sources.load()
        said = str(error.value)
        assert said.startswith(f"{label}: ")
        return said.removeprefix(f"{label}: ")

    pair = {"ssl_certfile": cert, "ssl_keyfile": key}
    assert problem("ssl_keyfile", ssl_keyfile=key).startswith("without the daemon's certificate")
    assert problem("ssl_certfile", ssl_certfile=nowhere) == f"{nowhere}: No such file or directory"
    assert problem("ssl_certfile", ssl_certfile=nowhere, ssl_keyfile=key) == f"{nowhere}: No such file or directory"
    assert problem("ssl_keyfile", ssl_certfile=cert, ssl_keyfile=nowhere) == f"{nowhere}: No such file or directory"
    mismatch = f"{other}: not the key of the certificate in {cert}"
    assert problem("ssl_keyfile", ssl_certfile=cert, ssl_keyfile=other) == mismatch
    assert problem("ssl_ca_certs", **pair, ssl_ca_certs=nowhere) == f"{nowhere}: No such file or directory"
    assert problem("ssl_cert_reqs", **pair, ssl_cert_reqs=2).startswith("2: clients are checked against --ssl-ca-certs")
    assert problem("ssl_ciphers", **pair, ssl_ciphers="none").startswith("none: ")
    said = problem("ssl_keyfile", ssl_certfile=locked, ssl_keyfile=passphrase)
    assert said == f"{passphrase}: a key with a passphrase cannot be used"
    whole = tmp_path / "whole.pem"
    whole.write_bytes(locked.read_bytes() + passphrase.read_bytes())
    assert problem("ssl_certfile", ssl_certfile=whole) == f"{whole}: a key with a passphrase cannot be used"


def test_without_a_certificate_there_is_no_tls() -> None:
    assert Settings().tls is None


def _made(directory: Path) -> Path:
    directory.mkdir()
    return directory
