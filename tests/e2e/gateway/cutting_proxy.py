"""A proxy between a gateway and a daemon that breaks every request twice, as the death of its server would."""

import contextlib
from collections import Counter

import aiohttp
from aiohttp import web

from elastic_daemon.gateway.headers import PER_CONNECTION
from elastic_daemon.wire import tunnel
from elastic_daemon.wire.tunnel import Frame, FrameReader, encode_frame

DROPPED = {*PER_CONNECTION, b"content-length"}


class CuttingProxy:
    """Attempt `i` of a request is cut after `cuts[i]` frames of new data. `edit` changes the body of a resumed one."""

    def __init__(self, backend, cuts=(5, 7), edit=lambda journal, body: (journal, body)):
        self._backend, self._cuts, self._edit = backend, cuts, edit
        self._attempts = Counter()
        self.resumed = set()

    @contextlib.asynccontextmanager
    async def serve(self):
        async with aiohttp.ClientSession(connector=aiohttp.TCPConnector(limit=0)) as self._session:
            runner = web.ServerRunner(web.Server(self._handle, handler_cancellation=True, access_log=None))
            await runner.setup()
            await web.TCPSite(runner, "127.0.0.1", 0).start()
            try:
                yield f"http://127.0.0.1:{runner.addresses[0][1]}"
            finally:
                await runner.cleanup()

    async def _handle(self, request):
        data, size = await request.read(), int(request.headers.get(tunnel.JOURNAL_BYTES_HEADER, 0))
        journal, body = data[:size], data[size:]
        attempt = self._attempts[body]
        self._attempts[body] += 1
        if journal:
            self.resumed.add(body)
            journal, body = self._edit(journal, body)
        headers = {k: v for k, v in request.headers.items() if k.lower().encode() not in DROPPED}
        headers[tunnel.JOURNAL_BYTES_HEADER] = str(len(journal))
        url = self._backend + request.path_qs
        async with self._session.request(request.method, url, headers=headers, data=journal + body) as answer:
            response = web.StreamResponse(status=answer.status, headers=answer.headers)
            await response.prepare(request)
            if not body or attempt >= len(self._cuts):
                async for chunk in answer.content.iter_any():
                    await response.write(chunk)
                return response
            reader, left = FrameReader(), self._cuts[attempt]
            async for chunk in answer.content.iter_any():
                for kind, payload in reader.feed(chunk):
                    # A replay has no journal entries, so those count the new data. A short response loses its end.
                    left -= kind == Frame.JOURNAL
                    if left < 0 or kind == Frame.END:
                        await response.write(encode_frame(Frame(kind), payload)[:3])
                        request.transport.close()
                        return response
                    await response.write(encode_frame(Frame(kind), payload))
            return response
