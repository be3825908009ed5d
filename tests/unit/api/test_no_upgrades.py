"""A request with an `Upgrade` header is handled exactly like the same request without it."""

import asyncio
import re

import pytest
import uvicorn
from starlette.requests import ClientDisconnect, Request
from starlette.responses import Response
from uvicorn.server import ServerState

from elastic_daemon.api.limits import BoundedHttpProtocol

UPGRADE = b"Upgrade: h2c\r\n"
POST = (
    b"POST /a?b HTTP/1.1\r\nHost: a\r\nConnection: Upgrade, HTTP2-Settings\r\n"
    + UPGRADE
    + b"X-Empty:\r\nHTTP2-Settings: AA\r\n"
)
GET = b"GET /next HTTP/1.1\r\nHost: a\r\n\r\n"
SIZED = b"Content-Length: %d\r\n\r\n%s" % (len(GET), GET)
CHUNKED = b"Transfer-Encoding: chunked\r\n\r\n2\r\nab\r\n1\r\nc\r\n0\r\n\r\n"


async def echo(scope, receive, send):
    headers = sorted(scope["headers"])
    try:
        body = await Request(scope, receive).body()
    except ClientDisconnect:
        return
    await Response(repr((scope["path"], scope["query_string"], headers, body)))(scope, receive, send)


class FakeTransport(asyncio.Transport):
    """A fake transport, because a real socket would not let the test choose the read boundaries."""

    written, closed = b"", False

    def get_extra_info(self, name, default=None):
        return self if name == "socket" else default

    def fileno(self):
        return 0

    def getsockname(self):
        return ("127.0.0.1", 1)

    getpeername = getsockname

    def write(self, data):
        self.written += b"" if self.closed else data

    def close(self):
        self.closed = True

    def is_closing(self):
        return self.closed

    def pause_reading(self):
        pass

    resume_reading = pause_reading


async def responses(*reads: bytes) -> bytes:
    state, transport = ServerState(), FakeTransport()
    http = BoundedHttpProtocol(uvicorn.Config(echo, ws="none", log_config=None), state, {})
    http.connection_made(transport)
    for read in reads:
        http.data_received(read)
    if transport.closed:
        http.connection_lost(None)
    async with asyncio.timeout(10):
        while state.tasks:
            await asyncio.sleep(0)
    http.connection_lost(None)
    return transport.written


@pytest.mark.parametrize(
    ("sent", "statuses"),
    [
        (POST + SIZED, [200]),
        (POST + CHUNKED + GET, [200, 200]),
        (GET + POST + SIZED + POST + b"\r\n" + POST + CHUNKED, [200] * 4),
        (POST + b"Expect: 100-continue\r\n" + SIZED, [100, 200]),
        (POST + b"Connection: close\r\n" + SIZED + GET, [200]),
        (POST.replace(b"1.1", b"1.0") + SIZED + GET, [200]),
        (POST + b"Content-Length: 1\r\n" + CHUNKED, [400]),
        (POST + b"Content-Length: 1\r\n" + SIZED, [400]),
        (POST + b"Transfer-Encoding: gzip\r\n\r\n" + GET, [400]),
        (b"CONNECT / HTTP/1.1\r\nHost: a\r\n\r\n" + GET, [400]),
    ],
)
async def test_upgrade_header_is_ignored_at_any_read_boundary(sent, statuses):
    plain = await responses(sent.replace(UPGRADE, b""))
    assert [int(status) for status in re.findall(rb"HTTP/1.1 (\d+) ", plain)] == statuses
    for cut in range(len(sent)):
        assert await responses(sent[:cut], sent[cut:]) == plain, cut
    assert await responses(*(bytes([byte]) for byte in sent)) == plain
