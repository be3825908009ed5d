"""SIGHUP handling: reloading the settings, and telling a reload request from a closing terminal."""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import structlog

from elastic_daemon.errors import ConfigError
from elastic_daemon.settings.reference import reloadable_settings
from elastic_daemon.settings.resolve import VLLM_TABLE
from elastic_daemon.settings.schema import SECRET_SETTINGS, Settings
from elastic_daemon.settings.sources import SettingsSources
from elastic_daemon.telemetry.events import EventLog

log = structlog.get_logger(__name__)

HANGUP_WINDOW_S = 2.0
"""The longest time between the loss of a terminal and its SIGHUP, which can come in either order."""


class TerminalMonitor:
    """Tracks when the controlling terminal was lost. A SIGHUP long after that, say after a logout, is a reload."""

    def __init__(self, has_terminal: Callable[[], bool], *, sighup_ignored: bool) -> None:
        """`sighup_ignored` means that the daemon is meant to outlive its terminal, as under nohup."""
        self._has_terminal = has_terminal
        self._enabled = not sighup_ignored and has_terminal()
        self._lost_at: float | None = None

    def poll(self, now: float) -> None:
        """Check for the terminal. Call this about once a second."""
        if self._enabled and self._lost_at is None and not self._has_terminal():
            self._lost_at = now

    def has_closed(self, now: float) -> bool:
        """Return whether a SIGHUP received at `now` comes from a closing terminal."""
        self.poll(now)
        return self._lost_at is not None and now - self._lost_at <= HANGUP_WINDOW_S


@dataclass(frozen=True)
class SettingsDiff:
    """The running `settings` with the `applied` changes, and the names of changes that need a restart."""

    settings: Settings
    applied: tuple[str, ...]
    needs_restart: tuple[str, ...]


def diff_settings(running: Settings, loaded: Settings) -> SettingsDiff:
    reloadable = reloadable_settings()
    changed = [name for name in Settings.model_fields if getattr(running, name) != getattr(loaded, name)]
    applied = [name for name in changed if name in reloadable]
    needs_restart = [name for name in changed if name not in reloadable and name != VLLM_TABLE]
    for key in sorted(running.vllm.keys() | loaded.vllm.keys()):
        if running.vllm.get(key) != loaded.vllm.get(key):
            needs_restart.append(f"{VLLM_TABLE}.{key}")
    settings = running.model_copy(update={name: getattr(loaded, name) for name in applied})
    return SettingsDiff(settings, tuple(applied), tuple(needs_restart))


@dataclass
class Reloader:
    """Reads the settings again, and passes them to `apply` with the names of those that changed."""

    sources: SettingsSources
    running: Settings
    apply: Callable[[Settings, tuple[str, ...]], None]
    events: EventLog
    needs_restart: tuple[str, ...] = ()

    def __post_init__(self) -> None:
        for event in self.events.after(0):  # those of earlier supervisors
            if event.name in ("starting", "reloaded"):
                self.needs_restart = tuple(event.fields.get("needs_restart", ()))

    def reload(self) -> dict[str, Any]:
        """Return the fields of the `reloaded` event. Raise ConfigError for invalid settings, and change nothing."""
        try:
            loaded = self.sources.load()
            diff = diff_settings(self.running, loaded.settings)
            self.apply(diff.settings, diff.applied)
        except (ConfigError, OSError) as error:
            self.events.record("reload_failed", {"reason": str(error)})
            raise ConfigError(str(error)) from error
        self.needs_restart = diff.needs_restart
        self.running = diff.settings
        for warning in loaded.ambiguities:
            log.warning("setting_ambiguous", reason=warning)
        fields = {
            "file": str(loaded.file) if loaded.file is not None else None,
            "applied": list(diff.applied),
            "values": {name: str(getattr(diff.settings, name)) for name in diff.applied if name not in SECRET_SETTINGS},
            "needs_restart": list(diff.needs_restart),
        }
        self.events.record("reloaded", fields)
        return fields
