"""What outlives a restart of the watchdog: each GPU's failures, quarantine, wiring and last verdict, by UUID.

One small JSON file, replaced as a whole: whoever reads it after a crash finds the old or the new one. Forgetting is
better than not watching: a file that makes no sense is put aside, with a line in the log, and while the disk fails all
is kept in memory. The watchdogs of many hosts may share the file, in a home directory: each writes only the GPUs that
it has had to do with.
"""

from __future__ import annotations

import contextlib
import json
import os
import secrets
import time
from collections.abc import Mapping
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path
from typing import Any, NamedTuple

from watchdog.errors import StateError
from watchdog.policy.evidence import EMPTY_TOPOLOGY, TOPOLOGY_SIGNALS, Topology
from watchdog.policy.verdict import GpuHistory, Verdict, VerdictPolicy, should_quarantine
from watchdog.system.logs import log
from watchdog.system.runtime_dir import can_create_dir

STATE_VERSION = 1
STATE_FILE_NAME = "watchdog-state.json"
MAX_HISTORY_ENTRIES = 100
RECORD_TTL_S = 30 * 24 * 3600.0
BOOT_ID_PATH = Path("/proc/sys/kernel/random/boot_id")
_PARSE_ERRORS = (ValueError, KeyError, TypeError, AttributeError)


def default_state_dir(runtime_dir: Path) -> Path:
    """`$STATE_DIRECTORY` of systemd, else `$XDG_STATE_HOME/elastic-daemon`, else `~/.local/state/elastic-daemon`.

    Without a home that can be written to, as in containers, it is in the runtime directory, and lasts as long.
    """
    if directory := os.environ.get("STATE_DIRECTORY"):
        return Path(directory.split(":")[0])
    if home := os.environ.get("XDG_STATE_HOME"):
        return Path(home, "elastic-daemon")
    try:
        in_home = Path.home() / ".local" / "state" / "elastic-daemon"
    except RuntimeError:  # no HOME, and a user that no file knows
        return fallback_state_home(runtime_dir) / "elastic-daemon"
    return in_home if can_create_dir(in_home) else fallback_state_home(runtime_dir) / "elastic-daemon"


def fallback_state_home(runtime_dir: Path) -> Path:
    """In the place of `~/.local/state`."""
    return runtime_dir / "state"


@dataclass(frozen=True)
class SavedTopology:
    """A GPU's wiring in one boot of one host, known since this wall-clock time. It says nothing of another boot:
    cables, bridges and GPUs are moved between two. `out_for`: the signal of its wiring that keeps the GPU out."""

    wiring: Topology
    boot: str
    since: float
    out_for: str | None = None


@dataclass(frozen=True)
class GpuRecord:
    """One GPU's line in the file. `verdict`: the last one, those that were not acted on left out. `seen` is wall-clock
    seconds."""

    history: GpuHistory = field(default_factory=GpuHistory)
    verdict: Verdict = Verdict.OK
    seen: float = 0.0
    wired: SavedTopology | None = None

    @property
    def last_activity(self) -> float:
        """When anything was last known of it."""
        return max(self.seen, *self.history.failures, *self.history.restarts, 0.0)


class _Snapshot(NamedTuple):
    """`own`: GPUs whose records this process has changed."""

    records: dict[str, GpuRecord]
    modified: frozenset[str]


