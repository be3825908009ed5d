"""`serve --help=WORD`, by which vLLM's manual has users look flags up: the daemon's own, and then those of vLLM.

MODEL and flags on the command line of `serve`: MODEL may stand anywhere, and flags be written as vLLM takes them.

By hand, since argparse would take the value of an unknown vLLM flag for the model.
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
from elastic_daemon.settings.vllm_flags import flag_arity

SHORT_FLAGS = {"-dp": "--data-parallel-size"}
"""vLLM's short names of flags that the daemon reads."""

FLAG_PATTERN = re.compile(r"-(?!\d+$|\d*\.\d+$)[^\s=]+(=|$)")
"""As argparse has it: a number below zero is none, and neither is a text with spaces."""

MODEL_PATH_PATTERN = re.compile(r"[\w.~-]*(/[\w.~-]*)+")
"""Of a directory, or the id of a hub."""


@dataclass(frozen=True)
class ServeArgv:
    """`flags`: all but MODEL, the daemon's own as it spells them.

    `perhaps`: where there is no MODEL, the place of a word that looks like one, last of the values of one flag.
    """

    model: str | None
    flags: tuple[str, ...]
    model_candidate: int | None = None


def daemon_flags(parser: argparse.ArgumentParser, command: str) -> Mapping[str, argparse.Action]:
    """The daemon's own flags of one command."""
    (commands,) = (action for action in parser._actions if isinstance(action, argparse._SubParsersAction))
    flags: Mapping[str, argparse.Action] = commands.choices[command]._option_string_actions
    return flags


def parse_serve_argv(argv: Sequence[str], own: Mapping[str, argparse.Action]) -> ServeArgv:
    """`words`: all after the command. `own`: flags that the daemon reads. Raises ConfigError for two MODELs."""
    models: list[str] = []
    flags: list[str] = []
    spare: list[int] = []
    at = 0
    while at < len(argv):
        word, at = argv[at], at + 1
        if word == "--":
            models += argv[at:]
            break
        if not FLAG_PATTERN.match(word):
            models.append(word)
            continue
        name, equals, value = word.partition("=")
        name = _normalize_flag(name, own)
        fewest, most = (0, 0) if equals else _value_count(name, own)
        end = at
        while end < min(len(argv), at + most) and not FLAG_PATTERN.match(argv[end]):
            end += 1
        if end - at > fewest:
            spare.append(end - 1)
        if name == "--model" and (equals or end > at):
            models.append(value if equals else argv[at])
        elif end > at and _is_repeatable(name, own):
            flags += chain.from_iterable((name, word) for word in argv[at:end])
        else:
            flags += [name + equals + value, *argv[at:end]]
        at = end
    if len(models) > 1:
        raise ConfigError(f"MODEL is given twice: {models[0]!r} and {models[1]!r}")
    if models:
        return ServeArgv(models[0], tuple(flags))
    return ServeArgv(None, tuple(flags), next((place for place in spare if _looks_like_model(argv[place])), None))


def _normalize_flag(flag: str, own: Mapping[str, argparse.Action]) -> str:
    """Else it would reach vLLM's parser, which takes underscores and short names too, and change nothing."""
    spelt = SHORT_FLAGS.get(flag, flag.replace("_", "-"))
    return spelt if spelt in own else flag


def _is_repeatable(flag: str, own: Mapping[str, argparse.Action]) -> bool:
    """Whether the daemon takes it once for each value, where vLLM takes it once for all."""
    return flag in own and isinstance(own[flag], argparse._AppendAction)


def _value_count(flag: str, own: Mapping[str, argparse.Action]) -> tuple[int, int]:
    if flag not in own:
        return flag_arity(flag)
    if own[flag].nargs == 0:
        return 0, 0
    return 1, sys.maxsize if _is_repeatable(flag, own) else 1


def _looks_like_model(word: str) -> bool:
    return MODEL_PATH_PATTERN.fullmatch(word) is not None or os.path.isfile(os.path.join(word, "config.json"))


HELP_SEARCH_PREFIX = "--help="

VLLM_HELP_INTRO = """\
What follows is vLLM's own help. For a flag that is also above, that counts. docs/flags.md says which others cannot
work here, or change nothing.
"""


def find_help_query(argv: Sequence[str]) -> str | None:
    """`words`: all after the command."""
    flags = takewhile("--".__ne__, argv)
    return next((word.removeprefix(HELP_SEARCH_PREFIX) for word in flags if word.startswith(HELP_SEARCH_PREFIX)), None)


def show_help(query: str, own: Iterable[argparse.Action]) -> int:
    """`word`: `all`, a part of a flag, or a group of vLLM's. Raises ConfigError where vLLM cannot be asked."""
    part = query.lower().replace("_", "-")
    found = [flag for flag in own if part == "all" or any(part in name for name in flag.option_strings)]
    formatter = argparse.HelpFormatter("elastic-daemon serve")
    formatter.start_section("flags of the daemon")
    formatter.add_arguments(dict.fromkeys(found))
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
    except Exception as error:  # of any kind, as from a build for GPUs on a machine without one
        raise ConfigError(f"vLLM cannot list its flags here: {error}") from error
