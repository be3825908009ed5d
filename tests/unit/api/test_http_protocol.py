"""A response's head waits for its body, also if that is empty or late."""

import asyncio
from asyncio.selector_events import _SelectorSocketTransport

import pytest

from tests.unit.api.http_server import serving


@pytest.fixture
def empty_buffers(monkeypatch):
    """Record the empty buffers that `writelines` gets. Some Python versions then spin, and never close the socket."""
    empty, writelines = [], _SelectorSocketTransport.writelines

    def record(transport, buffers):
        empty.extend(buffer for buffer in buffers if not buffer)
        writelines(transport, buffers)

    monkeypatch.setattr(_SelectorSocketTransport, "writelines", record)
    return empty


@pytest.mark.parametrize("is_late", [False, True])
@pytest.mark.parametrize(("method", "body"), [(b"GET", b"text"), (b"GET", b""), (b"HEAD", b"text")])
async def test_response_is_complete_and_its_connection_closes(method, body, is_late, empty_buffers):
    has_head = asyncio.Event()

    async def app(scope, receive, send):
        await send({"type": "http.response.start", "status": 200, "headers": [(b"content-length", b"%d" % len(body))]})
        if is_late:
            await has_head.wait()
        await send({"type": "http.response.body", "body": body})

    async with asyncio.timeout(10), serving(app) as address:
        reader, writer = await asyncio.open_connection(*address)
        writer.write(method + b" / HTTP/1.1\r\nHost: a\r\nConnection: close\r\n\r\n")
        assert (await reader.readuntil(b"\r\n\r\n")).startswith(b"HTTP/1.1 200 ")
        has_head.set()
        assert await reader.read() == (b"" if method == b"HEAD" else body)
        writer.close()
    assert not empty_buffers
