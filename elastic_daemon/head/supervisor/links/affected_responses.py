"""Adds to each `corruption_detected` event the responses that it affects, which only the front end knows."""

import asyncio
import itertools
from collections.abc import Callable, Mapping
from datetime import datetime
from typing import Any, Final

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
        """`send` is None without a front end."""
        serial, last_good_at = next(self._serials), fields["last_good_at"]
        self._pending[serial] = fields, asyncio.get_running_loop().call_later(REPLY_TIMEOUT_S, self.give_up)
        if send is None:
            return self.give_up()
        since = None if last_good_at is None else datetime.fromisoformat(last_good_at).timestamp()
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
