"""Which value of a setting counts, and where it was given: flags over environment over one file. Pure."""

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

VLLM_TABLE = "vllm"
"""The table of the file whose entries are flags of vLLM."""

CONFIG_FLAG = "--config"
"""Among the flags for vLLM it names a YAML file with more of them. With `=` vLLM takes it, and reads nothing."""

ENV_PREFIX = "ELASTIC_"

TYPO_SIMILARITY = 0.75
"""Variables of others begin with `ELASTIC_` too: only what looks like a setting of ours counts as a slip."""

FLAG_NAME = re.compile(r"[a-z0-9]\w*")

SECRET_FLAGS = ("api_key", "admin_key", "hf_token")


@dataclass(frozen=True)
class SourcedValue:
    """A value as the operator gave it. `origin` is where; `label` begins a message about it."""

    value: Any
    origin: str
    label: str


Layer = Mapping[str, SourcedValue]


def merge_layers(layers: Sequence[Layer]) -> dict[str, SourcedValue]:
    """The value that counts for each name. Earlier layers win."""
    return {name: given for layer in reversed(layers) for name, given in layer.items()}


def to_flag(name: str) -> str:
    return "--" + name.replace("_", "-")


def to_env_var(name: str) -> str:
    return ENV_PREFIX + name.upper()


def from_flags(flags: Mapping[str, Any], known: Collection[str]) -> dict[str, SourcedValue]:
    """Raises ConfigError for a name that is not `known`."""
    for name in flags:
        if name not in known:
            raise ConfigError(f"{to_flag(name)}: no such setting{_typo_hint(name, known, to_flag)}")
    return {name: SourcedValue(value, place, place) for name, value in flags.items() for place in (_flag_origin(name),)}


def _flag_origin(name: str) -> str:
    return {"model": "MODEL", "engine_flags": "flags of vLLM"}.get(name, to_flag(name))


def from_environment(
    environ: Mapping[str, str],
    known: Collection[str],
    ignored: Collection[str],
    security_settings: Collection[str] = (),
) -> dict[str, SourcedValue]:
    """Settings by name. An empty variable is not set, but for `guards`: whoever sets one wants something closed.

    `others`: variables of ours that are no settings. Raises ConfigError for what looks like a mistyped setting.
    """
    found = {}
    for variable, text in environ.items():
        if not variable.startswith(ENV_PREFIX) or variable in ignored:
            continue
        name = variable.removeprefix(ENV_PREFIX).lower()
        value = text.strip() if name in security_settings else strip_quotes(text)
        if name in known and variable == to_env_var(name):
            if value or name in security_settings:
                found[name] = SourcedValue(value, variable, variable)
        elif value and not THIRD_PARTY_ENV_VARS.fullmatch(variable) and (close := _typo_hint(name, known, to_env_var)):
            hidden = f"if it belongs to other software, hide it from the daemon: env -u {variable} elastic-daemon ..."
            raise ConfigError(f"{variable}: no such setting{close} ({hidden})")
    return found


def strip_quotes(value: str) -> str:
    """Without the quotes that `docker run --env-file` keeps, and without spaces and carriage returns around it."""
    value = value.strip()
    quote = value[:1]
    if quote in ('"', "'") and len(value) > 1 and value.find(quote, 1) == len(value) - 1:
        return value[1:-1].strip()
    return value


def from_toml(text: str, path: str, known: Collection[str]) -> dict[str, SourcedValue]:
    """Settings by name, and vLLM's by `vllm.NAME`. A name may have dashes or underscores, and capitals.

    Raises:
        ConfigError: with path and line.
    """
    from watchdog.system.text_files import (
        TextFileError,
        parse_toml,  # not at the top: `serve` says it where another one is
    )

    try:
        content = parse_toml(text)
    except TextFileError as error:  # its message has line and column
        raise ConfigError(f"{path}: {error}") from error
    lines = toml_key_lines(text)
    found: dict[str, SourcedValue] = {}
    for parts, value in _toml_entries(content, path, lines):
        *table, key = parts
        at = f"{path}:{lines[parts]}"
        name = key.replace("-", "_").lower()
        label = f"{at}: {'.'.join(parts)}"
        if table and name in known:
            raise ConfigError(f"{label}: the daemon reads this one itself: give it above [{VLLM_TABLE}]")
        if not table and name not in known:
            raise ConfigError(f"{label}: no such setting{_typo_hint(name, known, str) or _vllm_table_hint(name)}")
        full = to_vllm_key(name, at) if table else name
        if full in found:
            raise ConfigError(f"{label}: given twice, first at {found[full].origin}")
        found[full] = SourcedValue(value, at, label)
    return found