class StateStore:
    """All records. Changes are kept in memory until `save`."""

    def __init__(self, directory: Path, records: Mapping[str, GpuRecord]) -> None:
        self._path = directory / STATE_FILE_NAME
        self._records = dict(records)
        self._modified: set[str] = set()
        self._boot_id = _read_boot_id()
        self.dirty = False
        self.needs_reload = False
        """The file may know more: it is to be read and adopted before a snapshot is taken."""

    @classmethod
    def load(cls, directory: Path) -> StateStore:
        """Raises StateError when a file is in the directory's place. Other faults may pass: `save` tells of them."""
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
        """What the file has now, if it can be replaced. Raises StateError."""
        directory = self._path.parent
        try:
            directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        except OSError as error:
            raise StateError(f"state directory {directory}: {error.strerror}") from error
        if not os.access(directory, os.W_OK | os.X_OK):
            raise StateError(f"state directory {directory}: not writable")
        return _read_records(self._path)

    def merge(self, saved: Mapping[str, GpuRecord]) -> None:
        """Add what was known before this process started."""
        for gpu, old in saved.items():
            new = self._records.get(gpu, old)
            history = GpuHistory(
                tuple(sorted({*old.history.failures, *new.history.failures})[-MAX_HISTORY_ENTRIES:]),
                tuple(sorted({*old.history.restarts, *new.history.restarts})[-MAX_HISTORY_ENTRIES:]),
                new.history.quarantined or old.history.quarantined,
            )
            self._records[gpu] = replace(new, history=history, wired=new.wired or old.wired)
        self.needs_reload = False

    @property
    def gpus(self) -> tuple[str, ...]:
        return tuple(self._records)

    def get_record(self, gpu: str) -> GpuRecord:
        return self._records.get(gpu, GpuRecord())

    def mark_seen(self, gpu: str, wall_time: float) -> None:
        old = self.get_record(gpu)
        if wall_time - old.seen > 3600:  # so that it is not written at each poll
            self._put(gpu, replace(old, seen=wall_time))

    def set_verdict(self, gpu: str, verdict: Verdict) -> None:
        if self.get_record(gpu).verdict is not verdict:
            self._put(gpu, replace(self.get_record(gpu), verdict=verdict))

    def get_topology(self, gpu: str) -> Topology:
        wired = self._saved_topology(gpu)
        return EMPTY_TOPOLOGY if wired is None else wired.wiring

    def set_topology(self, gpu: str, topology: Topology, wall_time: float) -> None:
        if topology != self.get_topology(gpu):
            self._update_saved_topology(gpu, wall_time, wiring=topology)

    def get_topology_fault(self, gpu: str) -> str | None:
        wired = self._saved_topology(gpu)
        return None if wired is None else wired.out_for

    def set_topology_fault(self, gpu: str, signal: str | None, wall_time: float) -> None:
        if signal != self.get_topology_fault(gpu):
            self._update_saved_topology(gpu, wall_time, out_for=signal)

    def _update_saved_topology(self, gpu: str, wall_time: float, **changes: Any) -> None:
        old = self._saved_topology(gpu) or SavedTopology(EMPTY_TOPOLOGY, self._boot_id, wall_time)
        self._put(gpu, replace(self.get_record(gpu), wired=replace(old, **changes)))

    def release_topology(self, gpu: str, wall_time: float) -> bool:
        """As `release`, for wiring that was known by then."""
        wired = self._saved_topology(gpu)
        if wired is None or wired.since > wall_time:
            return False
        self._put(gpu, replace(self.get_record(gpu), wired=None))
        return True

    def _saved_topology(self, gpu: str) -> SavedTopology | None:
        wired = self.get_record(gpu).wired
        return wired if wired is not None and wired.boot == self._boot_id else None

    def add_failure(self, gpu: str, policy: VerdictPolicy, wall_time: float) -> bool:
        """Count a failure; whether the GPU is quarantined by it."""
        history = self.get_record(gpu).history
        history = replace(history, failures=(*history.failures, wall_time)[-MAX_HISTORY_ENTRIES:])
        quarantine = history.quarantined is None and should_quarantine(history, policy, wall_time)
        if quarantine:
            history = replace(history, quarantined=wall_time)
        self._put(gpu, replace(self.get_record(gpu), history=history))
        return quarantine

    def add_restart(self, gpu: str, wall_time: float) -> None:
        history = self.get_record(gpu).history
        history = replace(history, restarts=(*history.restarts, wall_time)[-MAX_HISTORY_ENTRIES:])
        self._put(gpu, replace(self.get_record(gpu), history=history))

    def release(self, gpu: str, wall_time: float) -> bool:
        """An operator's release at this time: all that happened before is forgiven. Whether that changed anything."""
        old = self.get_record(gpu).history
        if old.quarantined is not None and old.quarantined > wall_time:
            return False
        new = GpuHistory(
            tuple(time for time in old.failures if time > wall_time),
            tuple(time for time in old.restarts if time > wall_time),
        )
        if new == old:
            return False
        self._put(gpu, replace(self.get_record(gpu), history=new))
        return True

    def snapshot(self) -> _Snapshot:
        """What is to be saved now; what is later than this is dirty again."""
        self.dirty = False
        return _Snapshot(dict(self._records), frozenset(self._modified))

    def save(self, snapshot: _Snapshot | None = None) -> None:
        """Replace the file; it is on disk when this returns. Raises StateError."""
        if snapshot is None and self.needs_reload:
            self.merge(self.read_file())
        records, own = snapshot or self.snapshot()
        try:
            records |= {gpu: one for gpu, one in self.read_file().items() if gpu not in own}
        except StateError:
            self.dirty = True
            raise
        now = time.time()
        kept = {
            gpu: one
            for gpu, one in records.items()
            if one.last_activity > now - RECORD_TTL_S or one.history.quarantined
        }
        body = {gpu: _record_to_json(one) for gpu, one in kept.items()}
        try:
            write_atomically(self._path, json.dumps({"version": STATE_VERSION, "gpus": body}, indent=1).encode())
        except OSError as error:
            self.dirty = True
            raise StateError(f"{self._path}: {error.strerror}") from error

    def _put(self, gpu: str, record: GpuRecord) -> None:
        self._records[gpu] = record
        self._modified.add(gpu)
        self.dirty = True


