"""The `--help` of both programs: every example parses, and commands exit with the statuses that it lists."""

import argparse
import io
import os
import re
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest
from rich.console import Console

from elastic_daemon.cli.console import make_console
from elastic_daemon.controller.membership import Status
from tests.support.command_parsers import all_commands, parse_command
from tests.support.documents import ROOT
from tests.unit.cli.command_line import Plane, run, serving
from watchdog.cli import main as watchdog_main
from watchdog.status import write_status

EXAMPLE = re.compile(r"^(?:  |example: )((?:\w+=\S+ )*elastic-(?:daemon|watchdog) .*?)(?:   .*| \\)?$", re.MULTILINE)


def examples_of(parser: argparse.ArgumentParser) -> list[str]:
    joined = re.sub(r" \\\n +", " ", parser.epilog or "")
    return EXAMPLE.findall(joined)


@pytest.mark.parametrize("parser", all_commands(), ids=lambda parser: parser.prog)
def test_every_command_has_examples_that_parse(parser: argparse.ArgumentParser) -> None:
    examples = examples_of(parser)
    assert any(re.search(rf"{parser.prog}\b", example) for example in examples), parser.epilog
    for example in examples:
        parse_command(example)


def documented_statuses(parser: argparse.ArgumentParser) -> set[int]:
    text = (parser.epilog or "").partition("exit status: ")[2]
    return {int(code) for code in re.findall(r"(?:^|[;,]\s|,? or )(\d)(?= |,)", text)}


def test_missing_command_prints_first_steps(capsys: pytest.CaptureFixture[str]) -> None:
    assert run() == 2
    out, err = capsys.readouterr()
    assert not out
    for command in ("drill", "serve MODEL", "--help"):
        assert f"\n  elastic-daemon {command}  " in err


def all_documented_statuses() -> list[tuple[str, int]]:
    parsers = [parser for parser in all_commands() if len(parser.prog.split()) == 2]
    return [(parser.prog, code) for parser in parsers for code in sorted(documented_statuses(parser))]


def test_every_command_documents_exit_statuses() -> None:
    assert {prog for prog, _ in all_documented_statuses()} == {
        p.prog for p in all_commands() if len(p.prog.split()) == 2
    }


def run_watchdog(*line: str) -> int:
    with pytest.raises(SystemExit) as exit_info:
        watchdog_main(line)
    return exit_info.value.code or 0  # type: ignore[return-value]


def _with_daemon(*line: str, status: Status = Status.OK) -> Callable[[Path], int]:
    def scenario(runtime_dir: Path) -> int:
        with serving(Plane(status), runtime_dir):
            return run(*line, "--runtime-dir", str(runtime_dir))

    return scenario


def _without_daemon(*line: str) -> Callable[[Path], int]:
    return lambda runtime_dir: run(*line, "--runtime-dir", str(runtime_dir))


SIZES = ("--experts", "8", "--layers", "2", "--expert-bytes", "1e6", "--other-bytes", "1e6")
STATUS = {
    "pid": 1, "mode": "act", "epoch": 1, "ranks": [], "gpus": [],
    "driver": {"version": "1", "trouble": "", "stuck": {}}, "daemon": {"reachable": True},
}  # fmt: skip


def _watchdog_status(age_s: float) -> Callable[[Path], int]:
    def scenario(runtime_dir: Path) -> int:
        write_status(runtime_dir, STATUS)
        path = runtime_dir / "watchdog.json"
        mtime = path.stat().st_mtime - age_s
        os.utime(path, (mtime, mtime))
        return run_watchdog("status", "--runtime-dir", str(runtime_dir))

    return scenario


def _simulated(runtime_dir: Path) -> int:
    from watchdog.simulator import create

    create(runtime_dir, 1)
    return run_watchdog("simulate", "--runtime-dir", str(runtime_dir), "list")