def to_vllm_key(name: str, origin: str) -> str:
    """`vllm.NAME`. Raises ConfigError for what vLLM would refuse, with a value that may be a secret in its message."""
    flag = name.partition(".")[0]
    if not FLAG_NAME.fullmatch(flag):  # not shown: the value may have slipped into it
        raise ConfigError(f"{origin}: expected the name of a flag, without dashes before it, such as max-model-len")
    if not any(it.startswith(flag) for it in SECRET_FLAGS) and (close := _typo_hint(flag, SECRET_FLAGS, str)):
        raise ConfigError(f"{origin}: no such setting{close}")
    return f"{VLLM_TABLE}.{name}"


def _toml_entries(
    content: Mapping[str, Any], path: str, lines: Mapping[tuple[str, ...], int]
) -> Iterator[tuple[tuple[str, ...], Any]]:
    for key, value in content.items():
        if key.lower() != VLLM_TABLE:
            yield (key,), value
        elif isinstance(value, dict):
            yield from (((key, inner), it) for inner, it in value.items())
        else:
            raise ConfigError(f"{path}:{lines[key,]}: {key}: expected a table, [{key}], of vLLM's flags")


def toml_key_lines(text: str) -> dict[tuple[str, ...], int]:
    """The line, from 1, where each top-level key and each key one table below first appears. `text` is valid TOML."""
    found: dict[tuple[str, ...], int] = {}
    header, pending, start = "", "", 1
    for number, line in enumerate(text.split("\n"), 1):
        if not pending:
            start = number
        pending += line + "\n"
        try:
            # A statement by itself: what is incomplete, as a string over several lines, does not parse.
            content = tomllib.loads(header + pending)
        except ValueError:
            continue
        if pending.lstrip().startswith("["):
            header = pending
        for key, value in content.items():
            found.setdefault((key,), start)
            inner = value[-1] if isinstance(value, list) and value else value
            for below in inner if isinstance(inner, dict) else ():
                found.setdefault((key, below), start)
        pending = ""
    return found


def _typo_hint(name: str, known: Collection[str], spell: Callable[[str], str]) -> str:
    close = get_close_matches(name, sorted(known), 1, TYPO_SIMILARITY)
    return f"; did you mean {spell(close[0])}?" if close else ""


def _vllm_table_hint(name: str) -> str:
    return f"; if {to_flag(name)} is a flag of vLLM, give it under [{VLLM_TABLE}]"


def extract_vllm_table(given: Mapping[str, SourcedValue]) -> dict[str, Any]:
    """vLLM's flags of the file, by name with underscores."""
    prefix = VLLM_TABLE + "."
    return {name.removeprefix(prefix): it.value for name, it in given.items() if name.startswith(prefix)}


def table_to_flags(table: Mapping[str, Any]) -> tuple[str, ...]:
    """A command line that says to vLLM what the table says: `true` is `--x`, `false` is `--no-x`, a table is JSON."""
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
    """As vLLM is given it."""
    return json.dumps(value, default=str) if isinstance(value, dict | list | bool) else str(value)


def add_config_locations(message: str, given: Mapping[str, SourcedValue]) -> str:
    """What vLLM says of a flag, with the line of the file that gave it."""
    places = [
        it.origin
        for name, it in given.items()
        if name.startswith(VLLM_TABLE + ".") and _mentions_flag(message, to_flag(name.removeprefix(VLLM_TABLE + ".")))
    ]
    return f"{message} ({', '.join(places)})" if places else message


def _mentions_flag(message: str, flag: str) -> bool:
    words = message.replace("=", " ").replace(",", " ").replace(":", " ").replace("/", " ").split()
    return flag in words or flag.replace("-", "_").replace("__", "--", 1) in words
