"""The few flags of vLLM that are needed before it has parsed them, which takes many seconds, or where it never runs.

All else is decided from vLLM's configuration. tests/contract/vllm_compat/config/test_vllm_arity.py compares the two
ways to read.
"""

from __future__ import annotations

import argparse
import contextlib
from collections.abc import Collection, Sequence
from itertools import pairwise
from pathlib import Path

from elastic_daemon.settings.resolve import CONFIG_FLAG, table_to_flags
from elastic_daemon.settings.vllm_flags import flag_arity

NOT_ABBREVIATIONS = ("--", "--data-parallel-size")
"""No abbreviations, though flags that are read here begin like them."""


def preparse_flags(parser: argparse.ArgumentParser, argv: Sequence[str]) -> tuple[argparse.Namespace, list[str]]:
    """As `parse_known_args`, with all of vLLM's spellings, and its file. `parser` has whole names, with dashes."""
    names = parser._option_string_actions
    return parser.parse_known_args(
        [_expand_abbreviation(word, names) for word in (*_flags_from_config_file(argv), *argv)]
    )


def peek_flag(argv: Sequence[str], *names: str) -> str | None:
    """Of one flag. None: it is not given, or so that vLLM refuses it."""
    parser = argparse.ArgumentParser(add_help=False, allow_abbrev=False, exit_on_error=False)
    parser.add_argument(*names, dest="value")
    try:
        value: str | None = preparse_flags(parser, argv)[0].value
    except argparse.ArgumentError:
        return None
    return value


def partition_flags(argv: Sequence[str], names: Collection[str]) -> tuple[tuple[str, ...], tuple[str, ...]]:
    """The flags of these names with their values, and all other words. A file that they name is not read."""
    taken: list[str] = []
    rest: list[str] = []
    values = 0
    for word in argv:
        flag, equals, _ = _expand_abbreviation(word, names).partition("=")
        (taken if flag in names or (values and not word.startswith("--")) else rest).append(word)
        values = flag_arity(flag)[0] if flag in names and not equals else 0
    return tuple(taken), tuple(rest)


def _expand_abbreviation(word: str, names: Collection[str]) -> str:
    given, equals, value = word.partition("=")
    begin = given.replace("_", "-")
    meant = [name for name in names if name.startswith(begin)]
    return (
        meant[0] + equals + value
        if len(meant) == 1 and given.startswith("--") and begin not in NOT_ABBREVIATIONS
        else word
    )


def _flags_from_config_file(argv: Sequence[str]) -> tuple[str, ...]:
    for flag, path in pairwise(argv):
        if flag == CONFIG_FLAG:
            with contextlib.suppress(Exception):  # whatever is wrong with it, vLLM says
                import yaml

                return table_to_flags(yaml.safe_load(Path(path).read_bytes()))
    return ()
