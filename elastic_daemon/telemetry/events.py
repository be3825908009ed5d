"""The event log behind `/events`. Each event is also logged, at the level defined here."""

import asyncio
import json
import logging
import time
from collections import deque
from collections.abc import Iterator, Mapping
from itertools import islice
from typing import Any, Final, NamedTuple, Protocol

import structlog

log = structlog.get_logger("elastic_daemon")

MAX_EVENTS = 2000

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
    """The latest events, numbered from 1. Readers can wait for more."""

    def __init__(self, store: LineStore | None = None) -> None:
        """Load the events in `store`, and add all later ones to it."""
        self._store = store
        self._events: deque[Event] = deque(maxlen=MAX_EVENTS)
        self._updated = asyncio.Event()
        self.closed = False
        for line in () if store is None else store.lines():
            fields = json.loads(line)
            self._events.append(Event(fields["id"], fields["event"], fields, line.decode()))

    @property
    def newest_id(self) -> int:
        return self._events[-1].id if self._events else 0

    @property
    def oldest_id(self) -> int:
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
        """Wake all readers for good, because the daemon is stopping."""
        self.closed = True
        self._notify_readers()

    def _notify_readers(self) -> None:
        self._updated.set()
        self._updated = asyncio.Event()

    def after(self, event_id: int) -> Iterator[Event]:
        """Return the retained events after `event_id`. A future id comes from an earlier daemon, and returns all."""
        if event_id > self.newest_id:
            event_id = 0
        return islice(tuple(self._events), max(0, event_id + 1 - self.oldest_id), None)

    def since(self, event_id: int) -> list[dict[str, Any]]:
        return [event.fields for event in self.after(event_id)]

    async def wait_for_event(self, event_id: int) -> None:
        """Wait until there is an event after `event_id`, or the log is closed."""
        while not self.closed and event_id == self.newest_id:
            await self._updated.wait()
