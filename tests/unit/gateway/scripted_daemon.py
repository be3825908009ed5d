"""A daemon's side of the tunnel, whose streams advance only when a test says so."""

import asyncio
from dataclasses import dataclass

import msgspec
from aiohttp import web

from elastic_daemon.wire import tunnel
from elastic_daemon.wire.tunnel import Frame, ResponseHead, ServerState, ServerStatus, encode_frame
from tests.support.gateway import KEY


@dataclass
class Attempt:
    """One request that has reached the daemon. Each event's journal entry is the event itself."""

    request: web.BaseRequest
    response: web.StreamResponse
    journal: bytes
    body: bytes
    closed: asyncio.Event

    async def send(self, kind, payload=b""):
        await self.response.write(encode_frame(kind, payload))

    async def begin(self):
        head = ResponseHead(200, [("content-type", "text/event-stream")])
        await self.send(Frame.HEAD, msgspec.msgpack.encode(head))
        await self.send(Frame.DATA, self.journal)
        return self

    async def emit(self, text):
        for kind in (Frame.JOURNAL, Frame.DATA):
            await self.send(kind, f"data: {text}\n\n".encode())

    def die(self):
        self.request.transport.close()


class ScriptedDaemon:
    def __init__(self, weights="w", tls=None, **status):
        self.status = {"has_room": True} | status
        self.state, self._weights, self._tls = ServerState.READY, weights, tls
        self.attempts = asyncio.Queue()

    async def __aenter__(self):
        server = web.Server(self._handle, handler_cancellation=True, access_log=None)
        self._runner = web.ServerRunner(server, shutdown_timeout=0.1)
        await self._runner.setup()
        await web.TCPSite(self._runner, "127.0.0.1", 0, ssl_context=self._tls).start()
        self.url = f"{'https' if self._tls else 'http'}://localhost:{self._runner.addresses[0][1]}"
        return self

    async def __aexit__(self, *_):
        await self._runner.cleanup()

    async def accept(self):
        return await (await asyncio.wait_for(self.attempts.get(), 60)).begin()

    async def _handle(self, request):
        if request.headers.get(tunnel.KEY_HEADER) != KEY:
            return web.Response(status=403)
        if request.path == tunnel.STATUS_PATH:
            status = msgspec.json.encode(ServerStatus(self.state, self._weights, **self.status))
            return web.Response(body=status, content_type=tunnel.CONTENT_TYPE)
        if request.path == "/version":
            return web.Response(status=401 if request.headers.get("Authorization") == "Bearer wrong" else 200)
        data, size = await request.content.read(), int(request.headers.get(tunnel.JOURNAL_BYTES_HEADER, 0))
        response = web.StreamResponse(
            headers={"Content-Type": tunnel.CONTENT_TYPE, tunnel.WEIGHTS_HEADER: self._weights}
        )
        await response.prepare(request)
        self.attempts.put_nowait(attempt := Attempt(request, response, data[:size], data[size:], asyncio.Event()))
        try:
            await asyncio.Future()
        finally:
            attempt.closed.set()
