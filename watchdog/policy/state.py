"""The state that survives a watchdog restart: each GPU's failures, quarantine, repair, topology and last verdict.

It is one JSON file that is replaced atomically. Monitoring matters more than history, so a corrupt file is moved aside,
and state stays in memory while the disk fails. Several nodes may share the file in a home directory, so each watchdog
overwrites only the records that it has changed. Times are those of `steady_time`, and Unix times in the file.
"""

from __future__ import annotations

import contextlib
import json
import os
import time
from collections.abc import Mapping
from dataclasses import asdict, dataclass, field, replace
from itertools import chain
from pathlib import Path
from typing import Any, NamedTuple

from watchdog.errors import StateError
from watchdog.policy.evidence import EMPTY_TOPOLOGY, TOPOLOGY_SIGNALS, Topology
from watchdog.policy.verdict import (
    GpuHistory,
    Repair,
    RepairState,
    Verdict,
    VerdictPolicy,
    should_quarantine,
)
from watchdog.system.clock import BOOT_ID_PATH, describe_clock, measure_step_s, read_boot_id, shift_from, steady_time
from watchdog.system.logs import log
from watchdog.system.runtime_dir import can_create_dir
from watchdog.system.temp_files import remove_stale_temp_files, temp_path

STATE_VERSION = 1
STATE_FILE_NAME = "watchdog-state.json"
MAX_HISTORY_ENTRIES = 100
RECORD_TTL_S = 30 * 24 * 3600.0
_OPTIONAL_FIELDS = "events", "repair"


def default_state_dir(runtime_dir: Path) -> Path:
    """Return systemd's `$STATE_DIRECTORY`, or `elastic-daemon` under `$XDG_STATE_HOME` or `~/.local/state`.

    Without a writable home directory, as in many containers, the state lives in the runtime directory.
    """
    if directory := os.environ.get("STATE_DIRECTORY"):
        return Path(directory.split(":")[0])
    if home := os.environ.get("XDG_STATE_HOME"):
        return Path(home, "elastic-daemon")
    with contextlib.suppress(RuntimeError):  # no HOME and no passwd entry
        if can_create_dir(in_home := Path.home() / ".local/state/elastic-daemon"):
            return in_home
    return fallback_state_home(runtime_dir) / "elastic-daemon"


def fallback_state_home(runtime_dir: Path) -> Path:
    """Return the substitute for `~/.local/state`."""
    return runtime_dir / "state"


@dataclass(frozen=True)
class SavedTopology:
    """A GPU's topology. It is valid only for one boot, because cables, bridges and GPUs can move between boots."""

    wiring: Topology
    boot: str
    since: float
    out_for: str | None = None  # the topology signal that keeps the GPU out of service


@dataclass(frozen=True)
class GpuRecord:
    history: GpuHistory = field(default_factory=GpuHistory)
    verdict: Verdict = Verdict.OK  # removals that were not enforced are not saved
    seen: float = 0.0
    wired: SavedTopology | None = None

    def is_expired(self, now: float) -> bool:
        history = self.history
        last_activity = max(self.seen, 0.0, *history.failures, *history.restarts, *chain(*history.events.values()))
        return last_activity <= now - RECORD_TTL_S and not self.history.quarantined

    def shift(self, seconds: float) -> GpuRecord:
        """Return the record with all its times on a clock that is this far ahead."""
        old, wired = self.history, self.wired
        history = GpuHistory(
            tuple(at + seconds for at in old.failures),
            tuple(at + seconds for at in old.restarts),
            None if old.quarantined is None else old.quarantined + seconds,
            {signal: tuple(at + seconds for at in times) for signal, times in old.events.items()},
            None if old.repair is None else replace(old.repair, at=old.repair.at + seconds),
        )
        wired = None if wired is None else replace(wired, since=wired.since + seconds)
        return replace(self, history=history, seen=self.seen + seconds, wired=wired)


_EMPTY_RECORD = GpuRecord()


class _Snapshot(NamedTuple):
    records: dict[str, GpuRecord]
    modified: frozenset[str]  # the GPUs whose records this process has changed


