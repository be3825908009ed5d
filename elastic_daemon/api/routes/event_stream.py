"""`/events` as server-sent events, to any number of readers of whom none can hold up the others.

A reader has a place in the log and nothing else: what it has not taken waits there, and is gone when the log has no
room for it any more. The transport buffers a few dozen kilobytes beside that. Who takes nothing for a while, or is
overtaken by the end of the log, is cut off, and may come back with its `Last-Event-ID`.
"""

from __future__ import annotations

import asyncio
from dataclasses import dataclass
from typing import Protocol

import structlog
from starlette.responses import Response
from starlette.types import Receive, Scope, Send

from elastic_daemon.telemetry.events import Event, EventLog
from elastic_daemon.telemetry.metrics import Metrics

log = structlog.get_logger(__name__)

MAX_STREAMS = 64

SSE_HEADERS = [
    (b"content-type", b"text/event-stream; charset=utf-8"),
    (b"cache-control", b"no-store"),
    (b"x-accel-buffering", b"no"),
]

MAX_BURST_EVENTS = 32
"""Events that are written before others get their turn."""


@dataclass(frozen=True)
class StreamTimeouts:
    """`heartbeat_s`: the longest silence. `send_s`: how long a reader may take nothing."""

    heartbeat_s: float = 15.0
    send_s: float = 20.0


class SlowReaderError(Exception):
    """A reader that is cut off. The message says why."""


class EventSource(Protocol):
    """Where events are recorded, and readers counted."""

    events: EventLog
    metrics: Metrics


class EventStreams:
    """All readers of one log. It asks `source` for nothing before the first reader comes."""

    def __init__(self, source: EventSource, timeouts: StreamTimeouts | None = None) -> None:
        self._source = source
        self._timeouts = timeouts or StreamTimeouts()
        self._readers = 0

    @property
    def is_full(self) -> bool:
        return self._readers >= MAX_STREAMS

    def open(self, since: int) -> EventStream:
        """An ASGI response: events after `since`, and then each as it happens."""
        return EventStream(self, since)

    async def serve(self, since: int, receive: Receive, send: Send) -> None:
        self._add_readers(+1)
        writing = asyncio.ensure_future(self._write(since, send))
        leaving = asyncio.ensure_future(_wait_for_disconnect(receive))
        try:
            await asyncio.wait({writing, leaving}, return_when=asyncio.FIRST_COMPLETED)
            if writing.done():
                writing.result()
        except SlowReaderError as error:
            self._source.metrics.record_stream_dropped()
            log.warning("event_stream_dropped", reason=str(error))
        finally:
            self._add_readers(-1)
            for task in (writing, leaving):
                task.cancel()
            await asyncio.gather(writing, leaving, return_exceptions=True)

    def _add_readers(self, change: int) -> None:
        self._readers += change
        self._source.metrics.set_event_streams(self._readers)

    async def _write(self, since: int, send: Send) -> None:
        await send({"type": "http.response.start", "status": 200, "headers": SSE_HEADERS})
        events = self._source.events
        at = since if since <= events.newest_id else 0
        if at < events.oldest_id - 1:
            await self._send(send, f": events {at + 1} to {events.oldest_id - 1} are no longer kept\n\n")
            at = events.oldest_id - 1
        while True:
            for number, event in enumerate(events.after(at)):
                await self._send(send, _encode(event))
                at = event.id
                if number % MAX_BURST_EVENTS == MAX_BURST_EVENTS - 1:
                    await asyncio.sleep(0)
                if at < events.oldest_id - 1:
                    raise SlowReaderError(f"it has got event {at}, and the first one kept is {events.oldest_id}")
            if events.closed:
                return await send({"type": "http.response.body", "body": b""})
            try:
                async with asyncio.timeout(self._timeouts.heartbeat_s):
                    await events.wait_for_event(at)
            except TimeoutError:
                await self._send(send, ": still here\n\n")

    async def _send(self, send: Send, text: str) -> None:
        try:
            async with asyncio.timeout(self._timeouts.send_s):
                await send({"type": "http.response.body", "body": text.encode(), "more_body": True})
        except TimeoutError as error:
            raise SlowReaderError(f"it has taken nothing for {self._timeouts.send_s:g} s") from error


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


def _encode(event: Event) -> str:
    return f"id: {event.id}\nevent: {event.name}\ndata: {event.text}\n\n"
