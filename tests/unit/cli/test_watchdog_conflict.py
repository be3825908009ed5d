"""PyPI has an unrelated package named `watchdog`, which can shadow the daemon's. So can a user's script."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

import watchdog
from elastic_daemon.errors import StartError
from watchdog.system.import_path import prevent_shadowing_in_children

DAEMON_COMMANDS = ("--version", "serve", "agent", "config", "drill", "status", "plan", "completion")


def write_foreign(directory, file):
    (directory / file).parent.mkdir(exist_ok=True)
    (directory / file).write_text("raise SystemExit(99)")


@pytest.mark.long
@pytest.mark.parametrize("file", ["watchdog/__init__.py", "watchdog.py"])
@pytest.mark.parametrize(
    "command", [*(f"elastic-daemon {name}" for name in DAEMON_COMMANDS), "elastic-watchdog run", "elastic-watchdog"]
)
def test_foreign_watchdog_on_the_path_is_reported_in_one_line(tmp_path, file, command):
    write_foreign(tmp_path, file)
    program, *arguments = command.split()
    result = subprocess.run(
        [Path(sys.executable).with_name(program), *arguments],
        env={**os.environ, "PYTHONPATH": str(tmp_path)},
        capture_output=True,
        text=True,
        check=False,
    )
    assert result.returncode == StartError.exit_code, result.stderr
    (message,) = result.stderr.splitlines()
    assert message.startswith(f"{program}: ") and str(tmp_path / file) in message


@pytest.mark.parametrize("file", ["watchdog/__init__.py", "watchdog.py", "plugin.py"])
def test_children_ignore_a_foreign_watchdog_in_the_working_directory(tmp_path, monkeypatch, file):
    write_foreign(tmp_path, file)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PYTHONSAFEPATH", "")
    prevent_shadowing_in_children("watchdog")
    script = "import importlib.util as u, watchdog; print(watchdog.__file__, u.find_spec('plugin') is not None)"
    origin, finds_plugin = subprocess.check_output([sys.executable, "-c", script], text=True).split()
    assert os.path.samefile(origin, watchdog.__file__)
    assert finds_plugin == str(file == "plugin.py")
