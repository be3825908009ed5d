"""What a reload of the configuration changes: what can change while the daemon serves, and what has to wait.

What a SIGHUP means: the terminal in which the daemon was started closes, or somebody wants a reload. Pure.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from contextlib import AbstractContextManager
from dataclasses import dataclass
from typing import Any

from elastic_daemon.errors import ConfigError
from elastic_daemon.settings.reference import reloadable_settings
from elastic_daemon.settings.resolve import VLLM_TABLE
from elastic_daemon.settings.schema import SECRET_SETTINGS, Settings
from elastic_daemon.settings.sources import LoadedSettings, SettingsSources
from elastic_daemon.telemetry.events import EventLog

HANGUP_WINDOW_S = 2.0
"""A terminal that closes is gone moments before, or after, the signal that says so."""


class TerminalMonitor:
    """Looked at while the daemon lives: one that was lost long ago (somebody has logged out) sends no signal now."""

    def __init__(self, has_terminal: Callable[[], bool], *, sighup_ignored: bool) -> None:
        """`has_terminal`: whether this process has one. `ignored`: whoever started the daemon had it ignore the signal,
        as nohup does: it is to outlive its terminal."""
        self._has_terminal = has_terminal
        self._enabled = not sighup_ignored and has_terminal()
        self._lost_at: float | None = None

    def poll(self, now: float) -> None:
        """To be called about once a second."""
        if self._enabled and self._lost_at is None and not self._has_terminal():
            self._lost_at = now

    def has_closed(self, now: float) -> bool:
        """Whether a signal that has come now says that."""
        self.poll(now)
        return self._lost_at is not None and now - self._lost_at <= HANGUP_WINDOW_S


@dataclass(frozen=True)
class SettingsDiff:
    """`settings`: to go on with. `applied`: names of what is new in them. `waiting`: what takes a restart."""

    settings: Settings
    applied: tuple[str, ...]
    needs_restart: tuple[str, ...]


def diff_settings(running: Settings, loaded: Settings) -> SettingsDiff:
    """Pure. Secrets are compared like everything else and never shown."""
    live = reloadable_settings()
    differing = [name for name in Settings.model_fields if getattr(running, name) != getattr(loaded, name)]
    applied = [name for name in differing if name in live]
    waiting = [name for name in differing if name not in live and name != VLLM_TABLE]
    tables = (running.vllm, loaded.vllm)
    for key in sorted(tables[0].keys() | tables[1].keys()):
        if tables[0].get(key) != tables[1].get(key):
            waiting.append(f"{VLLM_TABLE}.{key}")
    settings = running.model_copy(update={name: getattr(loaded, name) for name in applied})
    return SettingsDiff(settings, tuple(applied), tuple(waiting))


def loggable_values(settings: Settings, names: tuple[str, ...]) -> dict[str, Any]:
    """Values for an event, without secrets."""
    return {name: str(getattr(settings, name)) for name in names if name not in SECRET_SETTINGS}


class Reloader:
    """Reads the sources anew on request. `apply` gets the new settings, and the names of what has changed in them.

    `around()` is entered before the file is read and left when `apply` has returned, however that goes: whoever tells a
    service manager of reloads sets it.
    """

    def __init__(
        self,
        sources: SettingsSources | None,
        running: Settings,
        apply: Callable[[Settings, tuple[str, ...]], None],
        events: EventLog,
    ) -> None:
        """`sources`: None where settings did not come from any, in tests."""
        self._sources = sources
        self._running = running
        self._apply = apply
        self._events = events
        self.reload_context: Callable[[], AbstractContextManager[Any]] = contextlib.nullcontext

    def reload(self) -> None:
        """A bad file changes nothing: event `reload_failed` says why. Else `reloaded` says what has changed."""
        with self.reload_context():
            self.reload_without_notify()

    def reload_without_notify(self) -> tuple[str, ...]:
        """The same, without a word to a service manager. Returns the names of what takes a restart."""
        try:
            if self._sources is None:
                raise ConfigError("this daemon has no configuration to read anew")
            loaded: LoadedSettings = self._sources.load()
            change = diff_settings(self._running, loaded.settings)
            self._apply(change.settings, change.applied)
        except (ConfigError, OSError) as error:
            self._events.record("reload_failed", {"reason": str(error)})
            return ()
        self._running = change.settings
        self._events.record(
            "reloaded",
            {
                "file": str(loaded.file) if loaded.file is not None else None,
                "applied": list(change.applied),
                "values": loggable_values(change.settings, change.applied),
                "needs_restart": list(change.needs_restart),
            },
        )
        return change.needs_restart
