"""Parses flags, environment variables and TOML into layers of values that remember their source, and merges them."""

from __future__ import annotations

import json
import re
import tomllib
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass
from difflib import get_close_matches
from typing import Any

from elastic_daemon.errors import ConfigError
from elastic_daemon.settings.environment import THIRD_PARTY_ENV_VARS
from elastic_daemon.settings.vllm_flags import NON_NEGATABLE_FLAGS, OPTIONAL_VALUE_FLAGS
from watchdog.system.text_files import TextFileError, parse_toml

VLLM_TABLE = "vllm"
"""The TOML table that holds vLLM's flags."""

CONFIG_FLAG = "--config"
"""vLLM's flag for a YAML file of further flags. vLLM silently ignores the form `--config=FILE`."""

ENV_PREFIX = "ELASTIC_"

TYPO_SIMILARITY = 0.75
"""Other software uses the prefix `ELASTIC_` too, so only names this similar to a setting count as typos."""

FLAG_NAME = re.compile(r"[a-z0-9]\w*")

SECRET_FLAGS = ("api_key", "admin_key", "hf_token")


@dataclass(frozen=True)
class SourcedValue:
    """An unvalidated value. `origin` is where it was given, and `label` is the prefix for messages about it."""

    value: Any
    origin: str
    label: str


Layer = Mapping[str, SourcedValue]


def merge_layers(layers: Sequence[Layer]) -> dict[str, SourcedValue]:
    """Merge the layers. Earlier ones take precedence."""
    return {name: entry for layer in reversed(layers) for name, entry in layer.items()}


def to_flag(name: str) -> str:
    return "--" + name.replace("_", "-")


def to_env_var(name: str) -> str:
    return ENV_PREFIX + name.upper()


def from_flags(flags: Mapping[str, Any], known: Collection[str]) -> dict[str, SourcedValue]:
    """Return the command line's layer. Raises ConfigError for a name that is not in `known`."""
    layer = {}
    for name, value in flags.items():
        if name not in known:
            raise ConfigError(f"{to_flag(name)}: no such setting{_typo_hint(name, known, to_flag)}")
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
            if value or name in security_settings:
                layer[name] = SourcedValue(value, variable, variable)
        elif value and not THIRD_PARTY_ENV_VARS.fullmatch(variable) and (hint := _typo_hint(name, known, to_env_var)):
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


def from_toml(text: str, path: str, known: Collection[str]) -> dict[str, SourcedValue]:
    """Return the file's layer, with vLLM's flags as `vllm.NAME`. Raises ConfigError with the path and line.

    Keys are case-insensitive and may use dashes or underscores.
    """
    try:
        content = parse_toml(text)
    except TextFileError as error:  # its message has the line and column
        raise ConfigError(f"{path}: {error}") from error
    lines = toml_key_lines(text)
    layer: dict[str, SourcedValue] = {}
    for parts, value in _toml_entries(content, path, lines):
        *table, key = parts
        origin = f"{path}:{lines[parts]}"
        name = key.replace("-", "_").lower()
        label = f"{origin}: {'.'.join(parts)}"
        if table and name in known:
            raise ConfigError(f"{label}: this is a daemon setting; move it above [{VLLM_TABLE}]")
        if not table and name not in known:
            hint = _typo_hint(name, known, str) or f"; if {to_flag(name)} is a vLLM flag, move it under [{VLLM_TABLE}]"
            raise ConfigError(f"{label}: no such setting{hint}")
        full_name = to_vllm_key(name, origin) if table else name
        if full_name in layer:
            raise ConfigError(f"{label}: given twice, first at {layer[full_name].origin}")
        layer[full_name] = SourcedValue(value, origin, label)
    return layer


def to_vllm_key(name: str, origin: str) -> str:
    """Return `vllm.NAME`. Raises ConfigError for a bad name if vLLM's own error message could leak a secret."""
    flag = name.partition(".")[0]
    if not FLAG_NAME.fullmatch(flag):  # the message omits the name, which may include the value
        raise ConfigError(f"{origin}: expected a flag name without leading dashes, such as max-model-len")
    if not any(secret.startswith(flag) for secret in SECRET_FLAGS) and (hint := _typo_hint(flag, SECRET_FLAGS, str)):
        raise ConfigError(f"{origin}: no such setting{hint}")
    return f"{VLLM_TABLE}.{name}"


def _toml_entries(
    content: Mapping[str, Any], path: str, lines: Mapping[tuple[str, ...], int]
) -> Iterator[tuple[tuple[str, ...], Any]]:
    for key, value in content.items():
        if key.lower() != VLLM_TABLE:
            yield (key,), value
        elif isinstance(value, dict):
            yield from (((key, flag), flag_value) for flag, flag_value in value.items())
        else:
            raise ConfigError(f"{path}:{lines[key,]}: {key}: expected a table, [{key}], of vLLM's flags")


def toml_key_lines(text: str) -> dict[tuple[str, ...], int]:
    """Return the first line (from 1) of each top-level and second-level key in the valid TOML `text`."""
    lines: dict[tuple[str, ...], int] = {}
    header, pending, start = "", "", 1
    for number, line in enumerate(text.split("\n"), 1):
        if not pending:
            start = number
        pending += line + "\n"
        try:
            # Parse one statement at a time. An incomplete one, such as part of a multi-line string, fails.
            content = tomllib.loads(header + pending)
        except ValueError:
            continue
        if pending.lstrip().startswith("["):
            header = pending
        for key, value in content.items():
            lines.setdefault((key,), start)
            table = value[-1] if isinstance(value, list) and value else value
            for subkey in table if isinstance(table, dict) else ():
                lines.setdefault((key, subkey), start)
        pending = ""
    return lines


def _typo_hint(name: str, known: Collection[str], format_name: Callable[[str], str]) -> str:
    matches = get_close_matches(name, sorted(known), 1, TYPO_SIMILARITY)
    return f"; did you mean {format_name(matches[0])}?" if matches else ""


def extract_vllm_table(given: Mapping[str, SourcedValue]) -> dict[str, Any]:
    """Return the values of the file's vLLM flags, by name with underscores."""
    prefix = VLLM_TABLE + "."
    return {name.removeprefix(prefix): entry.value for name, entry in given.items() if name.startswith(prefix)}


def table_to_flags(table: Mapping[str, Any]) -> tuple[str, ...]:
    """Convert a table to vLLM's command line: `true` becomes `--x`, `false` `--no-x`, and a nested table JSON."""
    flags: list[str] = []
    for name, value in table.items():
        head, dot, field = name.partition(".")
        flag = to_flag(head) + dot + field
        match value:
            case bool() if dot:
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
