"""Adds to each `corruption_detected` event the responses that it affects, which only the front end knows."""

import asyncio
import itertools
import time
from collections.abc import Callable, Mapping
from typing import Any, Final

from elastic_daemon.controller.health_report import iso_time
from elastic_daemon.telemetry.events import EventLog
from elastic_daemon.wire.frontend_messages import ListResponses, ResponsesListed

EVENT: Final = "corruption_detected"
REPLY_TIMEOUT_S: Final = 2.0


class AffectedResponses:
    """Holds the event back until the front end replies, exits or times out. The repair does not wait."""

    def __init__(self, events: EventLog) -> None:
        self._events = events
        self._serials = itertools.count(1)
        self._pending: dict[int, tuple[Mapping[str, Any], asyncio.TimerHandle]] = {}

    def record(self, fields: Mapping[str, Any], send: Callable[[ListResponses], None] | None) -> None:
        """`last_good_at` in `fields` is a monotonic time. `send` is None without a front end."""
        serial, since = next(self._serials), fields["last_good_at"]
        if since is not None:
            fields = {**fields, "last_good_at": iso_time(since + time.time() - time.monotonic())}
        self._pending[serial] = fields, asyncio.get_running_loop().call_later(REPLY_TIMEOUT_S, self.give_up)
        if send is None:
            return self.give_up()
        send(ListResponses(serial, since))

    def on_listed(self, reply: ResponsesListed) -> None:
        if (pending := self._pending.pop(reply.serial, None)) is not None:
            fields, timer = pending
            timer.cancel()
            found = {"responses": reply.count, "request_ids": reply.ids, "responses_complete": reply.complete}
            self._events.record(EVENT, {**fields, **found})

    def give_up(self) -> None:
        for serial in tuple(self._pending):
            self.on_listed(ResponsesListed(serial, 0, (), complete=False))
