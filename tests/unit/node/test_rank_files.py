"""Killed ranks leave no files in the runtime directory."""

import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.long

PROGRAM = """
import functools, os, pathlib, signal, sys
from elastic_daemon.errors import StartError
from elastic_daemon.node.processes.exit_detection import acquire_lifeline
from elastic_daemon.wire.zygote_messages import ForkRank
from elastic_daemon.node.zygote.fork_server import ForkServer
from watchdog.heartbeat.writer import HeartbeatWriter

home, shards, forks = pathlib.Path(sys.argv[1]), int(sys.argv[2]), int(sys.argv[3])
read_fd, write_fd = os.pipe()

def hang(*_):
    os.write(write_fd, b".")
    signal.pause()

def create_files(name):
    acquire_lifeline(home / "scratch" / f"lifeline-{name}")
    (home / "scratch" / f"torch-{os.getpid()}").touch()

def run_core():
    create_files("7")
    HeartbeatWriter(home, 0, 7)
    HeartbeatWriter(home, 0, 7, hang)

def run_worker(shard):
    create_files(f"7-{shard}")
    hang()

class LimitedForkServer(ForkServer):
    def fork_child(self, request, body):
        global forks
        if (forks := forks - 1) < 0:
            raise StartError("out of pids")
        pid = super().fork_child(request, body)
        os.read(read_fd, 1)
        return pid

server = LimitedForkServer(lambda _: None)
request = ForkRank(0, 7, (0,), 1, shards, (), "info", "", "", str(home / "scratch"), str(home), None, "", "")
try:
    pid = server.fork_group(request, run_core, [functools.partial(run_worker, shard) for shard in range(1, shards)]).pid
except StartError:
    sys.exit()
os.kill(pid, signal.SIGKILL)
server.reap(pid)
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
