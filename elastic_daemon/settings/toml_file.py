"""Parses the TOML settings file: the daemon's settings at the top, and vLLM's flags in the table `[vllm]`."""

from __future__ import annotations

import re
import tomllib
from collections.abc import Collection, Iterator, Mapping
from datetime import date, time
from typing import Any

from elastic_daemon.errors import ConfigError
from elastic_daemon.settings.resolve import VLLM_TABLE, FileLayer, SourcedValue, normalize_key, to_flag, typo_hint
from elastic_daemon.settings.values import Scalar, Tree
from watchdog.system.text_files import TextFileError, parse_toml

_LINE_STRING = r""" "(?:[^"\\\n]|\\.)*" | '[^'\n]*' """
_KEY_PART = rf"(?: [\w-]+ | {_LINE_STRING} )"
_TOKEN = re.compile(
    rf"""
    \#.*
    | "{{3}} (?:[^\\]|\\[\s\S])*? "{{3,5}} | '{{3}} [\s\S]*? '{{3,5}}
    | {_KEY_PART} (?: [ \t]*\.[ \t]* {_KEY_PART} )* [ \t]*=
    | {_LINE_STRING}
    | (?P<unquoted> [\w+.:-]+ (?: [ ]\d\d:[\w+.:-]+ )? )
    """,
    re.VERBOSE,
)
"""Matches a comment, a multi-line string, a key, a string or an unquoted value of a valid statement."""


def from_toml(text: str, path: str, known: Collection[str]) -> dict[str, SourcedValue]:
    """Return the file's layer, with vLLM's flags as `vllm.NAME`. Raises ConfigError with the path and line.

    Keys are case-insensitive and may use dashes or underscores.
    """
    try:
        content = parse_toml(text)
    except TextFileError as error:  # its message has the line and column
        raise ConfigError(f"{path}: {error}") from error
    lines, written = toml_key_lines(text), _parse_as_written(text)
    layer = FileLayer(known)
    for parts, value in _entries(content, path, lines):
        *table, key = parts
        origin = f"{path}:{lines[parts]}"
        label, name = f"{origin}: {'.'.join(parts)}", normalize_key(key)
        if name.partition(".")[0].endswith("_config"):  # the fields of other flags may have dashes and capitals
            name = key.replace("-", "_").lower()
        if table and name in known:
            raise ConfigError(f"{label}: this is a daemon setting; move it above [{VLLM_TABLE}]")
        if table:
            layer.add_vllm_flag(name, _to_tree(value, written[table[0]][key]), origin, label)
        elif name in known:
            is_key_list = name == "api_key" and isinstance(value, str) and "," in value
            warnings = ("split at commas, unlike the flag; use an array",) if is_key_list else ()
            layer.add_setting(name, SourcedValue(value, origin, label, warnings))
        else:
            hint = typo_hint(name, known, str) or f"; if {to_flag(name)} is a vLLM flag, move it under [{VLLM_TABLE}]"
            raise ConfigError(f"{label}: no such setting{hint}")
    return layer.entries


def _entries(
    content: Mapping[str, Any], path: str, lines: Mapping[tuple[str, ...], int]
) -> Iterator[tuple[tuple[str, ...], Any]]:
    for key, value in content.items():
        if key.lower() != VLLM_TABLE:
            yield (key,), value
        elif isinstance(value, dict):
            yield from (((key, flag), flag_value) for flag, flag_value in value.items())
        else:
            raise ConfigError(f"{path}:{lines[key,]}: {key}: expected a table, [{key}], of vLLM's flags")


def _to_tree(value: Any, written: Any) -> Tree:
    if isinstance(value, dict):
        return {key: _to_tree(item, written[key]) for key, item in value.items()}
    if isinstance(value, list):
        return [_to_tree(*pair) for pair in zip(value, written, strict=True)]
    return Scalar(written, written if isinstance(value, date | time) else value)


def _parse_as_written(text: str) -> dict[str, Any]:
    """Parse valid TOML with all values as strings. tomllib has no access to the text of an integer or a date."""

    def quote(token: re.Match[str]) -> str:
        return f'"{token[0]}"' if token["unquoted"] else token[0]

    statements = (statement for _, statement, _ in _statements(text))
    return tomllib.loads("".join(part if _is_header(part) else _TOKEN.sub(quote, part) for part in statements))


def toml_key_lines(text: str) -> dict[tuple[str, ...], int]:
    """Return the first line (from 1) of each top-level and second-level key in the valid TOML `text`."""
    lines: dict[tuple[str, ...], int] = {}
    for number, _, content in _statements(text):
        for key, value in content.items():
            lines.setdefault((key,), number)
            table = value[-1] if isinstance(value, list) and value else value
            for subkey in table if isinstance(table, dict) else ():
                lines.setdefault((key, subkey), number)
    return lines


def _statements(text: str) -> Iterator[tuple[int, str, dict[str, Any]]]:
    """Yield the first line, the text and the content of each statement in the valid TOML `text`."""
    header, pending, start = "", "", 1
    for number, line in enumerate(text.split("\n"), 1):
        if not pending:
            start = number
        pending += line + "\n"
        try:
            content = tomllib.loads(pending if _is_header(pending) else header + pending)
        except ValueError:  # an incomplete statement, such as part of a multi-line string
            continue
        if _is_header(pending):
            header = pending
        yield start, pending, content
        pending = ""


def _is_header(statement: str) -> bool:
    return statement.lstrip().startswith("[")
