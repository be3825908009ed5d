"""The settings in a supervisor's snapshot, in a form that releases with more or fewer settings can read.

A snapshot passes between releases in both directions: to the successor of a live upgrade, and, if that dies, back to a
fork of the master process, which still runs the old code.
"""

import os
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from typing import Any, Self

import msgspec
import structlog
from pydantic import SecretStr, ValidationError

from elastic_daemon.settings.schema import Settings
from elastic_daemon.wire.structure import describe_type

log = structlog.get_logger(__name__)


@dataclass(frozen=True)
class StoredSettings:
    """Each setting's value and type by name. `explicit` names those that were given, and not left at their default."""

    values: dict[str, Any]
    types: dict[str, str]
    explicit: frozenset[str]
    consumed_flags: frozenset[str]
    gateway_secret: str | None

    @classmethod
    def from_settings(cls, settings: Settings) -> Self:
        values = msgspec.to_builtins(dict(settings), enc_hook=_to_text)
        explicit = frozenset(settings.model_fields_set)
        return cls(values, _setting_types(), explicit, settings.consumed_flags, settings.gateway_secret)

    def restore(self) -> Settings:
        """Return the settings, with defaults for those that the writer lacked.

        This skips validation, because a failover must succeed even if a newer release has widened a limit.
        """
        if unknown := sorted(self.explicit - Settings.model_fields.keys()):
            log.warning("settings_ignored", names=unknown, reason="this supervisor runs a version without them")
        values = {
            name: msgspec.convert(self.values[name], field.annotation, dec_hook=lambda type_, text: type_(text))
            for name, field in Settings.model_fields.items()
            if name in self.values
        }
        settings = Settings.model_construct(values.keys() & self.explicit, **values)
        return settings.with_consumed_flags(self.consumed_flags).with_gateway_secret(self.gateway_secret)

    def find_incompatibility(self, configured: Settings) -> str | None:
        """Return why this release cannot take these settings over, if so. `configured` is what it would start with."""
        types = _setting_types()
        if changed := [name for name in types if self.types.get(name, types[name]) != types[name]]:
            return f"changes the type of {', '.join(changed)}"
        if removed := sorted(self.explicit - types.keys()):
            return f"has no {', '.join(removed)}, which the running daemon uses"
        # The running version cannot reload such a configuration, so none of its changes would take effect.
        if added := sorted(configured.model_fields_set - self.types.keys()):
            return f"is configured with {', '.join(added)}, which the running daemon lacks"
        try:
            Settings.model_validate(dict(self.restore()))
        except ValidationError as error:
            first = error.errors()[0]  # the full message shows the values, which may be secrets
            name = first["loc"][0] if first["loc"] else first["ctx"]["error"].setting  # a SettingConflictError
            return f"rejects the running daemon's {name} ({first['msg'].removeprefix('Value error, ')})"
        return None


@cache
def _setting_types() -> dict[str, str]:
    return {name: describe_type(field.annotation) for name, field in Settings.model_fields.items()}


def _to_text(value: SecretStr | Path) -> str:
    return value.get_secret_value() if isinstance(value, SecretStr) else os.fspath(value)
