"""/events as a stream: backlog, multiple and slow readers, and shutdown."""

import asyncio
import json
from collections.abc import AsyncIterator
from typing import Any

import httpx
import pytest
from prometheus_client.parser import text_string_to_metric_families

from elastic_daemon.api.routes import event_stream
from elastic_daemon.api.routes.app import make_control_app
from elastic_daemon.api.routes.event_stream import MAX_STREAMS
from elastic_daemon.node.runtime.shared_memory import SharedLog
from elastic_daemon.telemetry.events import MAX_EVENTS, EventLog
from tests.support.messages import numbers_in
from tests.unit.head.supervisor.supervised_plane import Plane, control_client

pytestmark = pytest.mark.long


@pytest.fixture
def plane() -> Plane:
    return Plane()


@pytest.fixture
async def client(plane: Plane) -> AsyncIterator[httpx.AsyncClient]:
    async with control_client(plane) as client:
        yield client


class Stream:
    """Reads `/events` as a stream, which httpx's ASGI transport cannot. Clearing `reading` blocks the server's send."""

    def __init__(self, plane: Plane, headers: dict[str, str], query: str = "", app: Any = None) -> None:
        self.status = 0
        self.reading = asyncio.Event()
        self.reading.set()
        self.headers: dict[str, str] = {}
        self._disconnected = asyncio.Event()
        self._received: asyncio.Queue[str] = asyncio.Queue()
        scope: dict[str, Any] = {
            "type": "http",
            "asgi": {"version": "3.0", "spec_version": "2.3"},
            "http_version": "1.1",
            "method": "GET",
            "path": "/events",
            "raw_path": b"/events",
            "root_path": "",
            "scheme": "http",
            "query_string": query.encode(),
            "headers": [(k.encode(), v.encode()) for k, v in {"accept": "text/event-stream", **headers}.items()],
        }
        self.task = asyncio.create_task((app or make_control_app(plane))(scope, self._receive, self._send))

    async def _receive(self) -> dict[str, Any]:
        await self._disconnected.wait()
        return {"type": "http.disconnect"}

    async def _send(self, message: Any) -> None:
        if message["type"] == "http.response.start":
            self.status = message["status"]
            self.headers = {k.decode(): v.decode() for k, v in message["headers"]}
        elif message.get("body"):
            await self.reading.wait()
            await self._received.put(message["body"].decode())

    async def text(self) -> str:
        return await asyncio.wait_for(self._received.get(), 10)

    async def event(self) -> dict[str, str]:
        text = await self.text()
        assert text.endswith("\n\n")
        return dict(line.split(": ", 1) for line in text.strip().splitlines())

    @property
    def idle(self) -> bool:
        return self._received.empty()

    async def close(self) -> None:
        self._disconnected.set()
        await asyncio.wait_for(self.task, 10)


async def test_stream_has_old_and_new_events(plane: Plane) -> None:
    plane.events.record("first", {"n": 1})
    plane.events.record("second", {"n": 2})
    stream = Stream(plane, {}, "since=1")
    second = await stream.event()
    assert stream.headers["content-type"].startswith("text/event-stream")
    assert (second["id"], second["event"]) == ("2", "second")
    assert json.loads(second["data"])["n"] == 2
    assert stream.idle
    plane.events.record("third", {"text": "two\nlines"})
    plane.events.record("fourth", {})
    third, fourth = await stream.event(), await stream.event()
    assert (third["event"], fourth["event"]) == ("third", "fourth")
    assert json.loads(third["data"])["text"] == "two\nlines"
    await stream.close()


async def test_stream_resumes_after_last_event_id(plane: Plane) -> None:
    for name in ("first", "second", "third"):
        plane.events.record(name, {})
    stream = Stream(plane, {"last-event-id": "2"}, "since=0")
    assert (await stream.event())["event"] == "third"
    await stream.close()


async def test_two_streams_get_all_events(plane: Plane) -> None:
    streams = [Stream(plane, {}), Stream(plane, {})]
    for number in range(20):
        plane.events.record(f"e{number}", {})
        if number % 5 == 0:
            await asyncio.sleep(0)
    for stream in streams:
        assert [(await stream.event())["event"] for _ in range(20)] == [f"e{number}" for number in range(20)]
        await stream.close()


async def test_id_from_an_earlier_daemon_returns_all_events(plane: Plane, client: httpx.AsyncClient) -> None:
    """A daemon with another state directory may have lower ids."""
    plane.events.record("first", {})
    plane.events.record("second", {})
    assert [e["id"] for e in (await client.get("/events", params={"since": 500})).json()] == [1, 2]
    stream = Stream(plane, {"last-event-id": "500"})
    assert [(await stream.event())["event"] for _ in range(2)] == ["first", "second"]
    await stream.close()


