"""What happened, for `/events` and for the log.

How loud each event is in the log: the levels by which an operator searches. Pure.

Error: it costs service, or requests. Warning: somebody should look at it. Info: everything else.
"""

from __future__ import annotations

import asyncio
import json
import logging
import time
from collections import deque
from collections.abc import Iterator, Mapping
from enum import IntEnum
from itertools import islice
from typing import Any, Final, NamedTuple, Protocol

import structlog


class EventLevel(IntEnum):
    INFO = logging.INFO
    WARNING = logging.WARNING
    ERROR = logging.ERROR


EVENT_LEVELS: Final[Mapping[str, EventLevel]] = {
    **dict.fromkeys(
        (
            "certificate_unreadable",
            "experimental",
            "fence_prolonged",
            "frontend_not_in_step",
            "gpu_barred",
            "gpu_not_ours",
            "gpus_unknown",
            "gpus_unread",
            "host_copies_dropped",
            "host_lost",
            "host_refused",
            "host_silent",
            "operation_ended",
            "quiesce_overdue",
            "rank_excluded",
            "rank_fault",
            "rank_left_out",
            "rank_stays",
            "rank_waits_for_gpu",
            "regroup_failed",
            "reload_failed",
            "runtime_dir_lost",
            "spread_late",
            "start_outlasts_hold",
            "supervisor_replaced",
            "supervisor_stalled",
            "target_ignored",
            "standstill",
            "upgrade_failed",
            "verdict",
            "verdict_reconsidered",
            "verdict_refused",
            "watchdog_down",
        ),
        EventLevel.WARNING,
    ),
    **dict.fromkeys(
        (
            "exit",
            "frontend_exited",
            "frontend_hung",
            "hold_over",
            "requests_given_up",
            "requests_lost",
            "stopped",
            "unavailable",
        ),
        EventLevel.ERROR,
    ),
}
"""Of the events that are not info."""

INFO_OVERRIDES: Final[Mapping[str, tuple[str, frozenset[object]]]] = {
    "exit": ("code", frozenset({0})),
    "operation_ended": ("state", frozenset({"done", "invalid"})),
    "stopped": ("code", frozenset({0})),
    "verdict": ("verdict", frozenset({"ok"})),
}
"""Events that are info after all where this field has one of these values."""


def get_event_level(name: str, fields: Mapping[str, Any]) -> EventLevel:
    """The level of one event."""
    field, values = INFO_OVERRIDES.get(name, ("", frozenset()))
    if field in fields and fields[field] in values:
        return EventLevel.INFO
    return EVENT_LEVELS.get(name, EventLevel.INFO)


log = structlog.get_logger("elastic_daemon")

MAX_EVENTS = 2000


class Event(NamedTuple):
    """`text`: the JSON of `fields`, made once for all who ask."""

    id: int
    name: str
    fields: dict[str, Any]
    text: str


class LineStore(Protocol):
    """The latest lines of JSON, which outlive who writes them."""

    def append(self, line: bytes, /) -> None: ...
    def lines(self) -> list[bytes]: ...


class EventLog:
    """The latest events, numbered from 1. Readers can wait for more."""

    def __init__(self) -> None:
        self._store: LineStore | None = None
        self._events: deque[Event] = deque(maxlen=MAX_EVENTS)
        self._updated = asyncio.Event()
        self.closed = False
        """Whether readers are to wait no longer: the daemon stops."""

    def attach_store(self, store: LineStore) -> None:
        """Go on with the events that are there, and have the next ones there too. To be called before the first."""
        for line in store.lines():
            fields = json.loads(line)
            self._events.append(Event(fields["id"], fields["event"], fields, line.decode()))
        self._store = store

    @property
    def newest_id(self) -> int:
        """The id of the last event; 0 if there is none."""
        return self._events[-1].id if self._events else 0

    @property
    def oldest_id(self) -> int:
        """The id of the first event that is kept; 1 if there is none."""
        return self._events[0].id if self._events else 1

    def record(self, name: str, fields: Mapping[str, Any]) -> None:
        id_ = self.newest_id + 1
        event = {"id": id_, "time": time.time(), "event": name, **fields}
        text = json.dumps(event, default=str)
        self._events.append(Event(id_, name, event, text))
        if self._store is not None:
            self._store.append(text.encode())
        log.log(get_event_level(name, fields), name, **fields)
        self._notify_readers()

    def close(self) -> None:
        self.closed = True
        self._notify_readers()

    def _notify_readers(self) -> None:
        self._updated.set()
        self._updated = asyncio.Event()

    def after(self, event_id: int) -> Iterator[Event]:
        """Events after `event_id`, oldest first, as far as they are kept.

        All, for an id that there has not been yet: it is that of an earlier daemon.
        """
        if event_id > self.newest_id:
            event_id = 0
        return islice(tuple(self._events), max(0, event_id + 1 - self.oldest_id), None)

    def since(self, event_id: int) -> list[dict[str, Any]]:
        return [event.fields for event in self.after(event_id)]

    async def wait_for_event(self, event_id: int) -> None:
        """Until there is an event after `event_id`, or the end."""
        while not self.closed and event_id == self.newest_id:
            await self._updated.wait()
