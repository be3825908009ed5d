"""Every command in the manual is run by a test or listed as not run, and has valid arguments."""

import re
import shlex
from pathlib import Path

import pytest

from bench.gpu.checkpoint import ModelShape
from tests.contract.models.published_models import MODELS, PublishedModel
from tests.support.command_parsers import parse_command
from tests.support.documented_commands import (
    BENCH_COMMAND,
    BENCH_SMOKE_ARGS,
    EXACT_COMMANDS,
    NOT_RUN,
    PATTERNS,
    PLAN_COMMAND,
    RUN_BY_OTHER_TESTS,
    fill_placeholders,
    import_bench,
    is_covered,
)
from tests.support.documents import ROOT, Command, commands
from tests.unit.cli.command_line import run

COMMANDS = commands()
LINES = {fill_placeholders(command.line) for command in COMMANDS}

PLANNED_MODELS = {
    **MODELS,
    "Qwen/Qwen3-30B-A3B": PublishedModel(30.5, {"model_type": "qwen3_moe", **ModelShape().hf_config("bfloat16")}),
}


def test_commands_are_found() -> None:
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


@pytest.mark.parametrize("command", [command for command in COMMANDS if re.match(PLAN_COMMAND, command.line)], ids=str)
def test_plan_prints_what_the_manual_shows(
    command: Command, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """A directory with the model's name stands in for the Hub. The manual marks what it omits with `...`."""
    arguments = shlex.split(command.line)[1:]
    PLANNED_MODELS[arguments[1]].write(tmp_path / arguments[1])
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("COLUMNS", "200")
    assert run(*arguments) == 0
    printed = capsys.readouterr().out.splitlines()
    page = (ROOT / command.document).read_text(encoding="utf-8")
    shown = page.partition(f"$ {command.line}\n")[2].partition("```")[0].splitlines()
    assert shown
    assert [line for line in shown if not any(row.startswith(line.removesuffix("...")) for row in printed)] == []
