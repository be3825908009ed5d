"""How connections with TLS end, in the loops of both processes that accept them."""

from __future__ import annotations

import asyncio
import functools
import socket
import ssl

import pytest
import uvloop

from tests.support.certificates import write_self_signed
from tests.unit.api.http_server import serving

pytestmark = pytest.mark.long

PIECE = b"x" * (8 << 20)
"""More than the kernel takes."""


@pytest.fixture
def tls(tmp_path):
    cert, key = write_self_signed(tmp_path)
    return {"ssl_certfile": str(cert), "ssl_keyfile": str(key)}


def ask(address, tls, request):
    context = ssl.create_default_context(cafile=tls["ssl_certfile"])
    client = context.wrap_socket(socket.create_connection(address, 30), server_hostname="localhost")
    client.sendall(request)
    return client


def body(client):
    with client, client.makefile("rb") as answer:
        return answer.read().partition(b"\r\n\r\n")[2]


def answering(pieces, written):
    async def app(scope, receive, send):
        length = b"%d" % sum(map(len, pieces))
        await send({"type": "http.response.start", "status": 200, "headers": [(b"content-length", length)]})
        for number, piece in enumerate(pieces, 1):
            await send({"type": "http.response.body", "body": piece, "more_body": number < len(pieces)})
        written.set()

    return app


@pytest.mark.parametrize("run", [asyncio.run, uvloop.run])
def test_a_stop_does_not_wait_for_a_client_that_has_all_and_reads_nothing(run, tls):
    async def main():
        written = asyncio.Event()
        async with asyncio.timeout(20), serving(answering([b"all"], written), **tls) as address:  # the loop waits 30 s
            client = await asyncio.to_thread(ask, address, tls, b"GET / HTTP/1.1\r\n\r\n")
            await written.wait()
        assert body(client) == b"all"

    run(main())


@pytest.mark.parametrize("pieces", [[PIECE], [PIECE, PIECE]], ids=["below TLS", "in TLS"])
@pytest.mark.parametrize("stops", [False, True])
def test_a_slow_reader_gets_all_that_waits_for_it(tls, monkeypatch, pieces, stops):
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
        request = b"GET / HTTP/1.1\r\n%s\r\n" % (b"" if stops else b"Connection: close\r\n")
        async with asyncio.timeout(60), serving(answering(pieces, written), **tls) as address:
            client = await asyncio.to_thread(ask, address, tls, request)
            await written.wait()
            reading = asyncio.ensure_future(read_late(client))
            if not stops:
                await reading
        assert len(await reading) == sum(map(len, pieces))

    uvloop.run(main())


def test_a_client_that_still_sends_gets_its_refusal(tls):
    async def main():
        async with asyncio.timeout(60), serving(answering([b""], asyncio.Event()), **tls) as address:
            client = await asyncio.to_thread(ask, address, tls, b"GET / HTTP/1.1\r\nLong: " + PIECE)
            assert b"431" in await asyncio.to_thread(body, client)

    uvloop.run(main())