def write_atomically(path: Path, contents: bytes, *, durable: bool = True) -> None:
    """Readers see the old or the new file, whole, also after a crash when it is `durable`. Mode 0600."""
    temporary = path.with_name(f".{path.name}.{os.uname().nodename}.{os.getpid()}")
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
    """A file that makes no sense. Returns what the log is to say. One that cannot be moved stays: whoever shares it may
    have been first."""
    aside = path.with_name(f"{path.name}.corrupt-{int(time.time())}")
    moved_to = None
    with contextlib.suppress(OSError):
        moved_to = str(path.replace(aside))
    return {"file": str(path), "moved_to": moved_to, "error": f"{type(error).__name__}: {error}"}


def _read_boot_id() -> str:
    """Where the kernel does not say, each start counts as another."""
    try:
        return BOOT_ID_PATH.read_text(encoding="ascii").strip()
    except OSError:
        return secrets.token_hex(16)


def _record_to_json(record: GpuRecord) -> dict[str, Any]:
    wired = {} if record.wired is None else {"wired": asdict(record.wired)}
    return {"seen": record.seen, "verdict": record.verdict, **asdict(record.history), **wired}


def _parse_saved_topology(fields: Any) -> SavedTopology | None:
    if fields is None:
        return None
    wiring = Topology(abs(int(fields["wiring"]["links"])), bool(fields["wiring"]["registered"]))
    out_for = fields.get("out_for")
    return SavedTopology(
        wiring, str(fields["boot"]), float(fields["since"]), out_for if out_for in TOPOLOGY_SIGNALS else None
    )


def _read_records(path: Path) -> dict[str, GpuRecord]:
    try:
        return _parse_records(json.loads(path.read_bytes()))
    except FileNotFoundError:
        return {}
    except OSError as error:
        raise StateError(f"{path}: {error.strerror}") from error
    except _PARSE_ERRORS as error:
        told = move_corrupt_file(path, error)
        log.error("state_corrupt", **told)
        if told["moved_to"] is None and os.path.exists(path):  # it may be a newer version's
            raise StateError(f"{path}: makes no sense, and cannot be put aside") from error
        return {}


def _parse_records(body: Any) -> dict[str, GpuRecord]:
    if body["version"] != STATE_VERSION:
        raise ValueError(f"version {body['version']!r} instead of {STATE_VERSION}")
    records = {}
    for gpu, fields in body["gpus"].items():
        quarantined = fields["quarantined"]
        history = GpuHistory(
            tuple(map(float, fields["failures"])),
            tuple(map(float, fields["restarts"])),
            None if quarantined is None else float(quarantined),
        )
        wired = _parse_saved_topology(fields.get("wired"))
        records[gpu] = GpuRecord(history, Verdict(fields["verdict"]), float(fields["seen"]), wired)
    return records
