"""Splits the command line of `serve` into MODEL and flags, and implements vLLM's `--help=WORD` search.

As in vLLM, MODEL may appear anywhere. argparse cannot do this: it would mistake an unknown flag's value for MODEL.
"""

from __future__ import annotations

import argparse
import os
import re
import sys
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from itertools import chain, takewhile

from elastic_daemon.errors import ConfigError
from elastic_daemon.settings.vllm_flags import SHORT_FLAGS, flag_arity

FLAG_PATTERN = re.compile(r"-(?!\d+$|\d*\.\d+$)[^\s=]+(=|$)")
"""Matches flags as argparse does: negative numbers and strings with spaces are values."""

MODEL_PATH_PATTERN = re.compile(r"(\w+://)?[\w.~-]*(/[\w.~-]*)+")
"""Matches a directory path, a URL or a Hugging Face id."""

HELP_SEARCH_PREFIX = "--help="

VLLM_HELP_INTRO = """\
vLLM's own help follows. Where a flag is also listed above, that description applies. Some are unsupported or ignored:
docs/reference/flags.md
"""


@dataclass(frozen=True)
class ServeArgv:
    """A split command line. `flags` has everything but MODEL, with the daemon's flags in their canonical spelling.

    If MODEL is absent, `model_candidate` is the index of a flag's last optional value that looks like a model.
    """

    model: str | None
    flags: tuple[str, ...]
    model_candidate: int | None = None


def daemon_flags(parser: argparse.ArgumentParser, command: str) -> Mapping[str, argparse.Action]:
    """Return the daemon's own flags of a command."""
    (commands,) = (action for action in parser._actions if isinstance(action, argparse._SubParsersAction))
    flags: Mapping[str, argparse.Action] = commands.choices[command]._option_string_actions
    return flags


def parse_serve_argv(argv: Sequence[str], own_flags: Mapping[str, argparse.Action]) -> ServeArgv:
    """Split the arguments that follow the command. Raises ConfigError if there is more than one MODEL."""
    models: list[str] = []
    flags: list[str] = []
    optional_values: list[int] = []
    index = 0
    while index < len(argv):
        word, index = argv[index], index + 1
        if word == "--":
            models += argv[index:]
            break
        if not FLAG_PATTERN.match(word):
            models.append(word)
            continue
        name, equals, value = word.partition("=")
        # Other spellings of the daemon's flags would reach vLLM's parser, which accepts them without effect.
        if (canonical := SHORT_FLAGS.get(name, name.replace("_", "-"))) in own_flags:
            name = canonical
        action = own_flags.get(name)
        min_values, max_values = (0, 0) if equals else _arity(name, action)
        end = index
        while end < min(len(argv), index + max_values) and not FLAG_PATTERN.match(argv[end]):
            end += 1
        if end - index > min_values:
            optional_values.append(end - 1)
        if name == "--model" and (equals or end > index):
            models.append(value if equals else argv[index])
        elif end > index and isinstance(action, argparse._AppendAction):  # vLLM's `--x a b` is our `--x a --x b`
            flags += chain.from_iterable((name, word) for word in argv[index:end])
        else:
            flags += [name + equals + value, *argv[index:end]]
        index = end
    if len(models) > 1:
        raise ConfigError(f"MODEL is given twice: {models[0]!r} and {models[1]!r}")
    if models:
        return ServeArgv(models[0], tuple(flags))
    return ServeArgv(None, tuple(flags), next((i for i in optional_values if _looks_like_model(argv[i])), None))


def _arity(flag: str, own_action: argparse.Action | None) -> tuple[int, int]:
    if own_action is None:
        return flag_arity(flag)
    if own_action.nargs == 0:
        return 0, 0
    return 1, sys.maxsize if isinstance(own_action, argparse._AppendAction) else 1


def _looks_like_model(word: str) -> bool:
    return MODEL_PATH_PATTERN.fullmatch(word) is not None or os.path.isfile(os.path.join(word, "config.json"))


def find_help_query(argv: Sequence[str]) -> str | None:
    """Return the WORD of `--help=WORD`, if present."""
    flags = takewhile("--".__ne__, argv)
    return next((word.removeprefix(HELP_SEARCH_PREFIX) for word in flags if word.startswith(HELP_SEARCH_PREFIX)), None)


def show_help(query: str, own_flags: Iterable[argparse.Action]) -> int:
    """Print the daemon's and vLLM's help for `query`: `all`, part of a flag, or a vLLM group. Raises ConfigError."""
    part = query.lower().replace("_", "-")
    matches = [flag for flag in own_flags if part == "all" or any(part in name for name in flag.option_strings)]
    formatter = argparse.HelpFormatter("elastic-daemon serve")
    formatter.start_section("daemon flags")
    formatter.add_arguments(dict.fromkeys(matches))
    formatter.end_section()
    print(formatter.format_help(), VLLM_HELP_INTRO, sep="\n", flush=True)  # vLLM takes seconds to import
    _show_vllm_help(query)
    sys.stdout.flush()
    return 0


def _show_vllm_help(query: str) -> None:
    from elastic_daemon.vllm_compat.versions import check_version

    check_version()
    try:
        from elastic_daemon.frontend.vllm_help import print_vllm_help

        print_vllm_help(HELP_SEARCH_PREFIX + query)
    except Exception as error:  # any type is possible, for example from a CUDA build on a machine without a GPU
        raise ConfigError(f"vLLM failed to list its flags: {error}") from error
