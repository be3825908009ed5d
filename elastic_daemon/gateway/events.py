"""The gateway's own `/events`, in the format of a daemon's. The first worker records them, and all serve them."""

import asyncio
import json
import time
from collections import Counter
from collections.abc import AsyncIterator, Callable, Collection
from datetime import UTC, datetime
from typing import Any, Final

from starlette.requests import Request
from starlette.responses import JSONResponse, Response, StreamingResponse

from elastic_daemon.api.error_responses import EVENT_STREAM, bad_request
from elastic_daemon.gateway.decisions.fleet import describe_state
from elastic_daemon.gateway.decisions.protocol import Daemon
from elastic_daemon.gateway.metrics import Key, sum_by_reason
from elastic_daemon.node.runtime.shared_memory import SharedRecord
from elastic_daemon.telemetry.events import draw_first_id

MAX_EVENTS: Final = 500
POLL_INTERVAL_S: Final = 0.5
COUNTERS: Final = "requests_moved", "requests_lost"


class GatewayEvents:
    """Create this before the workers fork."""

    def __init__(self) -> None:
        self._record = SharedRecord()
        self._states: dict[str, tuple[str, float]] = {}
        self._counts: dict[str, Counter[str]] = {}
        self._held_since: float | None = None

    def after(self, event_id: int) -> list[dict[str, Any]]:
        """A future id is a daemon's or an earlier gateway's, and returns all."""
        events: list[dict[str, Any]] = json.loads(self._record.read() or b"[]")
        return [event for event in events if event["id"] > event_id or event_id > events[-1]["id"]]

    def _add(self, name: str, **fields: object) -> None:
        events = self.after(0)[1 - MAX_EVENTS :]
        id_ = events[-1]["id"] + 1 if events else draw_first_id()
        events.append({"id": id_, "time": time.time(), "event": name, **fields})
        self._record.write(json.dumps(events).encode())

    def record_changes(self, daemons: Collection[Daemon], values: Counter[Key]) -> None:
        """`values` are the metrics of all workers."""
        previous, self._states = self._states, {}
        for one in filter(lambda one: one.polled, daemons):
            state = self._states[one.url] = describe_state(one), one.weight
            if state != previous.get(one.url):
                reason = None if one.status else one.problem
                self._add("daemon_changed", url=one.url, state=state[0], weight=one.weight, reason=reason)
        for name in COUNTERS:
            counts = sum_by_reason(values, f"{name}_total")
            for reason, count in (counts - self._counts.get(name, counts)).items():
                self._add(name, count=count, reason=reason)
            self._counts[name] = counts
        held, now = int(values["requests_held",]), time.monotonic()
        if held and self._held_since is None:
            self._held_since = now
            self._add("requests_held", count=held)
        elif not held and self._held_since is not None:
            self._add("requests_held", count=0, seconds=round(now - self._held_since, 1))
            self._held_since = None

    def find_last_hold(self) -> dict[str, Any] | None:
        last = next((event for event in reversed(self.after(0)) if "seconds" in event), None)
        return last and {"ended": datetime.fromtimestamp(last["time"], UTC).isoformat(), "seconds": last["seconds"]}

    def respond(self, request: Request, should_end: Callable[[], bool]) -> Response:
        try:
            since = int(request.headers.get("last-event-id", request.query_params.get("since", 0)))
            last = int(request.query_params.get("last", MAX_EVENTS))
        except ValueError:
            return bad_request("since, last and Last-Event-ID: expected a number")
        if EVENT_STREAM in request.headers.get("accept", ""):
            headers = {"cache-control": "no-store", "x-accel-buffering": "no"}
            return StreamingResponse(self._follow(since, should_end), headers=headers, media_type=EVENT_STREAM)
        return JSONResponse(self.after(since)[-last:])

    async def _follow(self, since: int, should_end: Callable[[], bool]) -> AsyncIterator[str]:
        seen = None
        while not should_end():
            if seen != (seen := self._record.read()):
                for event in self.after(since):
                    yield f"id: {(since := event['id'])}\nevent: {event['event']}\ndata: {json.dumps(event)}\n\n"
            await asyncio.sleep(POLL_INTERVAL_S)
