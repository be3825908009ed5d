"""Where the daemon listens, what it says when it cannot, and what it does without descriptors."""

from __future__ import annotations

import asyncio
import contextlib
import errno
import socket
import sys
import textwrap
from collections.abc import AsyncIterator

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
    ("host", "four", "six"),
    [("::", True, True), ("[::]", True, True), ("::1", False, True), ("[::1]", False, True), ("0.0.0.0", True, False)],
)
def test_families(host: str, four: bool, six: bool) -> None:
    with bind_listener(host, 0) as listener:
        port = listener.getsockname()[1]
        assert reaches(socket.AF_INET, "127.0.0.1", port) is four
        assert reaches(socket.AF_INET6, "::1", port) is six


def test_a_name_is_an_ipv4_address_first() -> None:
    with bind_listener("localhost", 0) as listener:
        assert listener.getsockname()[0] == "127.0.0.1"


def test_brackets_are_no_part_of_an_address() -> None:
    assert [strip_brackets(host) for host in ("[::1]", "::1", "localhost")] == ["::1", "::1", "localhost"]
    assert is_loopback("[::1]") and is_loopback("LocalHost") and not is_loopback("[::]")


def test_what_is_said_fits_the_trouble() -> None:
    with bind_listener("127.0.0.1", 0) as taken:
        port = taken.getsockname()[1]
        with pytest.raises(StartError, match=f"cannot listen on 127.0.0.1:{port}: .*choose another --port"):
            bind_listener("127.0.0.1", port)
    with pytest.raises(StartError, match="no interface of this machine has this address: choose another --host"):
        bind_listener("192.0.2.1", 0)
    with pytest.raises(StartError, match="--host takes a name or an address of this machine"):
        bind_listener("no-such-host.invalid", 0)
    for url in ("http://es:9200", "user@host"):
        with pytest.raises(ConfigError, match=r"--host .*expected a name or an address alone"):
            bind_listener(url, 0)


WITHOUT_DESCRIPTORS = textwrap.dedent(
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
async def scarce(loop: str) -> AsyncIterator[tuple[int, list[str]]]:
    """The port of a server with 64 descriptors, and what it says."""
    server = await asyncio.create_subprocess_exec(
        *(sys.executable, "-c", WITHOUT_DESCRIPTORS, loop),
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.PIPE,
    )
    assert server.stdout is not None and server.stderr is not None
    said: list[str] = []

    async def listen(lines: asyncio.StreamReader) -> None:
        async for line in lines:
            said.append(line.decode())

    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(listen(server.stderr))
        try:
            yield int(await server.stdout.readline()), said
        finally:
            server.terminate()
    await server.wait()


@pytest.mark.long
@pytest.mark.parametrize("loop", ["asyncio", "uvloop"])
@pytest.mark.slow
@pytest.mark.ci
async def test_idle_connections_make_room_when_descriptors_are_scarce(loop: str) -> None:
    async with scarce(loop) as (port, said):
        idle = [await asyncio.open_connection("127.0.0.1", port) for _ in range(200)]
        async with asyncio.timeout(30):
            reader, writer = await asyncio.open_connection("127.0.0.1", port)
            writer.write(b"GET / HTTP/1.1\r\nHost: x\r\n\r\n")
            assert await reader.readline() == b"HTTP/1.1 200 OK\r\n"
        for _, connection in (*idle, (reader, writer)):
            connection.close()
    assert len([line for line in said if "descriptors_scarce" in line]) == 1
    assert not [line for line in said if "Traceback" in line]


@pytest.mark.long
async def test_without_descriptors_it_waits_and_says_so_once() -> None:
    """With requests under way on all connections, none of them can make room."""
    async with scarce("asyncio") as (port, said):
        busy = []
        async with asyncio.timeout(60):
            while not any("connections_not_accepted" in line for line in said):
                reader, writer = await asyncio.open_connection("127.0.0.1", port)
                writer.write(b"POST / HTTP/1.1\r\nHost: x\r\nContent-Length: 9\r\nExpect: 100-continue\r\n\r\n")
                busy.append(writer)
                with contextlib.suppress(TimeoutError):  # it is not accepted: the server is about to say so
                    assert await asyncio.wait_for(reader.readline(), 1) == b"HTTP/1.1 100 Continue\r\n"
        for writer in busy:
            writer.close()
        async with asyncio.timeout(30):
            reader, writer = await asyncio.open_connection("127.0.0.1", port)
            writer.write(b"GET / HTTP/1.1\r\nHost: x\r\n\r\n")
            assert await reader.readline() == b"HTTP/1.1 200 OK\r\n"
        writer.close()
    assert len([line for line in said if "connections_not_accepted" in line and "Too many open files" in line]) == 1
    assert not [line for line in said if "Traceback" in line]


def test_other_errors_of_accept_are_not_held_back() -> None:
    with Listener(socket.AF_INET, socket.SOCK_STREAM) as listener, pytest.raises(OSError) as error:
        listener.accept()  # it does not listen
    assert error.value.errno == errno.EINVAL
