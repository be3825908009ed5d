"""Supervisor failover: the snapshot that a new supervisor starts from, and its wait for the running processes."""

from __future__ import annotations

import asyncio
import contextlib
import pickle
from collections.abc import Collection
from dataclasses import dataclass

import msgspec

from elastic_daemon.controller import protocol as p
from elastic_daemon.head.supervisor.leadership import HeadSnapshot
from elastic_daemon.head.supervisor.stored_settings import StoredSettings
from elastic_daemon.node.kv_pool.sizing import Demand
from elastic_daemon.node.runtime.shared_memory import SharedRecord
from elastic_daemon.node.watchdog.link import WatchdogSnapshot

RECONNECT_TIMEOUT_S = 2.0
"""A process that has not reconnected by then is left to the first fence, which it must acknowledge."""


@dataclass(frozen=True)
class SupervisorSnapshot:
    """The state that a new supervisor cannot recover from the ranks or the front end.

    `settings` include all reloads. `barred` maps GPUs to reasons, and `barred_on_disk` is its last persisted value.
    `kv_pool` is the pool's size per rank on the head node, and the demand that it was computed for.
    """

    controller: p.ControllerSnapshot
    settings: StoredSettings
    watchdog: WatchdogSnapshot
    barred: dict[str, str]
    barred_on_disk: dict[str, str]
    head: HeadSnapshot | None = None
    kv_pool: tuple[int, Demand] | None = None


def save_snapshot(record: SharedRecord, snapshot: SupervisorSnapshot) -> None:
    # Only builtins are pickled: a pickled class would tie the snapshot to that class's module path.
    record.write(pickle.dumps(msgspec.to_builtins(snapshot)))


def load_snapshot(record: SharedRecord) -> SupervisorSnapshot | None:
    """Return the snapshot of the previous supervisor, which had the same protocol fingerprint, if there was one."""
    data = record.read()
    return None if data is None else msgspec.convert(pickle.loads(data), SupervisorSnapshot)


class PendingEvents:
    """Events that arrive before the controller exists."""

    def __init__(self) -> None:
        self._events: list[p.Event] = []
        self._added = asyncio.Event()

    def add(self, event: p.Event) -> None:
        if isinstance(event, p.LoadSampled):  # it would be stale
            return
        self._events.append(event)
        self._added.set()

    def drain(self) -> tuple[p.Event, ...]:
        events, self._events = tuple(self._events), []
        return events

    @property
    def frontend_is_ready(self) -> bool:
        return any(isinstance(event, p.FrontendReady) for event in self._events)

    async def wait_for_frontend(self) -> None:
        while not self.frontend_is_ready:
            self._added.clear()
            await self._added.wait()

    def forget_frontend(self) -> None:
        self._events = [event for event in self._events if not isinstance(event, p.FrontendReady)]

    async def wait_for_reconnect(self, ranks: Collection[p.Identity], has_frontend: bool) -> None:
        """Wait until `ranks` and the front end, if any, report ready, for at most `RECONNECT_TIMEOUT_S`."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(RECONNECT_TIMEOUT_S):
                while True:
                    ready = {(e.rank, e.incarnation) for e in self._events if isinstance(e, p.RankReady)}
                    if ready.issuperset(ranks) and (self.frontend_is_ready or not has_frontend):
                        return
                    self._added.clear()
                    await self._added.wait()
