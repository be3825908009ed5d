"""Converts the values in a settings file to what the same text means on the command line.

TOML and YAML guess a type for an unquoted value, and would turn the name `1.10` into `1.1`. So the parsers keep the
text of each value, and the flag decides how to read it.
"""

import contextlib
import json
from dataclasses import dataclass
from typing import Any

from elastic_daemon.settings.vllm_flag_names import NUMBER_FLAGS, find_flag
from elastic_daemon.settings.vllm_flags import OPTIONAL_VALUE_FLAGS, flag_arity

JSON_LIST_FLAGS = frozenset({"--allowed-headers", "--allowed-methods", "--allowed-origins"})
"""Flags whose one value is a JSON list."""

TYPOGRAPHIC_QUOTES = tuple("“”„«»‘’‚")
TYPOGRAPHIC_QUOTES_HINT = "replace the typographic quotes with plain ones"


@dataclass(frozen=True)
class Scalar:
    """A value as written, and as typed by the file format.

    If formats disagree about the type, as for `010` and `no` in YAML, then `value` is unusable if there is an `error`,
    and possibly unintended if there is a `warning`. Neither matters to a flag that reads `text`.
    """

    text: str
    value: str | bool | float | None
    error: str = ""
    warning: str = ""


Tree = Scalar | list["Tree"] | dict[str, "Tree"]


def parse_number(text: str) -> int | float:
    """Parse the forms that Python, TOML and YAML agree on. A leading zero does not mean octal. Raises ValueError."""
    for base in (10, 0):
        with contextlib.suppress(ValueError):
            return int(text, base)
    return float(text.lower().replace(".inf", "inf"))


def to_vllm_value(name: str, tree: Tree, warnings: list[str]) -> Any:
    """Return the value of vLLM's flag `name` for `table_to_flags`, and add to `warnings`. Raises ValueError."""
    if "." in name:  # a field of a JSON flag, whose text vLLM parses as JSON
        if isinstance(tree, Scalar) and tree.value is None:
            return "null"
        return tree.text if isinstance(tree, Scalar) and tree.error else _to_json(tree, warnings)
    if (flag := find_flag(name)) is None:  # vLLM rejects it, unless a plugin adds it
        is_boolean = isinstance(tree, Scalar) and isinstance(tree.value, bool)
        return _to_json(tree, []) if is_boolean else _to_arguments(name, tree, warnings)
    _, max_values = flag_arity(flag)
    if isinstance(tree, Scalar) and isinstance(tree.value, bool) and (not max_values or flag in OPTIONAL_VALUE_FLAGS):
        return tree.value
    if not max_values:
        raise ValueError("expected true or false, without quotes")
    if isinstance(tree, list) and flag in JSON_LIST_FLAGS:
        return json.dumps(_to_json(tree, warnings))
    if isinstance(tree, list) and len(tree) > max_values:
        raise ValueError("expected one value, not a list")
    return _to_arguments(flag, tree, warnings)


def _to_arguments(flag: str, tree: Tree, warnings: list[str]) -> Any:
    if isinstance(tree, list):
        return [_to_argument(flag, item, warnings) for item in tree]
    return _to_argument(flag, tree, warnings)


def _to_argument(flag: str, tree: Tree, warnings: list[str]) -> Any:
    if not isinstance(tree, Scalar):
        return _to_json(tree, warnings)
    if flag not in NUMBER_FLAGS:
        return tree.text
    if isinstance(tree.value, bool):
        raise ValueError(f"expected a number (got {tree.text})")
    if isinstance(tree.value, int | float):
        with contextlib.suppress(ValueError):
            return parse_number(tree.text)
    return tree.text  # vLLM parses forms such as `4k`


def _to_json(tree: Tree, warnings: list[str]) -> Any:
    if isinstance(tree, list):
        return [_to_json(item, warnings) for item in tree]
    if isinstance(tree, dict):
        return {key: _to_json(item, warnings) for key, item in tree.items()}
    if tree.error:
        raise ValueError(tree.error)
    if tree.warning:
        warnings.append(tree.warning)
    return tree.value
