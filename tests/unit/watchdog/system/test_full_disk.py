"""Runtime directories and the status file when no file can grow."""

import os
import resource
import subprocess
import sys
import time
from pathlib import Path

import pytest

from watchdog.errors import NotRunning
from watchdog.status import read_status, render_status, status_age_s, touch_status, write_status

FULL_DISK = "import resource\nresource.setrlimit(resource.RLIMIT_FSIZE, (0, resource.RLIM_INFINITY))\n"


def run_python(code: str, temporary: Path) -> str:
    """Run code in a new process, because Python caches the temporary directory."""
    if resource.getrlimit(resource.RLIMIT_FSIZE)[1] != resource.RLIM_INFINITY:
        pytest.skip("the size of files has a hard limit")
    environment = {name: value for name, value in os.environ.items() if "RUNTIME_DIR" not in name}
    environment["TMPDIR"] = str(temporary)
    result = subprocess.run([sys.executable, "-c", code], env=environment, capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stderr
    return result.stdout.strip()


def test_both_programs_know_their_runtime_directory(tmp_path: Path) -> None:
    code = """
from elastic_daemon.settings.schema import Settings
from watchdog.cli import make_parser
print(Settings().runtime_dir, make_parser().parse_args(["run"]).runtime_dir)
"""
    assert run_python(FULL_DISK + code, tmp_path).split() == [f"{tmp_path}/elastic-daemon-{os.getuid()}"] * 2


def test_existing_runtime_dir_is_found_when_tempfile_prefers_another(tmp_path: Path) -> None:
    code = """
import tempfile
from watchdog.system.runtime_dir import default_runtime_dir
tempfile.tempdir = "/var/tmp"  # Python's fallback if TMPDIR is full
print(default_runtime_dir().parent)
"""
    (tmp_path / f"elastic-daemon-{os.getuid()}").mkdir()
    assert run_python(code, tmp_path) == str(tmp_path)


@pytest.mark.parametrize("replacement", ["pass", "path.touch()"])
def test_runtime_dir_is_recreated_after_deletion(tmp_path: Path, replacement: str) -> None:
    code = f"""
import pathlib, shutil
from elastic_daemon.node.runtime.directory import RuntimeDir
path = pathlib.Path({str(tmp_path / "run")!r})
directory = RuntimeDir(path)
directory.initialize()
{FULL_DISK}
shutil.rmtree(path)
{replacement}
print(directory.check(), directory.scratch.is_dir())
"""
    assert run_python(code, tmp_path) == "True True"


def test_heartbeat_works_without_ever_writing_the_status(tmp_path: Path) -> None:
    touch_status(tmp_path)
    assert status_age_s(tmp_path) < 60
    with pytest.raises(NotRunning, match="status_not_written"):
        read_status(tmp_path)


@pytest.mark.parametrize(("ago_s", "is_old"), [(0, False), (600, True)])
def test_outdated_status_is_marked_old(tmp_path: Path, ago_s: int, is_old: bool) -> None:
    monitored = {"driver": {"version": "1", "trouble": None, "stuck": {}}, "gpus": [], "ranks": [], "epoch": 0}
    process = {"pid": 1, "mode": "act", "daemon": {"reachable": True}, "written": time.time() - ago_s}
    write_status(tmp_path, process | monitored)
    assert ("OLD:" in render_status(read_status(tmp_path))) is is_old
