"""Reads what a daemon that is down has left in its state directory."""

import contextlib
import json
import os
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple

from elastic_daemon.cli.client import DaemonEndpoint
from elastic_daemon.cli.client_arguments import SERVICE_CONFIG, SERVICE_RUNTIME_DIR, SERVICE_STATE_DIR
from elastic_daemon.errors import ConfigError
from elastic_daemon.node.runtime import history_files as names
from elastic_daemon.settings.sources import SettingsSources
from watchdog.policy.state import default_state_dir, fallback_state_home


class StoredHistory(NamedTuple):
    last_exit: dict[str, Any]
    health: dict[str, Any]  # the last one
    events: list[dict[str, Any]]


def find_sources(endpoint: DaemonEndpoint) -> SettingsSources:
    """Return where the daemon of `endpoint` gets its settings from, as far as a command can know."""
    is_service = endpoint.runtime_dir == SERVICE_RUNTIME_DIR and SERVICE_CONFIG.exists()
    return SettingsSources({"config": SERVICE_CONFIG} if is_service and "ELASTIC_CONFIG" not in os.environ else {})


def find_state_dirs(given: Path | None, endpoint: DaemonEndpoint) -> Iterator[Path]:
    if given is not None:
        yield given
        return
    if os.path.isdir(link := endpoint.runtime_dir / names.STATE_DIR_LINK):
        yield link
        return
    with contextlib.suppress(ConfigError):
        if (configured := find_sources(endpoint).load_partial("state_dir").settings.state_dir) is not None:
            yield configured.expanduser()
    yield fallback_state_home(endpoint.runtime_dir)
    yield SERVICE_STATE_DIR if endpoint.runtime_dir == SERVICE_RUNTIME_DIR else default_state_dir(endpoint.runtime_dir)


def find_history(given: Path | None, endpoint: DaemonEndpoint) -> StoredHistory | None:
    """Return that of the last daemon at `endpoint`. Others may share the state directory, and may be running."""
    found = []
    for state_dir in find_state_dirs(given, endpoint):
        for directory in state_dir.glob(f"{names.HISTORY_PREFIX}*"):
            settings = _read(directory / names.DIAGNOSTICS_FILE).get("settings", {})
            runtime_dir = _read(directory / names.EXIT_FILE).get("runtime_dir") or settings.get("runtime_dir")
            is_own = runtime_dir and os.path.realpath(runtime_dir) == os.path.realpath(endpoint.runtime_dir)
            if is_own and (last_exit := names.read_last_exit(directory)) is not None:
                found.append((last_exit["time"], directory, last_exit))
    if not found:
        return None
    _, directory, last_exit = max(found, key=lambda one: one[:2])
    served = directory if (directory / names.EVENTS_FILE).exists() else names.previous_history_dir(directory)
    health, events = _read(served / names.STATUS_FILE), _read(served / names.EVENTS_FILE)  # a failed start has none
    return StoredHistory(last_exit, health.get("health", {}), events.get("events", []))


def _read(path: Path) -> dict[str, Any]:
    try:
        return dict(json.loads(path.read_bytes()))
    except (OSError, ValueError, TypeError):
        return {}
