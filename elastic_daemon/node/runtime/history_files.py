"""The names of a daemon's history in the state directory. `elastic-daemon bundle` reads it when the daemon is down."""

import socket
from pathlib import Path
from typing import Final
from urllib.parse import quote

from elastic_daemon.settings.schema import Settings

HISTORY_PREFIX: Final = "history-"
RUN_FILE, EVENTS_FILE = "run.json", "events.json"
RECOVERIES_FILE, DIAGNOSTICS_FILE, STATUS_FILE = "recoveries.json", "diagnostics.json", "status.json"

STATE_DIR_LINK: Final = "scratch/state-dir"
"""In the runtime directory. A crash leaves it behind."""


def name_daemon(settings: Settings) -> str:
    """A cluster's jobs may share a home directory. Containers get a new host name each, but name a `--state-dir`."""
    host = "" if settings.state_dir is not None else f"{quote(socket.gethostname(), safe='')}-"
    return f"{host}{settings.port}"


def history_dir(settings: Settings) -> Path:
    return settings.effective_state_dir / f"{HISTORY_PREFIX}{name_daemon(settings)}"


def previous_history_dir(current: Path) -> Path:
    """That of the last run that was stopped on request."""
    return current.with_name(f"{current.name}.previous")
