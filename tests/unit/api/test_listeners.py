"""Binding the public socket, its error messages, and behavior when file descriptors run out."""

import asyncio
import contextlib
import errno
import socket
import sys
import textwrap
from collections.abc import AsyncIterator
from unittest.mock import Mock

import pytest

from elastic_daemon.api.listeners import Listener, bind_listener, is_loopback, strip_brackets
from elastic_daemon.errors import ConfigError, StartError


def reaches(family: socket.AddressFamily, address: str, port: int) -> bool:
    with socket.socket(family, socket.SOCK_STREAM) as client:
        return client.connect_ex((address, port)) == 0


def has_ipv6() -> bool:
    with contextlib.suppress(OSError), socket.socket(socket.AF_INET6) as probe:
        probe.bind(("::1", 0))
        return True
    return False


needs_ipv6 = pytest.mark.skipif(not has_ipv6(), reason="this machine has no IPv6")


@needs_ipv6
@pytest.mark.parametrize(
    ("host", "ipv4", "ipv6"),
    [("::", True, True), ("[::]", True, True), ("::1", False, True), ("[::1]", False, True), ("0.0.0.0", True, False)],
)
def test_address_families(host: str, ipv4: bool, ipv6: bool) -> None:
    with bind_listener(host, 0) as listener:
        port = listener.getsockname()[1]
        assert reaches(socket.AF_INET, "127.0.0.1", port) is ipv4
        assert reaches(socket.AF_INET6, "::1", port) is ipv6


def test_host_name_prefers_ipv4() -> None:
    with bind_listener("localhost", 0) as listener:
        assert listener.getsockname()[0] == "127.0.0.1"


def test_ipv6_brackets_are_stripped() -> None:
    assert [strip_brackets(host) for host in ("[::1]", "::1", "localhost")] == ["::1", "::1", "localhost"]
    assert is_loopback("[::1]") and is_loopback("LocalHost") and not is_loopback("[::]")


def test_bind_errors_name_the_flag_to_change(monkeypatch: pytest.MonkeyPatch) -> None:
    with bind_listener("127.0.0.1", 0) as taken:
        port = taken.getsockname()[1]
        with pytest.raises(StartError, match=f"127.0.0.1:{port}: .*--port") as raised:
            bind_listener("127.0.0.1", port)
    assert "--host" not in str(raised.value)
    with pytest.raises(StartError, match=r"192\.0\.2\.1:0: .*--host") as raised:
        bind_listener("192.0.2.1", 0)
    assert "--port" not in str(raised.value)
    for url in ("http://es:9200", "user@host"):
        with pytest.raises(ConfigError, match=f"--host {url}"):
            bind_listener(url, 0)
    monkeypatch.setattr(socket, "getaddrinfo", Mock(side_effect=socket.gaierror(socket.EAI_NONAME, "unknown name")))
    with pytest.raises(StartError, match=r"no-such-host\.invalid:0: unknown name.*--host"):
        bind_listener("no-such-host.invalid", 0)


LIMITED_SERVER = textwrap.dedent(
    """
    import asyncio, contextlib, resource, socket, sys
    import uvicorn, uvloop
    from starlette.requests import ClientDisconnect, Request
    from starlette.responses import PlainTextResponse
    from elastic_daemon.api.limits import BoundedHttpProtocol
    from elastic_daemon.api.listeners import bind_listener, suppress_accept_tracebacks
    from elastic_daemon.telemetry.logs import configure_logging

    async def app(scope, receive, send):
        with contextlib.suppress(ClientDisconnect):
            await Request(scope, receive).body()
        await PlainTextResponse("ok")(scope, receive, send)

    async def main():
        listener = bind_listener("127.0.0.1", 0)
        print(listener.getsockname()[1], flush=True)
        resource.setrlimit(resource.RLIMIT_NOFILE, (64, 64))
        server = uvicorn.Server(uvicorn.Config(app, http=BoundedHttpProtocol, log_level="warning"))
        server.capture_signals = contextlib.nullcontext
        suppress_accept_tracebacks(asyncio.get_running_loop())
        await server.serve([listener])

    configure_logging("info")
    (uvloop if sys.argv[1] == "uvloop" else asyncio).run(main())
    """
)


@contextlib.asynccontextmanager
async def limited_server(loop: str) -> AsyncIterator[tuple[int, list[str]]]:
    """Start a server that is limited to 64 file descriptors. Yield its port and a growing list of its log lines."""
    server = await asyncio.create_subprocess_exec(
        *(sys.executable, "-c", LIMITED_SERVER, loop),
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.PIPE,
    )
    assert server.stdout is not None and server.stderr is not None
    log_lines: list[str] = []

    async def collect(lines: asyncio.StreamReader) -> None:
        async for line in lines:
            log_lines.append(line.decode())

    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(collect(server.stderr))
        try:
            yield int(await server.stdout.readline()), log_lines
        finally:
            server.terminate()
    await server.wait()


@pytest.mark.long
@pytest.mark.parametrize("loop", ["asyncio", "uvloop"])
@pytest.mark.slow
async def test_idle_connections_are_closed_when_fds_run_low(loop: str) -> None:
    async with limited_server(loop) as (port, log_lines):
        idle = [await asyncio.open_connection("127.0.0.1", port) for _ in range(200)]
        async with asyncio.timeout(30):
            reader, writer = await asyncio.open_connection("127.0.0.1", port)
            writer.write(b"GET / HTTP/1.1\r\nHost: x\r\n\r\n")
            assert await reader.readline() == b"HTTP/1.1 200 OK\r\n"
        for _, connection in (*idle, (reader, writer)):
            connection.close()
    assert len([line for line in log_lines if "file_descriptors_low" in line]) == 1
    assert not [line for line in log_lines if "Traceback" in line]


@pytest.mark.long
async def test_accept_pauses_and_logs_once_without_fds() -> None:
    """All connections have a request in progress, so none can be closed."""
    async with limited_server("asyncio") as (port, log_lines):
        busy = []
        async with asyncio.timeout(60):
            while not any("connections_not_accepted" in line for line in log_lines):
                reader, writer = await asyncio.open_connection("127.0.0.1", port)
                writer.write(b"POST / HTTP/1.1\r\nHost: x\r\nContent-Length: 9\r\nExpect: 100-continue\r\n\r\n")
                busy.append(writer)
                with contextlib.suppress(TimeoutError):  # not accepted, which the server is about to log
                    assert await asyncio.wait_for(reader.readline(), 1) == b"HTTP/1.1 100 Continue\r\n"
        for writer in busy:
            writer.close()
        async with asyncio.timeout(30):
            reader, writer = await asyncio.open_connection("127.0.0.1", port)
            writer.write(b"GET / HTTP/1.1\r\nHost: x\r\n\r\n")
            assert await reader.readline() == b"HTTP/1.1 200 OK\r\n"
        writer.close()
    assert (
        len([line for line in log_lines if "connections_not_accepted" in line and "Too many open files" in line]) == 1
    )
    assert not [line for line in log_lines if "Traceback" in line]


def test_other_accept_errors_propagate() -> None:
    with Listener(socket.AF_INET, socket.SOCK_STREAM) as listener, pytest.raises(OSError) as error:
        listener.accept()  # the socket is not listening
    assert error.value.errno == errno.EINVAL