class StateStore:
    """The records of all GPUs by UUID. Changes stay in memory until `save`."""

    def __init__(self, directory: Path, records: Mapping[str, GpuRecord]) -> None:
        self._path = directory / STATE_FILE_NAME
        self._records = dict(records)
        self._modified: set[str] = set()
        self._boot_id = read_boot_id(BOOT_ID_PATH)
        self.dirty = False
        self.needs_reload = False  # the file was unreadable, and must be merged before a snapshot is taken

    @classmethod
    def load(cls, directory: Path) -> StateStore:
        """Load the state. Raise StateError if the path is a file; `save` reports other errors, which may clear."""
        try:
            directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        except (FileExistsError, NotADirectoryError) as error:
            raise StateError(f"state directory {directory}: {error.strerror}") from error
        except OSError:
            pass
        state = cls(directory, {})
        try:
            state._records = _read_records(state._path)
        except StateError:
            state.needs_reload = True
        state.dirty = state.needs_reload or not os.access(directory, os.W_OK | os.X_OK)
        return state

    def read_file(self) -> dict[str, GpuRecord]:
        """Return the records on disk. Raise StateError if the file cannot be read or replaced."""
        directory = self._path.parent
        try:
            directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        except OSError as error:
            raise StateError(f"state directory {directory}: {error.strerror}") from error
        if not os.access(directory, os.W_OK | os.X_OK):
            raise StateError(f"state directory {directory}: not writable")
        return _read_records(self._path)

    def merge(self, saved: Mapping[str, GpuRecord]) -> None:
        """Merge in the records from before this process started."""
        for gpu, old in saved.items():
            new = self._records.get(gpu, old)
            history = GpuHistory(
                tuple(sorted({*old.history.failures, *new.history.failures})[-MAX_HISTORY_ENTRIES:]),
                tuple(sorted({*old.history.restarts, *new.history.restarts})[-MAX_HISTORY_ENTRIES:]),
                new.history.quarantined or old.history.quarantined,
                {**old.history.events, **new.history.events},
                new.history.repair or old.history.repair,
            )
            self._records[gpu] = replace(new, history=history, wired=new.wired or old.wired)
        self.needs_reload = False

    @property
    def gpus(self) -> tuple[str, ...]:
        return tuple(self._records)

    def get_record(self, gpu: str) -> GpuRecord:
        record = self._records.get(gpu, _EMPTY_RECORD)
        if (repair := record.history.repair) and repair.boot != self._boot_id and repair.state is not RepairState.DONE:
            return replace(record, history=replace(record.history, repair=None))  # a reboot resets every GPU
        return record

    def set_events(self, gpu: str, events: Mapping[str, tuple[float, ...]]) -> None:
        self._update(gpu, history=replace(self.get_record(gpu).history, events=events))

    def set_repair(self, gpu: str, repair: Repair | None) -> None:
        repair = repair and replace(repair, boot=self._boot_id)
        self._update(gpu, history=replace(self.get_record(gpu).history, repair=repair))

    def mark_seen(self, gpu: str, wall_time: float) -> None:
        if wall_time - self.get_record(gpu).seen > 3600:  # avoid a write at each poll
            self._update(gpu, seen=wall_time)

    def set_verdict(self, gpu: str, verdict: Verdict) -> None:
        if self.get_record(gpu).verdict is not verdict:
            self._update(gpu, verdict=verdict)

    def get_topology(self, gpu: str) -> Topology:
        saved = self._saved_topology(gpu)
        return EMPTY_TOPOLOGY if saved is None else saved.wiring

    def set_topology(self, gpu: str, topology: Topology, wall_time: float) -> None:
        if topology != self.get_topology(gpu):
            self._update_saved_topology(gpu, wall_time, wiring=topology)

    def get_topology_fault(self, gpu: str) -> str | None:
        saved = self._saved_topology(gpu)
        return None if saved is None else saved.out_for

    def set_topology_fault(self, gpu: str, signal: str | None, wall_time: float) -> None:
        if signal != self.get_topology_fault(gpu):
            self._update_saved_topology(gpu, wall_time, out_for=signal)

    def _update_saved_topology(self, gpu: str, wall_time: float, **changes: Any) -> None:
        old = self._saved_topology(gpu) or SavedTopology(EMPTY_TOPOLOGY, self._boot_id, wall_time)
        self._update(gpu, wired=replace(old, **changes))

    def release_topology(self, gpu: str, wall_time: float) -> bool:
        """Forget a topology that was saved before the release at `wall_time`, and return whether there was one."""
        saved = self._saved_topology(gpu)
        if saved is None or saved.since > wall_time:
            return False
        self._update(gpu, wired=None)
        return True

    def _saved_topology(self, gpu: str) -> SavedTopology | None:
        saved = self.get_record(gpu).wired
        return saved if saved is not None and saved.boot == self._boot_id else None

    def add_failure(self, gpu: str, policy: VerdictPolicy, wall_time: float) -> bool:
        """Count a failure, and return whether it puts the GPU in quarantine."""
        history = self.get_record(gpu).history
        history = replace(history, failures=(*history.failures, wall_time)[-MAX_HISTORY_ENTRIES:])
        quarantine = history.quarantined is None and should_quarantine(history, policy, wall_time)
        self._update(gpu, history=replace(history, quarantined=wall_time) if quarantine else history)
        return quarantine

    def add_restart(self, gpu: str, wall_time: float) -> None:
        history = self.get_record(gpu).history
        self._update(gpu, history=replace(history, restarts=(*history.restarts, wall_time)[-MAX_HISTORY_ENTRIES:]))

    def release(self, gpu: str, wall_time: float) -> bool:
        """Clear the history up to an operator's release at `wall_time`, and return whether anything changed."""
        old = self.get_record(gpu).history
        new = GpuHistory(
            tuple(time for time in old.failures if time > wall_time),
            tuple(time for time in old.restarts if time > wall_time),
            events={signal: times for signal, times in old.events.items() if max(times) > wall_time},
            repair=old.repair if old.repair and (old.repair.at > wall_time or old.is_in_repair) else None,
        )
        if new == old or (old.quarantined is not None and old.quarantined > wall_time):
            return False
        self._update(gpu, history=new)
        return True

    def snapshot(self) -> _Snapshot:
        """Return a copy that another thread can save, and clear `dirty`."""
        self.dirty = False
        return _Snapshot(dict(self._records), frozenset(self._modified))

    def save(self, snapshot: _Snapshot | None = None) -> None:
        """Write the file durably, or raise StateError."""
        if snapshot is None and self.needs_reload:
            self.merge(self.read_file())
        records, modified = snapshot or self.snapshot()
        try:
            records |= {gpu: record for gpu, record in self.read_file().items() if gpu not in modified}
            now, step_s = steady_time(), measure_step_s()
            gpus = {gpu: _record_to_json(one.shift(step_s)) for gpu, one in records.items() if not one.is_expired(now)}
            body = {"version": STATE_VERSION, "gpus": gpus, "clock": describe_clock(step_s)}
            write_atomically(self._path, json.dumps(body, indent=1).encode())
        except StateError:
            self.dirty = True
            raise
        except OSError as error:
            self.dirty = True
            raise StateError(f"{self._path}: {error.strerror}") from error

    def _update(self, gpu: str, **changes: Any) -> None:
        self._records[gpu] = replace(self.get_record(gpu), **changes)
        self._modified.add(gpu)
        self.dirty = True