async def test_stream_resumes_in_a_gap_between_ids(plane: Plane) -> None:
    EventLog(store := SharedLog()).record("saved", {})
    plane.events = EventLog(store, first_id=1000)
    for name in ("first", "second"):
        plane.events.record(name, {})
    stream = Stream(plane, {"last-event-id": "2"})
    assert [(await stream.event())["id"] for _ in range(2)] == ["1000", "1001"]
    await stream.close()


async def test_stream_reports_evicted_events(plane: Plane) -> None:
    for number in range(MAX_EVENTS + 5):
        plane.events.record("counted", {"number": number})
    stream = Stream(plane, {"last-event-id": "2"})
    comment = await stream.text()
    assert comment.startswith(":") and comment.endswith("\n\n") and numbers_in(comment) == [3, 5]
    assert (await stream.event())["id"] == "6"
    await stream.close()


async def test_idle_stream_sends_heartbeats(plane: Plane, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(event_stream, "HEARTBEAT_INTERVAL_S", 0.05)
    stream = Stream(plane, {})
    for _ in range(3):
        comment = await stream.text()
        assert comment.startswith(":") and comment.endswith("\n\n")
    plane.events.record("first", {})
    while (text := await stream.text()).startswith(":"):
        pass
    assert text.startswith("id: 1\nevent: first\n")
    await stream.close()


def _samples(plane: Plane) -> dict[str, float]:
    text = plane.metrics.render(plane.health())
    return {sample.name: sample.value for family in text_string_to_metric_families(text) for sample in family.samples}


async def test_blocked_reader_is_dropped_without_delaying_others(plane: Plane, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(event_stream, "SEND_TIMEOUT_S", 0.2)
    slow, other = Stream(plane, {}), Stream(plane, {})
    slow.reading.clear()
    for number in range(100):
        plane.events.record(f"e{number}", {})
    assert [(await other.event())["event"] for _ in range(100)] == [f"e{number}" for number in range(100)]
    await asyncio.wait_for(slow.task, 5)
    assert slow.idle
    assert not other.task.done()
    samples = _samples(plane)
    assert samples["elastic_event_streams_dropped_total"] == 1
    await other.close()


async def test_reader_behind_the_oldest_event_is_dropped(plane: Plane) -> None:
    stream = Stream(plane, {})
    plane.events.record("first", {})
    assert (await stream.event())["event"] == "first"
    stream.reading.clear()
    plane.events.record("second", {})
    await asyncio.sleep(0.01)
    for number in range(MAX_EVENTS + 5):
        plane.events.record("counted", {"number": number})
    stream.reading.set()
    assert (await stream.event())["event"] == "second"
    await asyncio.wait_for(stream.task, 5)
    assert stream.idle
    assert _samples(plane)["elastic_event_streams_dropped_total"] == 1


async def test_backlog_yields_to_the_event_loop(plane: Plane) -> None:
    for number in range(MAX_EVENTS):
        plane.events.record("counted", {"number": number})
    iterations = 0

    async def count() -> None:
        nonlocal iterations
        while True:
            iterations += 1
            await asyncio.sleep(0)

    counting = asyncio.create_task(count())
    stream = Stream(plane, {})
    for _ in range(MAX_EVENTS):
        await stream.event()
    assert iterations > MAX_EVENTS / 40
    counting.cancel()
    await stream.close()


async def test_readers_are_counted_and_limited(plane: Plane, client: httpx.AsyncClient) -> None:
    app = make_control_app(plane)
    streams = [Stream(plane, {}, app=app) for _ in range(MAX_STREAMS)]
    plane.events.record("first", {})
    for stream in streams:
        await stream.event()
    assert _samples(plane)["elastic_event_streams"] == MAX_STREAMS
    one_more = Stream(plane, {}, app=app)
    await asyncio.wait_for(one_more.task, 5)
    assert (one_more.status, one_more.headers["retry-after"]) == (503, "5")
    for stream in streams:
        await stream.close()
    assert _samples(plane)["elastic_event_streams"] == 0


async def test_streams_end_when_the_daemon_stops(plane: Plane) -> None:
    stream = Stream(plane, {})
    plane.events.record("first", {})
    assert (await stream.event())["event"] == "first"
    plane.events.record("last", {})
    plane.events.close()
    assert (await stream.event())["event"] == "last"
    await asyncio.wait_for(stream.task, 5)
    late = Stream(plane, {})
    assert [(await late.event())["event"] for _ in range(2)] == ["first", "last"]
    await asyncio.wait_for(late.task, 5)


async def test_invalid_last_event_id(client: httpx.AsyncClient) -> None:
    headers = {"accept": "text/event-stream", "last-event-id": "x"}
    response = await client.get("/events", headers=headers)
    assert response.status_code == 400
    assert "Last-Event-ID" in response.json()["error"]["message"]
    assert (await client.get("/events", params={"since": "x"}, headers=headers)).status_code == 422
