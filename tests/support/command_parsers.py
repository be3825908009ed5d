"""The subcommands of both programs, and parsing of a documented command line."""

from __future__ import annotations

import argparse
import shlex
from collections.abc import Iterator
from pathlib import Path

from elastic_daemon.cli import entrypoint
from elastic_daemon.cli.arguments import make_parser
from elastic_daemon.settings.vllm_flag_names import ALL_FLAGS
from watchdog.cli import make_parser as watchdog_parser


def commands(parser: argparse.ArgumentParser) -> Iterator[argparse.ArgumentParser]:
    """Yield all subcommands, including those of `simulate`."""
    for action in parser._actions:
        if isinstance(action, argparse._SubParsersAction):
            for child in action.choices.values():
                yield child
                yield from commands(child)


def all_commands() -> list[argparse.ArgumentParser]:
    return [*commands(make_parser()), *commands(watchdog_parser())]


def parse_command(line: str) -> argparse.Namespace:
    """Parse a command line as the program would, ignoring pipes and redirections."""
    words = shlex.split(line, comments=True)
    while "=" in words[0]:
        words.pop(0)
    end = next((index for index, word in enumerate(words) if word in ("|", ">", ">>", "&")), len(words))
    program, *argv = words[:end]
    if Path(program).name == "elastic-watchdog":
        return watchdog_parser().parse_args(argv)
    model = argv.pop(1) if argv[0] in entrypoint.VLLM_FLAG_COMMANDS and len(argv) > 1 and argv[1][0] != "-" else None
    args, rest = make_parser().parse_known_args(argv)
    assert not rest or argv[0] in entrypoint.VLLM_FLAG_COMMANDS, rest
    assert not any(word.startswith("--") and word.partition("=")[0] not in ALL_FLAGS for word in rest), rest
    return argparse.Namespace(**{**vars(args), "model": model or vars(args).get("model")})
