"""The manual's commands that need no daemon: installation, benchmarks, page generators and `serve` settings."""

import os
import re
import runpy
import shlex
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from elastic_daemon.settings.schema import BUNDLED_MODEL
from tests.support.certificates import write_self_signed
from tests.support.command_parsers import all_commands
from tests.support.documented_commands import (
    BENCH_SMOKE_ARGS,
    GENERATOR_COMMAND,
    INSTALL_COMMAND,
    SED_COMMAND,
    SERVE_COMMAND,
    import_bench,
)
from tests.support.documents import ROOT, commands
from tests.unit.cli.command_line import run
from tests.unit.project.installation import environment
from watchdog.cli import main as watchdog_main

pytestmark = pytest.mark.long

LINES = sorted({command.line for command in commands()})


def matching(pattern: str) -> list[str]:
    return [line for line in LINES if re.match(pattern, line)]


def environment_without_make() -> dict[str, str]:
    """Return the environment without the variables of a parent make, which may be running this test."""
    inherited = ("MAKEFLAGS", "MFLAGS", "MAKELEVEL", "MAKEOVERRIDES", "STAGES", "PYTEST_ARGS", "REQUIRE_TOOLS", "ARGS")
    return {name: value for name, value in os.environ.items() if name not in inherited}


def shell(line: str, where: Path) -> None:
    result = subprocess.run(
        ["bash", "-c", line],
        cwd=where,
        env=environment_without_make(),
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    assert result.returncode == 0, result.stdout + result.stderr


@pytest.mark.parametrize("line", matching(INSTALL_COMMAND))
def test_install_and_uninstall(line: str, tmp_path: Path) -> None:
    given = dict(word.split("=") for word in shlex.split(line)[2:])
    environment(tmp_path / "venv")
    stage = f"DESTDIR={tmp_path / 'stage'} VENV={tmp_path / 'venv'}"
    kept = " ".join(f"{name}={value}" for name, value in given.items() if name == "PREFIX")
    unit = tmp_path / "stage" / given.get("PREFIX", "/usr/local")[1:] / "lib/systemd/system/elastic-daemon.service"
    shell(f"make install {kept} {stage}", ROOT)
    assert unit.exists()
    if "uninstall" in line:
        shell(f"make uninstall {kept} {stage}", ROOT)
        assert not unit.exists()


@pytest.mark.parametrize("line", matching(SERVE_COMMAND))
def test_serve_accepts_the_settings(line: str, tmp_path: Path, clean_environment: pytest.MonkeyPatch) -> None:
    write_self_signed(tmp_path)
    for name in ("api-keys", "admin-key", "gateway-key"):
        (tmp_path / name).write_text(f"secret-{name}\n")
    (tmp_path / "model").symlink_to(BUNDLED_MODEL)
    (tmp_path / "elastic-daemon.toml").write_text("survive_losses = 2\n")
    clean_environment.chdir(tmp_path)
    words = shlex.split(line[line.index("elastic-daemon serve") :])
    assert run(*words[1:], "--print-config") == 0


@pytest.mark.parametrize("parser", all_commands(), ids=lambda parser: parser.prog)
def test_every_command_has_help(parser: object, capsys: pytest.CaptureFixture[str]) -> None:
    program, *words = parser.prog.split()  # type: ignore[attr-defined]
    words = [word for word in words if not word.startswith("[")]
    if program == "elastic-daemon":
        assert run(*words, "--help") == 0
    else:
        with pytest.raises(SystemExit) as exit_info:
            watchdog_main([*words, "--help"])
        assert exit_info.value.code == 0
    assert "usage: " in capsys.readouterr().out


@pytest.mark.parametrize("name", BENCH_SMOKE_ARGS)
@pytest.mark.long
def test_a_bench_runs(name: str, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> None:
    monkeypatch.setattr(sys, "argv", [name, *BENCH_SMOKE_ARGS[name]])
    try:
        code = import_bench(name).main()
    except SystemExit as exit_info:  # --help exits.
        code = exit_info.code
    assert not code
    assert capsys.readouterr().out


@pytest.mark.parametrize("line", matching(GENERATOR_COMMAND))
def test_generated_page_is_up_to_date(line: str, monkeypatch: pytest.MonkeyPatch) -> None:
    script = shlex.split(line)[1]
    monkeypatch.setattr(sys, "argv", [script, "--check"])
    with pytest.raises(SystemExit) as exit_info:
        runpy.run_path(str(ROOT / script), run_name="__main__")
    assert not exit_info.value.code


@pytest.mark.parametrize("line", matching(SED_COMMAND))
def test_runbook_urls_can_be_replaced(line: str, tmp_path: Path) -> None:
    shutil.copy(ROOT / "deploy" / "prometheus" / "alerts.yml", tmp_path)
    shell(line, tmp_path)
    urls = re.findall(r'runbook_url: "(.*)#', (tmp_path / "alerts.yml").read_text(encoding="utf-8"))
    assert urls and set(urls) == {"https://wiki.example/operations.html"}
