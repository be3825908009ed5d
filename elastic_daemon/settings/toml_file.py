"""Parses the TOML settings file: the daemon's settings at the top, and vLLM's flags in the table `[vllm]`."""

from collections.abc import Collection, Iterator, Mapping
from datetime import date, time
from typing import Any

import tomlkit
from tomlkit.container import Container
from tomlkit.exceptions import TOMLKitError
from tomlkit.items import AbstractTable, AoT, Item

from elastic_daemon.errors import ConfigError
from elastic_daemon.settings.resolve import VLLM_TABLE, FileLayer, SourcedValue, normalize_key, to_flag, typo_hint
from elastic_daemon.settings.values import Scalar, Tree
from watchdog.system.text_files import TextFileError, parse_toml

KeyPath = tuple[str, ...]


def from_toml(text: str, path: str, known: Collection[str]) -> dict[str, SourcedValue]:
    """Return the file's layer, with vLLM's flags as `vllm.NAME`. Raises ConfigError with the path and line.

    Keys are case-insensitive and may use dashes or underscores.
    """
    try:
        content = parse_toml(text)  # first, because tomlkit's errors may quote a secret or lack the line
        written: Any = tomlkit.parse(text)
    except (TextFileError, TOMLKitError) as error:
        raise ConfigError(f"{path}: {error}") from error
    lines = _find_key_lines(written)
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


def _entries(content: Mapping[str, Any], path: str, lines: Mapping[KeyPath, int]) -> Iterator[tuple[KeyPath, Any]]:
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
    text = value if isinstance(value, str) else tomlkit.item(written).as_string()
    return Scalar(text, text if isinstance(value, date | time) else value)


def _find_key_lines(document: tomlkit.TOMLDocument) -> dict[KeyPath, int]:
    """Return the first line of each top-level and second-level key.

    tomlkit keeps no positions, but reproduces the text. So this adds a mark to the indentation of each item, and
    finds the marks in the output. They are enclosed in NUL, which TOML forbids.
    """
    items = list(_walk(document))
    for index, (_, item) in enumerate(items):
        item.trivia.indent += f"\0{index}\0"
    lines: dict[KeyPath, int] = {}
    for number, line in enumerate(document.as_string().split("\n"), 1):
        for mark in line.split("\0")[1::2]:
            keys, _ = items[int(mark)]
            lines.setdefault(keys[:1], number)
            lines.setdefault(keys[:2], number)
    return lines


def _walk(container: Container, parents: KeyPath = ()) -> Iterator[tuple[KeyPath, Item]]:
    for key, value in container.body:
        if key is not None:  # not a comment or whitespace
            for item in value.body if isinstance(value, AoT) else (value,):
                yield (*parents, key.key), item
                if isinstance(item, AbstractTable):
                    yield from _walk(item.value, (*parents, key.key))
