"""Programs find and keep their places while no file may grow."""

from __future__ import annotations

import os
import resource
import subprocess
import sys
import time
from pathlib import Path

import pytest

from watchdog.errors import NotRunning
from watchdog.status import read_status, render_status, status_age_s, touch_status, write_status

FULL = "import resource\nresource.setrlimit(resource.RLIMIT_FSIZE, (0, resource.RLIM_INFINITY))\n"


def said(code: str, temporary: Path) -> str:
    """By a new process: Python looks for the temporary directory once."""
    if resource.getrlimit(resource.RLIMIT_FSIZE)[1] != resource.RLIM_INFINITY:
        pytest.skip("the size of files has a hard limit")
    environment = {name: value for name, value in os.environ.items() if "RUNTIME_DIR" not in name}
    environment["TMPDIR"] = str(temporary)
    done = subprocess.run([sys.executable, "-c", code], env=environment, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    return done.stdout.strip()


def test_both_programs_know_their_runtime_directory(tmp_path: Path) -> None:
    code = """
from elastic_daemon.settings.schema import Settings
from watchdog.cli import make_parser
print(Settings().runtime_dir, make_parser().parse_args(["run"]).runtime_dir)
"""
    assert said(FULL + code, tmp_path).split() == [f"{tmp_path}/elastic-daemon-{os.getuid()}"] * 2


def test_a_daemon_is_found_where_it_began_though_another_disk_has_room(tmp_path: Path) -> None:
    code = """
import tempfile
from watchdog.system.runtime_dir import default_runtime_dir
tempfile.tempdir = "/var/tmp"  # the next that Python would find
print(default_runtime_dir().parent)
"""
    (tmp_path / f"elastic-daemon-{os.getuid()}").mkdir()
    assert said(code, tmp_path) == str(tmp_path)


@pytest.mark.parametrize("in_its_place", ["pass", "path.touch()"])
def test_a_keeper_outlives_the_loss_of_its_directory(tmp_path: Path, in_its_place: str) -> None:
    code = f"""
import pathlib, shutil
from elastic_daemon.process.runtime_dir import RuntimeDir
path = pathlib.Path({str(tmp_path / "run")!r})
directory = RuntimeDir(path)
directory.initialize()
{FULL}
shutil.rmtree(path)
{in_its_place}
print(directory.check(), directory.scratch.is_dir())
"""
    assert said(code, tmp_path) == "True True"


def test_a_watchdog_that_could_never_write_gives_a_sign_of_life(tmp_path: Path) -> None:
    touch_status(tmp_path)
    assert status_age_s(tmp_path) < 60
    with pytest.raises(NotRunning, match="could not write what it knows"):
        read_status(tmp_path)


@pytest.mark.parametrize(("ago_s", "is_old"), [(0, False), (600, True)])
def test_an_old_status_does_not_pass_for_a_new_one(tmp_path: Path, ago_s: int, is_old: bool) -> None:
    watched = {"driver": {"version": "1", "trouble": None, "stuck": {}}, "gpus": [], "ranks": [], "epoch": 0}
    own = {"pid": 1, "mode": "act", "daemon": {"reachable": True}, "written": time.time() - ago_s}
    write_status(tmp_path, own | watched)
    assert ("OLD: this is how things were" in render_status(read_status(tmp_path))) is is_old
