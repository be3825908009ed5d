"""Every command in the manual is run by a test or listed as not run, and has valid arguments."""

from __future__ import annotations

import re
import shlex

import pytest

from tests.support.command_parsers import parse_command
from tests.support.documented_commands import (
    BENCH_COMMAND,
    BENCH_SMOKE_ARGS,
    EXACT_COMMANDS,
    NOT_RUN,
    PATTERNS,
    RUN_BY_OTHER_TESTS,
    fill_placeholders,
    import_bench,
    is_covered,
)
from tests.support.documents import ROOT, Command, commands

COMMANDS = commands()
LINES = {fill_placeholders(command.line) for command in COMMANDS}


def test_commands_are_found() -> None:
    assert len(COMMANDS) > 150
    assert {"elastic-daemon automation off", "make install", "systemctl stop elastic-daemon.service"} <= LINES


@pytest.mark.parametrize("command", COMMANDS, ids=str)
def test_command_is_covered(command: Command) -> None:
    assert is_covered(command.line), f"add it to tests/support/documented_commands.py: {command.line}"


@pytest.mark.parametrize(
    "line", ["elastic-daemon status --unknown", "make coffee", "python -m bench.new", "curl http://x/livez"]
)
def test_unknown_command_is_not_covered(line: str) -> None:
    assert not is_covered(line)


def test_every_listed_command_is_documented() -> None:
    assert set(EXACT_COMMANDS) - LINES == set()
    assert [pattern for pattern in PATTERNS if not any(re.match(pattern, line) for line in LINES)] == []
    assert all(requirement for _, requirement in NOT_RUN)


@pytest.mark.parametrize(("pattern", "test", "code"), RUN_BY_OTHER_TESTS)
def test_other_test_runs_the_command(pattern: str, test: str, code: str) -> None:
    assert code in (ROOT / test).read_text(encoding="utf-8"), pattern


@pytest.mark.parametrize("command", COMMANDS, ids=str)
def test_arguments_are_valid(command: Command) -> None:
    """A bare mention of a subcommand or benchmark may omit required arguments, and is not parsed."""
    line = fill_placeholders(command.line).removeprefix("watch -n1 ").replace("COMMAND", "status")
    words = shlex.split(line)
    program = next(word for word in words if "=" not in word)
    if program.rpartition("/")[2] in ("elastic-daemon", "elastic-watchdog"):
        if line in EXACT_COMMANDS or ("--" in line and not line.endswith("--help")):
            parse_command(line)
    elif program == "make":
        targets = re.findall(r"^([a-z-]+):", (ROOT / "Makefile").read_text(encoding="utf-8"), re.MULTILINE)
        assert words[1] in targets
    elif (bench := re.match(BENCH_COMMAND, line)) and bench["module"] in BENCH_SMOKE_ARGS and words[3:]:
        module = import_bench(bench["module"])
        parser = getattr(module, "parser", None) or module.make_parser
        parser().parse_args(words[3:])
    elif program.endswith(("python", "bash")) and words[1] != "-m":
        assert (ROOT / words[1]).exists()
    elif program.startswith("system") and (units := [word for word in words if word.endswith(".service")]):
        assert all((ROOT / "systemd" / unit).exists() for unit in units)
