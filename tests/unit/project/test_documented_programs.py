"""The manual's commands that need no daemon: make targets, benchmarks, page generators and `serve` settings."""

from __future__ import annotations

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
from tests.support.command_parsers import all_commands
from tests.support.documented_commands import (
    BENCH_SMOKE_ARGS,
    GENERATOR_COMMAND,
    INSTALL_COMMAND,
    MAKE_COMMAND,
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


CHECKS = ["setup.sh", "python -m ruff check .", "python -m ruff format --check .", "python -m mypy watchdog"]
STAGE_OPTIONS = {
    "unit": "-n 2 --dist worksteal",
    "contract": "-n 3 --dist loadfile",
    "e2e": "-n 2 --dist loadfile",
    "chaos": "-n 2 --dist loadfile",
}


def staged(*stages: str, more: str = "") -> list[str]:
    """Return the calls of `make test` for these stages."""
    runners = {"contract": "tests.support.forked_pytest"}
    runs = [
        f"python -m {runners.get(stage, 'pytest')} {STAGE_OPTIONS[stage]} -m not slow tests/{stage}{more}"
        for stage in stages
    ]
    return [*CHECKS, *runs]


QUICK = "python -m pytest tests/unit -q -n 2 --dist worksteal -m not long and not slow --hypothesis-profile=quick"
MULTIMODAL = "python -m pytest -n 2 --dist loadfile -m multimodal tests/chaos"
EXPECTED_CALLS = {
    "make setup": ["setup.sh"],
    "make check": CHECKS,
    "make quick": ["setup.sh", "python -m ruff check .", QUICK],
    "make format": ["setup.sh", "python -m ruff check --fix-only --quiet .", "python -m ruff format ."],
    "make drill": ["setup.sh", "elastic-daemon drill"],
    "make serve": ["setup.sh", "elastic-daemon serve"],
    "make chaos": ["setup.sh", "python -m bench.chaos"],
    'make chaos ARGS="--seed 5"': ["setup.sh", "python -m bench.chaos --seed 5"],
    'make chaos ARGS="--seed 1094816207"': ["setup.sh", "python -m bench.chaos --seed 1094816207"],
    "make test-all": ["setup.sh", "test_all.sh"],
    "make test-newer": ["setup.sh", "test_newer.sh"],
    "make test-cuda-build": ["setup.sh", "test_cuda_build.sh"],
    "make test-cuda-build STAGES=zygote": ["setup.sh", "test_cuda_build.sh"],
    "make test-newer STAGES=simulated_cuda": ["setup.sh", "test_newer.sh"],
    "make test-multimodal": ["setup.sh", "torchvision_for_tests.sh", MULTIMODAL],
    "make test": staged(*STAGE_OPTIONS),
    'make test STAGES="unit contract"': staged("unit", "contract"),
    'make test PYTEST_ARGS="-k test_placement"': staged(*STAGE_OPTIONS, more=" -k test_placement"),
    "make test REQUIRE_TOOLS=1": ["setup.sh", *(f"{call} with all tools" for call in staged(*STAGE_OPTIONS)[1:])],
    'make serve ARGS="--port 8001"': ["setup.sh", "elastic-daemon serve --port 8001"],
}
"""The programs that each documented make command must call."""


@pytest.fixture
def tree(tmp_path: Path) -> Path:
    """A copy of the Makefile and its scripts, with stub programs that record their arguments."""
    for name in ("Makefile", "scripts/check.sh", "scripts/test.sh"):
        (tmp_path / name).parent.mkdir(exist_ok=True)
        shutil.copy(ROOT / name, tmp_path / name)
    recorded = 'echo "$(basename "$0")" "$@" ${REQUIRE_TOOLS:+with all tools} >> calls\n'
    for script in ("setup.sh", "test_all.sh", "test_cuda_build.sh", "test_newer.sh", "torchvision_for_tests.sh"):
        (tmp_path / "scripts" / script).write_text('echo "$(basename "$0")" >> calls\n')
    for program in ("python", "elastic-daemon"):
        (path := tmp_path / ".venv" / "bin" / program).parent.mkdir(parents=True, exist_ok=True)
        path.write_text(f"#!/bin/sh\n{recorded}")
        path.chmod(0o755)
    for name in ("watchdog/__init__.py", *(f"tests/{stage}/test_it.py" for stage in STAGE_OPTIONS)):
        (tmp_path / name).parent.mkdir(parents=True)
        (tmp_path / name).touch()
    return tmp_path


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


@pytest.mark.parametrize("line", matching(MAKE_COMMAND))
def test_make_calls_the_expected_programs(line: str, tree: Path) -> None:
    shell(line, tree)
    recorded = re.sub(r" --junit-xml=\S+", "", (tree / "calls").read_text())
    calls = [call for call in recorded.splitlines() if not re.search("tests.support.fork_server|junit_summary", call)]
    assert split(calls) == split(EXPECTED_CALLS[line])  # The checks run concurrently with the tests.


def split(calls: list[str]) -> tuple[list[str], list[str]]:
    """Separate the static checks from the other calls."""
    checks = [call for call in calls if call.startswith(tuple(CHECKS))]
    return checks, [call for call in calls if call not in checks]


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
    (tmp_path / "model").symlink_to(BUNDLED_MODEL)
    (tmp_path / "elastic-daemon.toml").write_text("survive_losses = 2\n")
    clean_environment.chdir(tmp_path)
    words = [word for word in shlex.split(line) if not word.startswith("VLLM_")]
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
@pytest.mark.slow
@pytest.mark.ci
def test_a_bench_runs(name: str, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> None:
    monkeypatch.setattr(sys, "argv", [name, *BENCH_SMOKE_ARGS[name]])
    monkeypatch.setattr("bench.placement.LAYERS", 2)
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
