"""The reaper never blocks the zygote for long."""

import os
import signal

import pytest

from elastic_daemon.node.processes.exit_status import Reaper
from tests.support import proc

pytestmark = pytest.mark.long


def spawn(*command):
    return os.posix_spawnp(command[0], command, os.environ)


def test_workers_are_killed_with_their_leader():
    leader, workers = spawn("false"), [spawn("sleep", "60") for _ in range(2)]
    os.kill(workers[0], signal.SIGSTOP)
    reaper = Reaper(60)
    assert reaper.reap(leader, workers) == "exited with 1"
    assert [proc.state(pid) for pid in (leader, *workers)] == [""] * 3
    assert reaper.reap(leader) == "already reaped"


def test_stuck_child_is_reaped_later():
    pid, reaper = spawn("sleep", "60"), Reaper(0.01)
    try:
        assert reaper.reap(pid) == "stuck"
        reaper.reap_stuck()
        assert proc.alive([pid])
    finally:
        os.kill(pid, signal.SIGKILL)
    os.waitid(os.P_PID, pid, os.WEXITED | os.WNOWAIT)
    reaper.reap_stuck()
    assert proc.state(pid) == ""
