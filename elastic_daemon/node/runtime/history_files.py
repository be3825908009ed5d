"""The names of a daemon's history in the state directory. Commands read it when the daemon is down."""

import contextlib
import json
import socket
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, Final
from urllib.parse import quote

from elastic_daemon.settings.schema import Settings

HISTORY_PREFIX: Final = "history-"
RUN_FILE, EVENTS_FILE, EXIT_FILE = "run.json", "events.json", "exit.json"
RECOVERIES_FILE, DIAGNOSTICS_FILE, STATUS_FILE = "recoveries.json", "diagnostics.json", "status.json"
EVENT_IDS_FILE: Final = "event-ids.json"

STATE_DIR_LINK: Final = "scratch/state-dir"
"""In the runtime directory. A crash leaves it behind."""


def name_daemon(settings: Settings) -> str:
    """A cluster's jobs may share a home directory. Containers get a new host name each, but name a `--state-dir`."""
    host = "" if settings.state_dir is not None else f"{quote(socket.gethostname(), safe='')}-"
    return f"{host}{settings.port}"


def history_dir(settings: Settings) -> Path:
    return settings.effective_state_dir / f"{HISTORY_PREFIX}{name_daemon(settings)}"


def read_last_exit(directory: Path) -> dict[str, Any] | None:
    """Return the `time`, `code` and `reason` of the exit of the daemon whose history this is, if it has ended."""
    with contextlib.suppress(OSError, ValueError, KeyError, TypeError):
        record = json.loads((directory / EXIT_FILE).read_bytes())
        return {name: record[name] for name in ("time", "code", "reason")}
    with contextlib.suppress(OSError, ValueError, KeyError, TypeError):
        has_crashed = json.loads((path := directory / RUN_FILE).read_bytes())["has_crashed"]
        reason = "it was killed, or its machine went down; the time is that of its last activity"
        time = datetime.fromtimestamp(path.stat().st_mtime, UTC).isoformat(timespec="milliseconds")
        return {"time": time, "code": None if has_crashed else 0, "reason": reason if has_crashed else "stopped"}
    return None


def previous_history_dir(current: Path) -> Path:
    """That of the last run that was stopped on request."""
    return current.with_name(f"{current.name}.previous")