SCENARIOS: dict[tuple[str, int], Callable[[Path], int]] = {
    ("elastic-daemon serve", 2): _without_daemon("serve", "--port", "70000"),
    ("elastic-daemon config", 0): _without_daemon("config"),
    ("elastic-daemon config", 2): _without_daemon("config", "--port", "70000"),
    ("elastic-daemon status", 0): _with_daemon("status"),
    ("elastic-daemon status", 1): _with_daemon("status", status=Status.UNAVAILABLE),
    ("elastic-daemon status", 2): _without_daemon("status", "--watch", "never"),
    ("elastic-daemon status", 3): _without_daemon("status"),
    ("elastic-daemon events", 0): _with_daemon("events"),
    ("elastic-daemon events", 2): _without_daemon("events", "--since"),
    ("elastic-daemon events", 3): _without_daemon("events"),
    ("elastic-daemon automation", 0): _with_daemon("automation"),
    ("elastic-daemon automation", 2): _without_daemon("automation", "maybe"),
    ("elastic-daemon automation", 3): _without_daemon("automation"),
    ("elastic-daemon drill", 2): _without_daemon("drill", "--streams", "0"),
    ("elastic-daemon agent", 2): _without_daemon("agent", "10.0.0.1:7700", "--hosts-key", "no-such-file.pem"),
    ("elastic-daemon plan", 0): lambda _: run("plan", *SIZES, "--data-parallel-size", "4", "--gpu-memory", "80"),
    ("elastic-daemon plan", 1): lambda _: run("plan", *SIZES, "--data-parallel-size", "4", "--gpu-memory", "0.001"),
    ("elastic-daemon plan", 2): lambda _: run("plan", "--data-parallel-size", "4", "--gpu-memory", "80"),
    ("elastic-daemon completion", 0): lambda _: run("completion", "bash"),
    ("elastic-daemon completion", 2): lambda _: run("completion", "cmd"),
    ("elastic-watchdog run", 2): lambda runtime_dir: run_watchdog("run", "--poll-interval", "0"),
    ("elastic-watchdog run", 3): lambda runtime_dir: run_watchdog(
        "run", "--no-gpus", "--runtime-dir", "/dev/null/run", "--state-dir", str(runtime_dir)
    ),
    ("elastic-watchdog status", 0): _watchdog_status(0),
    ("elastic-watchdog status", 1): _watchdog_status(60),
    ("elastic-watchdog status", 2): lambda _: run_watchdog("status", "--no-such-flag"),
    ("elastic-watchdog status", 3): lambda runtime_dir: run_watchdog("status", "--runtime-dir", str(runtime_dir)),
    ("elastic-watchdog simulate", 0): _simulated,
    ("elastic-watchdog simulate", 2): lambda runtime_dir: run_watchdog(
        "simulate", "--runtime-dir", str(runtime_dir), "list"
    ),
    ("elastic-watchdog device-plugin", 0): lambda _: run_watchdog("device-plugin"),
    ("elastic-watchdog device-plugin", 2): lambda _: run_watchdog("device-plugin", "--signals", "no-such-file.toml"),
    ("elastic-watchdog completion", 0): lambda _: run_watchdog("completion", "bash"),
    ("elastic-watchdog completion", 2): lambda _: run_watchdog("completion", "cmd"),
}


@pytest.mark.parametrize(("prog", "code"), list(SCENARIOS), ids=str)
def test_exit_status(prog: str, code: int, socket_dir: Path) -> None:
    assert (prog, code) in all_documented_statuses()
    assert SCENARIOS[prog, code](socket_dir) == code


def rendered(console: Console) -> str:
    console.print("[red]x[/red]")
    assert isinstance(console.file, io.StringIO)
    return console.file.getvalue()


@pytest.mark.parametrize(
    ("terminal", "no_color", "colored"), [(True, "", True), (True, "1", False), (False, "", False)]
)
def test_colors_only_on_a_terminal(
    terminal: bool, no_color: str, colored: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    class Output(io.StringIO):
        def isatty(self) -> bool:
            return terminal

    for name in ("FORCE_COLOR", "TTY_COMPATIBLE", "NO_COLOR"):
        monkeypatch.delenv(name, raising=False)
    if no_color:
        monkeypatch.setenv("NO_COLOR", no_color)
    monkeypatch.setenv("TERM", "xterm-256color")
    monkeypatch.setattr(sys, "stdout", Output())
    assert ("\x1b[31m" in rendered(make_console())) is colored


@pytest.mark.parametrize("no_color", ["", "1"])
def test_logs_honor_no_color(no_color: str) -> None:
    """Log to a pseudo-terminal, since colors are only used on a terminal."""
    import pty

    code = (
        "from elastic_daemon.telemetry.logs import configure_logging; configure_logging()\n"
        "import structlog; structlog.get_logger().info('x')"
    )
    main, terminal = pty.openpty()
    env = {**os.environ, "ELASTIC_LOG_FORMAT": "text", "TERM": "xterm", "NO_COLOR": no_color}
    try:
        subprocess.run([sys.executable, "-c", code], stderr=terminal, env=env, cwd=ROOT, check=True)
        assert (b"\x1b[" in os.read(main, 4096)) is (not no_color)
    finally:
        os.close(main)
        os.close(terminal)