_cleaned_paths: set[Path] = set()


def write_atomically(path: Path, contents: bytes, *, durable: bool = True) -> None:
    """Replace a file atomically, with mode 0600. With `durable`, the result also survives a system crash."""
    if path not in _cleaned_paths:
        _cleaned_paths.add(path)
        remove_stale_temp_files(path)
    temporary = temp_path(path)
    fd = os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC, 0o600)
    try:
        with open(fd, "wb") as file:
            file.write(contents)
            if durable:
                file.flush()
                os.fsync(file.fileno())
        os.replace(temporary, path)
    except BaseException:
        with contextlib.suppress(OSError):
            temporary.unlink()
        raise
    if durable:
        directory = os.open(path.parent, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
        try:
            os.fsync(directory)
        finally:
            os.close(directory)


def move_corrupt_file(path: Path, error: Exception) -> dict[str, str | None]:
    """Move a corrupt file aside and return the log fields. The move may fail if another process was faster."""
    aside = path.with_name(f"{path.name}.corrupt-{int(time.time())}")
    moved_to = None
    with contextlib.suppress(OSError):
        moved_to = str(path.replace(aside))
    return {"file": str(path), "moved_to": moved_to, "error": f"{type(error).__name__}: {error}"}


def _record_to_json(record: GpuRecord) -> dict[str, Any]:
    wired = {} if record.wired is None else {"wired": asdict(record.wired)}
    history = {name: value for name, value in asdict(record.history).items() if value or name not in _OPTIONAL_FIELDS}
    if "repair" in history:
        history["repair"]["action"] = "reset"
    return {"seen": record.seen, "verdict": record.verdict, **history, **wired}


def _parse_saved_topology(fields: Any) -> SavedTopology | None:
    if fields is None:
        return None
    wiring = Topology(abs(int(fields["wiring"]["links"])), bool(fields["wiring"]["registered"]))
    out_for = fields.get("out_for")
    return SavedTopology(
        wiring, str(fields["boot"]), float(fields["since"]), out_for if out_for in TOPOLOGY_SIGNALS else None
    )


def _parse_repair(action: str, state: str, at: float, error: str, boot: str) -> Repair | None:
    """Earlier versions also recorded reboots, which say nothing about the GPU."""
    return Repair(RepairState(state), float(at), str(error), str(boot)) if action == "reset" else None


def _read_records(path: Path) -> dict[str, GpuRecord]:
    try:
        return _parse_records(json.loads(path.read_bytes()))
    except FileNotFoundError:
        return {}
    except OSError as error:
        raise StateError(f"{path}: {error.strerror}") from error
    except (ValueError, KeyError, TypeError, AttributeError) as error:
        fields = move_corrupt_file(path, error)
        log.error("state_corrupt", **fields)
        if fields["moved_to"] is None and os.path.exists(path):  # do not overwrite it: it may be from a newer version
            raise StateError(f"{path}: the file is invalid and cannot be moved aside") from error
        return {}


def _parse_records(body: Any) -> dict[str, GpuRecord]:
    if body["version"] != STATE_VERSION:
        raise ValueError(f"version {body['version']!r} instead of {STATE_VERSION}")
    records, shift = {}, shift_from(body.get("clock"))
    for gpu, fields in body["gpus"].items():
        quarantined = fields["quarantined"]
        history = GpuHistory(
            tuple(map(float, fields["failures"])),
            tuple(map(float, fields["restarts"])),
            None if quarantined is None else float(quarantined),
            {signal: tuple(map(float, times)) for signal, times in fields.get("events", {}).items() if times},
            _parse_repair(**repair) if (repair := fields.get("repair")) else None,
        )
        wired = _parse_saved_topology(fields.get("wired"))
        records[gpu] = GpuRecord(history, Verdict(fields["verdict"]), float(fields["seen"]), wired).shift(shift)
    return records
