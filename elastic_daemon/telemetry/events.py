"""The event log behind `/events`. Each event is also logged, at the level defined here."""

import asyncio
import json
import logging
import secrets
import time
from collections import deque
from collections.abc import Iterator, Mapping
from itertools import takewhile
from typing import Any, Final, NamedTuple, Protocol

import structlog

log = structlog.get_logger("elastic_daemon")

MAX_EVENTS = 2000
MAX_EVENT_ID: Final = (1 << 53) - 1
"""JavaScript and jq read larger numbers inexactly."""
MAX_STORED_BYTES: Final = 1 << 19

WARNING_EVENTS: Final = frozenset({
    "certificate_unreadable", "experimental", "fence_prolonged", "frontend_not_in_step", "gpu_barred", "gpu_not_ours",
    "gpus_unknown", "gpus_unread", "host_copies_dropped", "host_lost", "host_refused", "host_silent", "operation_ended",
    "quiesce_overdue", "rank_excluded", "rank_fault", "rank_left_out", "rank_stays", "rank_waits_for_gpu",
    "regroup_failed", "reload_failed", "runtime_dir_lost", "spread_late", "standstill", "start_outlasts_hold",
    "supervisor_replaced", "supervisor_stalled", "target_ignored", "verdict", "verdict_reconsidered",
    "verdict_refused", "watchdog_down", "leader_deposed", "kubernetes_api_failed", "host_leave_refused",
    "host_eviction_refused", "host_not_replaced", "autoscale_blocked", "audit_inconclusive",
    "weights_differ", "no_loss_survivable",
    "non_finite_logits", "head_deposed", "lease_overdue", "checkpoint_status", "rank_parked",
})  # fmt: skip
"""Events that an operator should look at."""

ERROR_EVENTS: Final = frozenset({
    "exit", "frontend_exited", "frontend_hung", "hold_over", "requests_given_up", "requests_lost", "stopped",
    "unavailable", "corruption_detected", "unplanned_restart", "adapter_lost",
})  # fmt: skip
"""Events that mean lost service, lost requests or wrong output."""

INFO_OVERRIDES: Final[Mapping[str, tuple[str, frozenset[object]]]] = {
    "checkpoint_status": ("error", frozenset({None})),
    "exit": ("code", frozenset({0})),
    "operation_ended": ("state", frozenset({"done", "invalid"})),
    "stopped": ("code", frozenset({0})),
    "verdict": ("verdict", frozenset({"ok"})),
}
"""Events that are only informational if the given field has one of the given values."""


def get_event_level(name: str, fields: Mapping[str, Any]) -> int:
    field, values = INFO_OVERRIDES.get(name, ("", frozenset()))
    if field in fields and fields[field] in values:
        return logging.INFO
    return logging.ERROR if name in ERROR_EVENTS else logging.WARNING if name in WARNING_EVENTS else logging.INFO


def draw_first_id(above: int = 0) -> int:
    """Return where a log begins that cannot know its predecessors' ids. A random place is far from all of them.

    Their readers get all of its events, since their ids are either before its oldest or after its newest.
    """
    return above + 1 + secrets.randbelow(max((MAX_EVENT_ID - above) // 8, 1))


class Event(NamedTuple):
    id: int
    name: str
    fields: dict[str, Any]
    text: str  # `fields` as JSON, encoded once for all readers


class LineStore(Protocol):
    """A bounded store of JSON lines that survives a supervisor failover."""

    def append(self, line: bytes, /) -> None: ...
    def lines(self) -> list[bytes]: ...


class EventLog:
    """The latest events. Their ids rise, with gaps. Readers can wait for more."""

    def __init__(self, store: LineStore | None = None, first_id: int = 1) -> None:
        """Load the events in `store`, and add all later ones to it. Those get no id below `first_id`."""
        self._store, self._first_id = store, first_id
        self.evicted_id = 0  # of the newest event that is no longer kept
        self._events: deque[Event] = deque(maxlen=MAX_EVENTS)
        self._updated = asyncio.Event()
        self.closed = False
        for line in () if store is None else store.lines():
            fields = json.loads(line)
            self._keep(Event(fields["id"], fields["event"], fields, line.decode()))

    @property
    def newest_id(self) -> int:
        return self._events[-1].id if self._events else 0

    def _keep(self, event: Event) -> None:
        if len(self._events) == self._events.maxlen:
            self.evicted_id = self._events[0].id
        self._events.append(event)

    def record(self, name: str, fields: Mapping[str, Any]) -> None:
        id_ = max(self.newest_id + 1, self._first_id)
        header = {"id": id_, "time": time.time(), "event": name}
        event = {**header, **fields}
        text = json.dumps(event, default=str)
        self._keep(Event(id_, name, event, text))
        if self._store is not None:  # it would drop a huge line, and the next supervisor would use that id again
            self._store.append((text if len(text) <= MAX_STORED_BYTES else json.dumps(header)).encode())
        log.log(get_event_level(name, fields), name, **fields)
        self._notify_readers()

    def close(self) -> None:
        """Wake all readers for good, because the daemon is stopping."""
        self.closed = True
        self._notify_readers()

    def _notify_readers(self) -> None:
        self._updated.set()
        self._updated = asyncio.Event()

    def after(self, event_id: int) -> Iterator[Event]:
        """Return the retained events after `event_id`. A future id comes from another log, and returns all."""
        if event_id > self.newest_id:
            event_id = 0
        newer = list(takewhile(lambda event: event.id > event_id, reversed(self._events)))
        return iter(newer[::-1])

    def since(self, event_id: int) -> list[dict[str, Any]]:
        return [event.fields for event in self.after(event_id)]

    async def wait_for_event(self, event_id: int) -> None:
        """Wait until there is an event after `event_id`, or the log is closed."""
        while not self.closed and event_id == self.newest_id:
            await self._updated.wait()
