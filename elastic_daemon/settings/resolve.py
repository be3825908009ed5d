"""Builds layers of values that remember their source from flags, environment variables and files, and merges them."""

import contextlib
import json
import re
import shlex
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass
from difflib import get_close_matches
from typing import Any

from elastic_daemon.errors import ConfigError
from elastic_daemon.settings.environment import THIRD_PARTY_ENV_VARS
from elastic_daemon.settings.values import TYPOGRAPHIC_QUOTES, TYPOGRAPHIC_QUOTES_HINT, Tree, to_vllm_value
from elastic_daemon.settings.vllm_flag_names import ALL_FLAGS, find_flag, is_vllm_flag
from elastic_daemon.settings.vllm_flags import NON_NEGATABLE_FLAGS, OPTIONAL_VALUE_FLAGS
from watchdog.system.joined_flags import describe_joined_flag

VLLM_TABLE = "vllm"
"""The TOML table that holds vLLM's flags."""

CONFIG_FLAG = "--config"
"""vLLM's flag for a YAML file of further flags. vLLM silently ignores the form `--config=FILE`."""

ENV_PREFIX = "ELASTIC_"

TYPO_SIMILARITY = 0.75
"""Other software uses the prefix `ELASTIC_` too, so only names this similar to a setting count as typos."""

FLAG_NAME = re.compile(r"[a-z0-9]\w*")

COMMAND_LINE_SETTINGS = ("engine_flags", "watchdog_flags")

SECRET_FLAGS = ("api_key", "admin_key", "hf_token")


@dataclass(frozen=True)
class SourcedValue:
    """An unvalidated value. `origin` is where it was given, and `label` is the prefix for messages about it."""

    value: Any
    origin: str
    label: str
    warnings: tuple[str, ...] = ()


Layer = Mapping[str, SourcedValue]


def merge_layers(layers: Sequence[Layer]) -> dict[str, SourcedValue]:
    """Merge the layers. Earlier ones take precedence."""
    return {name: entry for layer in reversed(layers) for name, entry in layer.items()}


def reject_joined_flags(layer: Layer) -> None:
    """Raise ConfigError if an entry yields an argument that holds a flag together with other text."""
    for name, entry in layer.items():
        if (problem := describe_joined_flag(_to_arguments(name, entry))) is not None:
            raise ConfigError(f"{entry.label}: {problem}")


def _to_arguments(name: str, entry: SourcedValue) -> Sequence[str]:
    if table := extract_vllm_table({name: entry}):
        return table_to_flags(table)
    if isinstance(entry.value, list | tuple):
        return [str(item) for item in entry.value]
    if name in COMMAND_LINE_SETTINGS:
        with contextlib.suppress(ValueError):  # validation reports unbalanced quotes
            return shlex.split(str(entry.value))
        return ()
    return (f"{to_flag(name)}={entry.value}",)


def to_flag(name: str) -> str:
    return "--" + name.replace("_", "-")


def to_env_var(name: str) -> str:
    return ENV_PREFIX + name.upper()


def from_flags(flags: Mapping[str, Any], known: Collection[str]) -> dict[str, SourcedValue]:
    """Return the command line's layer. Raises ConfigError for a name that is not in `known`."""
    layer = {}
    for name, value in flags.items():
        if name not in known:
            raise ConfigError(f"{to_flag(name)}: no such setting{typo_hint(name, known, to_flag)}")
        origin = {"model": "MODEL", "engine_flags": "flags of vLLM"}.get(name, to_flag(name))
        layer[name] = SourcedValue(value, origin, origin)
    return layer


def from_environment(
    environ: Mapping[str, str],
    known: Collection[str],
    ignored: Collection[str],
    security_settings: Collection[str] = (),
) -> dict[str, SourcedValue]:
    """Return the environment's layer. Raises ConfigError for a likely typo that is not in `ignored`.

    An empty variable counts as unset, except for `security_settings`, where it is kept so that it can be rejected.
    """
    layer = {}
    for variable, text in environ.items():
        if not variable.startswith(ENV_PREFIX) or variable in ignored:
            continue
        name = variable.removeprefix(ENV_PREFIX).lower()
        value = text.strip() if name in security_settings else strip_quotes(text)
        if name in known and variable == to_env_var(name):
            if text.lstrip().startswith(TYPOGRAPHIC_QUOTES):
                raise ConfigError(f"{variable}: {TYPOGRAPHIC_QUOTES_HINT}")
            if value or name in security_settings:
                layer[name] = SourcedValue(value, variable, variable)
        elif value and not THIRD_PARTY_ENV_VARS.fullmatch(variable) and (hint := typo_hint(name, known, to_env_var)):
            workaround = f"if it belongs to other software, hide it: env -u {variable} elastic-daemon ..."
            raise ConfigError(f"{variable}: no such setting{hint} ({workaround})")
    return layer


def strip_quotes(value: str) -> str:
    """Remove surrounding whitespace, and the quotes that `docker run --env-file` keeps."""
    value = value.strip()
    quote = value[:1]
    if quote in ('"', "'") and len(value) > 1 and value.find(quote, 1) == len(value) - 1:
        return value[1:-1].strip()
    return value


