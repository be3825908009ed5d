"""Keeps events and counters in the state directory, so that they survive a crash of the whole daemon.

Between supervisors they pass through the master's shared memory. The first supervisor fills that from disk.
"""

import asyncio
import contextlib
import json
import secrets
import shutil
import time
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final, NamedTuple

import msgspec
import structlog

from elastic_daemon.api.routes.app import ControlPlane
from elastic_daemon.concurrency import run_in_daemon_thread
from elastic_daemon.controller import protocol as p
from elastic_daemon.controller.health_report import iso_time
from elastic_daemon.head.master.process import SupervisorResources
from elastic_daemon.node.runtime import history_files as names
from elastic_daemon.node.runtime.state_files import STATE_VERSION, load_state, save_state
from elastic_daemon.settings.schema import Settings
from elastic_daemon.telemetry.events import MAX_EVENT_ID, draw_first_id
from elastic_daemon.telemetry.exposition import MetricValues
from watchdog.policy.state import write_atomically
from watchdog.status import STATUS_FILE_NAME, status_path

log = structlog.get_logger(__name__)

SAVE_INTERVAL_S: Final = 0.5
MAX_AGE_S: Final = 30 * 86400
STORAGE_TIMEOUT_S: Final = 3.0
"""Neither a start nor a stop waits longer for the state directory."""
EVENT_ID_GAP: Final = 1 << 30
"""A daemon skips at least this many ids, because readers may have seen events that its predecessor never saved."""


@dataclass(frozen=True)
class Run:
    """A daemon's last known state. It `has_crashed` unless it has been asked to stop."""

    has_crashed: bool
    in_flight: int
    metrics: MetricValues


class PreviousDaemon(NamedTuple):
    crashed: Run | None = None  # its state, if it ended without a request to stop
    last_exit: Mapping[str, Any] | None = None
    last_fault: Mapping[str, Any] | None = None  # before a crash, which it may explain
    next_event_id: int = 1  # it has not used this one, or any above


async def restore_history(settings: Settings, resources: SupervisorResources) -> PreviousDaemon:
    """Reserve event ids. If the previous daemon crashed, copy its events and counters to shared memory."""
    previous, first_id = PreviousDaemon(), draw_first_id()
    try:
        async with asyncio.timeout(STORAGE_TIMEOUT_S):
            previous, events, stored_id = await run_in_daemon_thread(lambda: _load(settings))
            if (run := previous.crashed) is not None:
                resources.metrics.write(json.dumps(run.metrics).encode())
                if not resources.events.lines():  # or a supervisor that died while starting has copied them
                    for event in events:
                        resources.events.append(json.dumps(event).encode())
            first_id = _choose_first_id(stored_id, events[-1]["id"] if events else 0)
            await run_in_daemon_thread(lambda: _reserve_event_ids(settings, first_id))
    except OSError as error:  # including the timeout
        log.warning("history_unavailable", error=error.strerror or "the state directory does not respond")
    return previous._replace(next_event_id=first_id)


def _choose_first_id(stored_id: int | None, last_saved_id: int) -> int:
    """The random part separates daemons that have read the same: on a full disk, or in a shared state directory."""
    floor = max(stored_id or 0, last_saved_id) + EVENT_ID_GAP
    return draw_first_id(floor) if stored_id is None else floor + secrets.randbelow(EVENT_ID_GAP)


def _reserve_event_ids(settings: Settings, first_id: int) -> None:
    save_state(_make_directory(settings) / names.EVENT_IDS_FILE, first_id=first_id)


def _make_directory(settings: Settings) -> Path:
    directory = names.history_dir(settings)
    for level in (directory.parent, directory):
        level.mkdir(mode=0o700, parents=True, exist_ok=True)
    return directory


def _load(settings: Settings) -> tuple[PreviousDaemon, list[dict[str, Any]], int | None]:
    """Return the previous daemon, its saved events, and the first id that it has reserved."""
    directory = names.history_dir(settings)
    _remove_abandoned(directory)
    last_exit = names.read_last_exit(directory)
    with contextlib.suppress(OSError):  # or it would pass for this daemon's, should that be killed
        (directory / names.EXIT_FILE).unlink()
    first_id = load_state(directory / names.EVENT_IDS_FILE, "history", lambda body: _parse_id(body["first_id"]))
    events = load_state(directory / names.EVENTS_FILE, "history", _parse_events) or []
    run = load_state(directory / names.RUN_FILE, "history", _parse_run)
    if run is not None and run.has_crashed:
        last_fault = load_state(directory / names.STATUS_FILE, "history", lambda body: body["health"].get("last_fault"))
        return PreviousDaemon(run, last_exit, last_fault), events, first_id
    if run is not None:
        shutil.rmtree(previous := names.previous_history_dir(directory), ignore_errors=True)
        directory.rename(previous)
    return PreviousDaemon(None, last_exit), events, first_id


