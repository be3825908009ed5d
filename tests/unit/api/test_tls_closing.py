"""Closing TLS connections, with both asyncio (the supervisor) and uvloop (the front end)."""

import asyncio
import functools
import socket
import ssl

import pytest
import uvloop

from tests.support.certificates import write_self_signed
from tests.unit.api.http_server import serving

pytestmark = pytest.mark.long

CHUNK = b"x" * (8 << 20)
"""Larger than the kernel's socket buffers."""


@pytest.fixture
def tls(tmp_path):
    cert, key = write_self_signed(tmp_path)
    return {"ssl_certfile": str(cert), "ssl_keyfile": str(key)}


def send_request(address, tls, request):
    context = ssl.create_default_context(cafile=tls["ssl_certfile"])
    client = context.wrap_socket(socket.create_connection(address, 30), server_hostname="localhost")
    client.sendall(request)
    return client


def body(client):
    with client, client.makefile("rb") as response:
        return response.read().partition(b"\r\n\r\n")[2]


def make_app(chunks, written):
    async def app(scope, receive, send):
        length = b"%d" % sum(map(len, chunks))
        await send({"type": "http.response.start", "status": 200, "headers": [(b"content-length", length)]})
        for number, chunk in enumerate(chunks, 1):
            await send({"type": "http.response.body", "body": chunk, "more_body": number < len(chunks)})
        written.set()

    return app


@pytest.mark.parametrize("run", [asyncio.run, uvloop.run])
def test_shutdown_does_not_wait_for_an_idle_client(run, tls):
    async def main():
        written = asyncio.Event()
        async with asyncio.timeout(20), serving(make_app([b"all"], written), **tls) as address:  # the loop waits 30 s
            client = await asyncio.to_thread(send_request, address, tls, b"GET / HTTP/1.1\r\nHost: a\r\n\r\n")
            await written.wait()
        assert body(client) == b"all"

    run(main())


@pytest.mark.parametrize("chunks", [[CHUNK], [CHUNK, CHUNK]], ids=["buffered below TLS", "buffered in TLS"])
@pytest.mark.parametrize("stops", [False, True])
def test_slow_reader_gets_the_whole_response(tls, monkeypatch, chunks, stops):
    limit_s = 0.05
    monkeypatch.setattr(
        uvloop.Loop,
        "create_server",
        functools.partialmethod(uvloop.Loop.create_server, ssl_shutdown_timeout=limit_s),
    )

    async def read_late(client):
        await asyncio.sleep(10 * limit_s)
        return await asyncio.to_thread(body, client)

    async def main():
        written = asyncio.Event()
        request = b"GET / HTTP/1.1\r\nHost: a\r\n%s\r\n" % (b"" if stops else b"Connection: close\r\n")
        async with asyncio.timeout(60), serving(make_app(chunks, written), **tls) as address:
            client = await asyncio.to_thread(send_request, address, tls, request)
            await written.wait()
            reading = asyncio.ensure_future(read_late(client))
            if not stops:
                await reading
        assert len(await reading) == sum(map(len, chunks))

    uvloop.run(main())


def test_client_that_is_still_sending_gets_its_431(tls):
    async def main():
        async with asyncio.timeout(60), serving(make_app([b""], asyncio.Event()), **tls) as address:
            client = await asyncio.to_thread(send_request, address, tls, b"GET / HTTP/1.1\r\nHost: a\r\nLong: " + CHUNK)
            assert b"431" in await asyncio.to_thread(body, client)

    uvloop.run(main())
