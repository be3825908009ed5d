"""An heir whose keeper has lost its working directory, with a program that says where it is."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

PROGRAM = """
import os, select, socket, sys
from elastic_daemon.master import upgrade as heir

heir.SUCCESSOR_MODULE = "whereabouts"
place = os.getcwd()
os.rmdir(place)
if sys.argv[1] == "replaced":
    os.mkdir(place)
ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
with theirs:
    fd = theirs.fileno()
    state = heir.HandoffState(0, "", "", None, fd, 0, fd, fd, None, None, fd, fd, fd, 1, True, "")
    one = heir.Successor(state, ours, {}, (), ())
select.select([ours], [], [])
print(one.poll().reason)
"""


@pytest.mark.parametrize(
    ("fate", "said"), [("replaced", "runs in {}\n"), ("gone", "the daemon's working directory {} was removed")]
)
def test_it_enters_the_directory_of_that_path_or_says_that_there_is_none(tmp_path: Path, fate: str, said: str) -> None:
    (tmp_path / "whereabouts.py").write_text("import os\nprint('runs in', os.getcwd(), flush=True)\n")
    (place := tmp_path / "release").mkdir()
    environ = {**os.environ, "PYTHONPATH": str(tmp_path)}
    command = [sys.executable, "-c", PROGRAM, fate]
    output = subprocess.check_output(command, cwd=place, env=environ, text=True, timeout=60)
    assert output.startswith(said.format(place))