def _remove_abandoned(own: Path) -> None:
    """Each pod has a new host name, and would leave a directory behind for good."""
    for other in own.parent.glob(f"{names.HISTORY_PREFIX}*/{names.RUN_FILE}"):
        with contextlib.suppress(OSError):
            if other.parent != own and time.time() - other.stat().st_mtime > MAX_AGE_S:
                shutil.rmtree(other.parent)


def _parse_run(body: Mapping[str, Any]) -> Run:
    return msgspec.convert(body, Run)  # its error is a ValueError


def _parse_events(body: Mapping[str, Any]) -> list[dict[str, Any]]:
    events = [{**event, "event": str(event["event"]), "time": float(event["time"])} for event in body["events"]]
    last_id = 0
    for event in events:  # the previous release may have saved an id twice
        event["id"] = last_id = max(_parse_id(event["id"]), last_id + 1)
    return events


def _parse_id(value: object) -> int:
    if type(value) is not int or not 0 < value < MAX_EVENT_ID - 3 * EVENT_ID_GAP:
        raise ValueError(f"{value!r} is no event id")
    return value


class HistoryWriter:
    """Writes what has changed, off the event loop. `has_served` also covers a daemon that this one continues."""

    def __init__(self, plane: ControlPlane, settings: Settings, runtime: Path, has_served: Callable[[], bool]) -> None:
        self._plane, self._settings, self._runtime, self._has_served = plane, settings, runtime, has_served
        self._lock = asyncio.Lock()
        self._saved_run: Run | None = None
        self._saved_event_id = -1
        self._error: str | None = None
        self._is_stopped = False

    async def run(self, wait_out_recovery: Callable[[], Awaitable[None]]) -> None:
        while True:
            await wait_out_recovery()
            await asyncio.shield(self._save())  # a canceled write would continue, and could overwrite the last one
            await asyncio.sleep(SAVE_INTERVAL_S)

    async def close(self, result: p.Exit) -> None:
        self._is_stopped = result.code == 0
        with contextlib.suppress(OSError):  # including the timeout
            async with asyncio.timeout(STORAGE_TIMEOUT_S):
                await self._save()
                await run_in_daemon_thread(lambda: self._write_exit(result))

    def _write_exit(self, result: p.Exit) -> None:
        path, runtime = _make_directory(self._settings) / names.EXIT_FILE, str(self._runtime.absolute())
        save_state(path, time=iso_time(time.time()), code=result.code, reason=result.reason, runtime_dir=runtime)

    async def _save(self) -> None:
        plane = self._plane
        values = plane.metrics.save()  # also while the disk hangs
        if not self._has_served():  # a first start that fails is no crash
            return
        async with self._lock:
            view, event_id = plane.health(), plane.events.newest_id
            run = Run(not self._is_stopped, view.in_flight - view.relayed, values)
            files: dict[str, Mapping[str, Any]] = {}
            if event_id != self._saved_event_id:
                files = {
                    names.EVENTS_FILE: {"events": [msgspec.Raw(event.text) for event in plane.events.after(0)]},
                    names.RECOVERIES_FILE: {"recoveries": plane.recoveries.to_json()},
                    names.STATUS_FILE: {"health": view.to_json()},
                    names.DIAGNOSTICS_FILE: plane.diagnostics(),
                }
            elif run == self._saved_run:
                return
            encoded = {
                name: msgspec.json.encode({"version": STATE_VERSION, **fields}, enc_hook=str)
                for name, fields in files.items()
            }
            try:
                await run_in_daemon_thread(lambda: self._write(run, encoded))
            except OSError as error:
                if self._error != error.strerror:
                    log.warning("history_not_stored", error=error.strerror, file=error.filename)
                self._error = error.strerror
            else:
                self._saved_run, self._saved_event_id, self._error = run, event_id, None

    def _write(self, run: Run, files: Mapping[str, bytes]) -> None:
        directory = _make_directory(self._settings)
        for name, contents in files.items():
            write_atomically(directory / name, contents, durable=name == names.EVENTS_FILE)
        save_state(directory / names.RUN_FILE, durable=bool(files), **vars(run))
        if files:
            with contextlib.suppress(FileNotFoundError):  # the watchdog is off, or has stopped
                evidence = status_path(self._runtime).read_bytes()
                write_atomically(directory / STATUS_FILE_NAME, evidence, durable=False)
            with contextlib.suppress(OSError):  # it exists
                (self._runtime / names.STATE_DIR_LINK).symlink_to(directory.parent.absolute())
