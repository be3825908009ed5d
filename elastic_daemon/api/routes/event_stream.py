"""`/events` as server-sent events, without letting a slow reader delay the others.

A reader has only a position in the event log, plus the transport's buffer of a few dozen kilobytes. It is disconnected
if it stops reading or falls behind the oldest retained event, and can resume with `Last-Event-ID`.
"""

import asyncio
from typing import Protocol

import structlog
from starlette.responses import Response
from starlette.types import Receive, Scope, Send

from elastic_daemon.telemetry.events import EventLog
from elastic_daemon.telemetry.metrics import Metrics

log = structlog.get_logger(__name__)

MAX_STREAMS = 64
MAX_BURST_EVENTS = 32  # written to one reader before yielding to the event loop
HEARTBEAT_INTERVAL_S = 15.0  # an idle stream gets a comment this often
SEND_TIMEOUT_S = 20.0  # a reader that blocks a write for this long is disconnected
SSE_HEADERS = [
    (b"content-type", b"text/event-stream; charset=utf-8"),
    (b"cache-control", b"no-store"),
    (b"x-accel-buffering", b"no"),
]


class SlowReaderError(Exception):
    pass


class EventSource(Protocol):
    events: EventLog
    metrics: Metrics


class EventStreams:
    """Serves all readers of an event log. `source` is not accessed before the first reader connects."""

    def __init__(self, source: EventSource) -> None:
        self._source = source
        self._readers = 0

    @property
    def is_full(self) -> bool:
        return self._readers >= MAX_STREAMS

    async def serve(self, since: int, receive: Receive, send: Send) -> None:
        """Send the events after `since`, then each new one, until the reader disconnects or the log is closed."""
        self._add_readers(+1)
        writer = asyncio.ensure_future(self._write(since, send))
        disconnect = asyncio.ensure_future(_wait_for_disconnect(receive))
        try:
            await asyncio.wait({writer, disconnect}, return_when=asyncio.FIRST_COMPLETED)
            if writer.done():
                writer.result()
        except SlowReaderError as error:
            self._source.metrics.event_streams_dropped.inc()
            log.warning("event_stream_dropped", reason=str(error))
        finally:
            self._add_readers(-1)
            writer.cancel()
            disconnect.cancel()
            await asyncio.gather(writer, disconnect, return_exceptions=True)

    def _add_readers(self, change: int) -> None:
        self._readers += change
        self._source.metrics.event_streams.set(self._readers)

    async def _write(self, since: int, send: Send) -> None:
        await send({"type": "http.response.start", "status": 200, "headers": SSE_HEADERS})
        events = self._source.events
        last_id = since if since <= events.newest_id else 0
        if last_id < (evicted_id := events.evicted_id):
            await self._send(send, f": events {last_id + 1} to {evicted_id} are no longer kept\n\n")
            last_id = evicted_id
        while True:
            for count, event in enumerate(events.after(last_id), 1):
                await self._send(send, f"id: {event.id}\nevent: {event.name}\ndata: {event.text}\n\n")
                last_id = event.id
                if count % MAX_BURST_EVENTS == 0:
                    await asyncio.sleep(0)
                if last_id < events.evicted_id:
                    raise SlowReaderError(f"the reader is at event {last_id}, but the log has dropped later ones")
            if events.closed:
                return await send({"type": "http.response.body", "body": b""})
            try:
                async with asyncio.timeout(HEARTBEAT_INTERVAL_S):
                    await events.wait_for_event(last_id)
            except TimeoutError:
                await self._send(send, ": still here\n\n")

    async def _send(self, send: Send, text: str) -> None:
        try:
            async with asyncio.timeout(SEND_TIMEOUT_S):
                await send({"type": "http.response.body", "body": text.encode(), "more_body": True})
        except TimeoutError as error:
            raise SlowReaderError(f"the reader accepted no data for {SEND_TIMEOUT_S:g} s") from error


class EventStream(Response):
    def __init__(self, streams: EventStreams, since: int) -> None:
        super().__init__()
        self._streams = streams
        self._since = since

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        await self._streams.serve(self._since, receive, send)


async def _wait_for_disconnect(receive: Receive) -> None:
    while (await receive())["type"] != "http.disconnect":
        pass
