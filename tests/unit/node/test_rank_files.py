"""Killed ranks leave no files in the runtime directory."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.long

PROGRAM = """
import os, pathlib, signal, socket, sys, types
from elastic_daemon.errors import StartError
from elastic_daemon.node.processes.exit_detection import acquire_lifeline
from elastic_daemon.wire.zygote_messages import ForkRank, Reap
from elastic_daemon.node.zygote.process import Zygote
from watchdog.heartbeat.writer import HeartbeatWriter

home, shards, forks = pathlib.Path(sys.argv[1]), int(sys.argv[2]), int(sys.argv[3])
read_fd, write_fd = os.pipe()

def hang(*_):
    os.write(write_fd, b".")
    signal.pause()

class HangingZygote(Zygote):
    def _run_rank(self, request, worker_fds=()):
        self.create_files("7")
        HeartbeatWriter(home, 0, 7)
        HeartbeatWriter(home, 0, 7, hang)

    def _run_tp_worker(self, request, shard, fd):
        self.create_files(f"7-{shard}")
        hang()

    def create_files(self, name):
        acquire_lifeline(home / "scratch" / f"lifeline-{name}")
        (home / "scratch" / f"torch-{os.getpid()}").touch()

    def _fork_child(self, request, body):
        global forks
        if (forks := forks - 1) < 0:
            raise StartError("out of pids")
        pid = super()._fork_child(request, body)
        os.read(read_fd, 1)
        return pid

zygote = HangingZygote(socket.socketpair()[0])
zygote._deployment, zygote._snapshots = object(), types.SimpleNamespace(use_local_paths=lambda: None)
request = ForkRank(0, 7, (0,), 1, shards, (), "info", "", "", str(home / "scratch"), str(home), None, "", "")
try:
    pid = zygote._handle_request(request).pid
except StartError:
    sys.exit()
os.kill(pid, signal.SIGKILL)
zygote._handle_request(Reap(pid))
"""


@pytest.mark.parametrize(("shards", "forks"), [(1, 1), (3, 3), (3, 2)], ids=["alone", "TP workers", "half forked"])
def test_only_killed_rank_files_are_removed(tmp_path: Path, shards: int, forks: int) -> None:
    others = {"scratch/fence", "scratch/torch-1", "scratch/lifeline-70", "scratch/lifeline-70-1"}
    others |= {"heartbeats/rank-70.page", "heartbeats/rank-70.1.tmp"}
    for name in others:
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).touch()
    subprocess.run([sys.executable, "-c", PROGRAM, str(tmp_path), str(shards), str(forks)], check=True, timeout=60)
    assert {str(path.relative_to(tmp_path)) for path in tmp_path.glob("*/*")} == others
