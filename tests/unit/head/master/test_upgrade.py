"""Starting a successor after the master process's working directory was deleted."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

PROGRAM = """
import os, select, socket, sys
from elastic_daemon.head.master import upgrade

upgrade.SUCCESSOR_MODULE = "print_cwd"
cwd = os.getcwd()
os.rmdir(cwd)
if sys.argv[1] == "replaced":
    os.mkdir(cwd)
master_end, successor_end = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
with successor_end:
    fd = successor_end.fileno()
    state = upgrade.HandoffState(0, "", "", None, fd, 0, fd, fd, None, None, fd, fd, fd, 1, True, "")
    successor = upgrade.Successor(state, master_end, {})
select.select([master_end], [], [])
print("rejected:", successor.poll().reason)
"""


@pytest.mark.parametrize(("change", "prefix"), [("replaced", "runs in"), ("deleted", "rejected:")])
def test_successor_reenters_cwd_or_rejects_the_upgrade(tmp_path: Path, change: str, prefix: str) -> None:
    (tmp_path / "print_cwd.py").write_text("import os\nprint('runs in', os.getcwd(), flush=True)\n")
    (cwd := tmp_path / "release").mkdir()
    environ = {**os.environ, "PYTHONPATH": str(tmp_path)}
    command = [sys.executable, "-c", PROGRAM, change]
    first_line = subprocess.check_output(command, cwd=cwd, env=environ, text=True, timeout=60).splitlines()[0]
    assert first_line.startswith(prefix) and str(cwd) in first_line.split()