class FileLayer:
    """Collects the entries of a settings file. Its methods raise ConfigError with the file and line."""

    def __init__(self, settings: Collection[str]) -> None:
        self.entries: dict[str, SourcedValue] = {}
        self._settings = settings
        self._origins: dict[str, str] = {}

    def add_setting(self, name: str, entry: SourcedValue) -> None:
        self._reject_duplicate(name, entry.origin, entry.label)
        self.entries[name] = entry

    def add_vllm_flag(
        self, name: str, tree: Tree | None, origin: str, label: str, warnings: Sequence[str] = ()
    ) -> None:
        """Add the flag as `vllm.NAME`. Without a `tree`, the flag stays unset."""
        if tree is None:
            key, value = f"{VLLM_TABLE}.{name}", None
        else:
            key, warnings = to_vllm_key(name, origin), list(warnings)
            # A plugin may add flags, so vLLM judges the other unknown names.
            if not is_vllm_flag(name) and (closest := closest_name(name, self._settings)) in self._settings:
                raise ConfigError(f"{label}: no such setting; did you mean {closest}?")
            try:
                value = to_vllm_value(name, tree, warnings)
            except ValueError as error:
                raise ConfigError(f"{label}: {error}") from None
        head, dot, field = name.partition(".")
        self._reject_duplicate((find_flag(head) or head).replace("--no-", "--", 1) + dot + field, origin, label)
        self.entries[key] = SourcedValue(value, origin, label, tuple(warnings))

    def _reject_duplicate(self, name: str, origin: str, label: str) -> None:
        if name in self._origins:
            raise ConfigError(f"{label}: given twice, first at {self._origins[name]}")
        self._origins[name] = origin


def normalize_key(key: str) -> str:
    """Return a file's key in lowercase with underscores. The part after a dot is a JSON key, and stays as it is."""
    head, dot, field = key.partition(".")
    return head.replace("-", "_").lower() + dot + field


def closest_name(name: str, settings: Collection[str]) -> str | None:
    """Return the setting or vLLM flag that `name` is likely a typo of, with underscores."""
    names = {*settings, *(normalize_key(flag.removeprefix("--")) for flag in ALL_FLAGS)}
    return next(iter(get_close_matches(name.partition(".")[0], sorted(names), 1, TYPO_SIMILARITY)), None)


def to_vllm_key(name: str, origin: str) -> str:
    """Return `vllm.NAME`. Raises ConfigError for a bad name if vLLM's own error message could leak a secret."""
    flag = name.partition(".")[0]
    if not FLAG_NAME.fullmatch(flag):  # the message omits the name, which may include the value
        raise ConfigError(f"{origin}: expected a flag name without leading dashes, such as max-model-len")
    if not any(secret.startswith(flag) for secret in SECRET_FLAGS) and (hint := typo_hint(flag, SECRET_FLAGS, str)):
        raise ConfigError(f"{origin}: no such setting{hint}")
    return f"{VLLM_TABLE}.{name}"


def typo_hint(name: str, known: Collection[str], format_name: Callable[[str], str]) -> str:
    matches = get_close_matches(name, sorted(known), 1, TYPO_SIMILARITY)
    return f"; did you mean {format_name(matches[0])}?" if matches else ""


def extract_vllm_table(given: Mapping[str, SourcedValue]) -> dict[str, Any]:
    """Return the values of the file's vLLM flags, by name with underscores."""
    prefix = VLLM_TABLE + "."
    values = {name: entry.value for name, entry in given.items() if entry.value is not None}
    return {name.removeprefix(prefix): value for name, value in values.items() if name.startswith(prefix)}


def table_to_flags(table: Mapping[str, Any]) -> tuple[str, ...]:
    """Convert a table to vLLM's command line: `true` becomes `--x`, `false` `--no-x`, and a nested table JSON."""
    flags: list[str] = []
    for name, value in table.items():
        head, dot, field = name.partition(".")
        flag = to_flag(head) + dot + field
        match value:
            case bool() | list() if dot and not field.endswith("+"):  # vLLM splits the value of `x.y+` at commas
                flags.append(f"{flag}={to_flag_value(value)}")
            case True:
                flags.append(flag)
            case False:
                no_opposite = flag in NON_NEGATABLE_FLAGS | OPTIONAL_VALUE_FLAGS or flag.startswith("--no-")
                flags += [] if no_opposite else [to_flag("no_" + name)]
            case list():
                flags += [flag, *map(to_flag_value, value)]
            case str() if flag == CONFIG_FLAG:
                flags += [flag, value]
            case _:
                flags.append(f"{flag}={to_flag_value(value)}")
    return tuple(flags)


def to_flag_value(value: Any) -> str:
    return json.dumps(value, default=str) if isinstance(value, dict | list | bool) else str(value)


def add_config_locations(message: str, given: Mapping[str, SourcedValue]) -> str:
    """Append to an error message the file locations of the vLLM flags that it mentions."""
    origins = [
        given[f"{VLLM_TABLE}.{name}"].origin
        for name in extract_vllm_table(given)
        if _mentions_flag(message, to_flag(name))
    ]
    return f"{message} ({', '.join(origins)})" if origins else message


def _mentions_flag(message: str, flag: str) -> bool:
    words = re.split(r"[\s=,:/]+", message)
    return flag in words or flag.replace("-", "_").replace("__", "--", 1) in words
