"""Control characters are escaped in the output and logs of both programs, which also work in an ASCII locale."""

import json
import os
import subprocess
import sys
import tomllib
from datetime import UTC, datetime
from pathlib import Path

import pytest
import structlog
from hypothesis import given
from hypothesis import strategies as st

from elastic_daemon.cli.commands.events import format_event
from elastic_daemon.cli.commands.status import render_status
from elastic_daemon.cli.console import make_console
from elastic_daemon.telemetry.logs import configure_logging
from tests.unit.cli.command_line import run
from watchdog import cli
from watchdog.status import render_status as render_watchdog_status
from watchdog.system.logs import LogLevel, format_log_line
from watchdog.system.terminal import escape_controls

HOSTILE = "a\x1b[31m\x07\r\nb\x7f\x85\x9b\u2028\u202e\u2066c"
ESCAPED = r"a\u001b[31m\u0007\r\nb\u007f\u0085\u009b\u2028\u202e\u2066c"


def test_only_control_characters_are_escaped() -> None:
    assert escape_controls(HOSTILE) == ESCAPED
    assert escape_controls(text := "Zoë 模型 👩\u200d💻 C:\\dir") == text


@given(st.text())
def test_escaped_json_keeps_its_value(text: str) -> None:
    escaped = escape_controls(json.dumps(text, ensure_ascii=False))
    assert json.loads(escaped) == text and escape_controls(escaped) == escaped and len(escaped.splitlines()) == 1


@pytest.mark.parametrize("log_format", ["text", "journal", "json"])
def test_logs(log_format: str, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> None:
    monkeypatch.setenv("ELASTIC_LOG_FORMAT", log_format)
    configure_logging("info")
    try:
        structlog.get_logger().info("event", word="a\x1bb", text=HOSTILE, nested=[HOSTILE], path=Path(HOSTILE))
        line = capsys.readouterr().err.removesuffix("\n")
        structlog.get_logger().error("event", exc_info=ValueError(HOSTILE))
        traceback = capsys.readouterr().err
    finally:
        structlog.reset_defaults()
    assert line.isprintable() and ESCAPED in line and ESCAPED in traceback
    line = format_log_line(log_format, LogLevel.INFO, "event", {"text": HOSTILE, "nested": [HOSTILE]})
    assert line.isprintable() and ESCAPED in line


def test_daemon_status_and_events(capsys: pytest.CaptureFixture[str]) -> None:
    now = datetime.now(UTC)
    rank = {"rank": 0, "state": "lost", "gpu": HOSTILE, "pids": [], "since": now.isoformat(), "in_flight": 0}
    body = {"status": "ok", "reason": HOSTILE, "model": HOSTILE, "ranks": [rank | {"reason": HOSTILE}]}
    make_console().print(render_status(body, now))
    assert capsys.readouterr().out.count(ESCAPED) == 4
    line = format_event({"time": 0, "event": "e", "word": "a\x1bb", "text": HOSTILE, "nested": [HOSTILE]})
    assert line.isprintable() and line.count(ESCAPED) == 2


def test_watchdog_status() -> None:
    driver, daemon = {"version": None, "trouble": HOSTILE, "stuck": {}}, {"reachable": False, "error": HOSTILE}
    status = {"age_s": 0, "pid": 1, "mode": "act", "epoch": 1, "gpus": [], "ranks": []}
    assert render_watchdog_status(status | {"driver": driver, "daemon": daemon}).count(ESCAPED) == 2


@pytest.mark.parametrize("arguments", [("config", "--config"), ("status",), ("status", "--runtime-dir"), ("plan",)])
def test_daemon_errors(
    arguments: tuple[str, ...], clean_environment: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    plan = ("--data-parallel-size", "2", "--gpu-memory", "80") if arguments == ("plan",) else ()
    assert run(*arguments, f"/{HOSTILE}", *plan) != 0
    assert ESCAPED in capsys.readouterr().err


@pytest.mark.parametrize("arguments", [("status",), ("status", "--runtime-dir"), ("simulate", "--runtime-dir")])
def test_watchdog_errors(arguments: tuple[str, ...], capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit):
        cli.main([*arguments, f"/{HOSTILE}", *(["list"] if arguments[0] == "simulate" else [])])
    assert ESCAPED in capsys.readouterr().err


def test_config_is_valid_toml_in_an_ascii_locale(tmp_path: Path, clean_environment: pytest.MonkeyPatch) -> None:
    name = f"Zoë 👩 {HOSTILE}"
    (file := tmp_path / "c\n.toml").write_text(f'[vllm]\nserved_model_name = "Zoë 👩 {ESCAPED}"', encoding="utf-8")
    environ = {**os.environ, "LC_ALL": "C", "PYTHONUTF8": "0", "PYTHONCOERCECLOCALE": "0"}
    command = [sys.executable, "-m", "elastic_daemon.cli", "config", "--config", str(file)]
    output = subprocess.run(command, env=environ, capture_output=True, check=True, timeout=120).stdout.decode("ascii")
    assert tomllib.loads(output)["vllm"] == {"served_model_name": name}
    assert output.replace("\n", "").isprintable()
