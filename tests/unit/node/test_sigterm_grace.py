"""Which processes survive a SIGTERM, with a fake zygote and its fork."""

import signal
import subprocess
import sys

import pytest

PROGRAM = """
import os, signal, subprocess, sys, time
from elastic_daemon.node.processes import startup

zygote, grace = os.getpid(), startup.SigtermGrace()
if rank := os.fork():
    print(os.waitstatus_to_exitcode(os.waitpid(rank, 0)[1]))
    sys.exit()
grace.install_in_rank()
{}
time.sleep(3 * startup.JOB_SIGNAL_WAIT_S)
"""

TERM = "os.kill({}, signal.SIGTERM)\n"
RANK, ZYGOTE = TERM.format("os.getpid()"), TERM.format("zygote")
CHILDREN = f"""
compiler = subprocess.Popen(["sleep", "10"])
compiler.terminate()
assert compiler.wait() == -signal.SIGTERM
if not (fork := os.fork()):
    {RANK}
    os._exit(0)
assert os.waitpid(fork, 0)[1] == signal.SIGTERM
"""


@pytest.mark.parametrize(
    ("actions", "status"),
    [
        (RANK + "time.sleep(10)", -signal.SIGTERM),
        (RANK + ZYGOTE, 0),
        (ZYGOTE + RANK, 0),
        (
            "startup.JOB_SIGNAL_LOOKBACK_S = 0\n" + ZYGOTE + "time.sleep(0.5)\n" + RANK + "time.sleep(10)",
            -signal.SIGTERM,
        ),
        (CHILDREN, 0),
    ],
    ids=["alone", "before the zygote", "after it", "long after it", "its children"],
)
@pytest.mark.slow
def test_rank_exits_unless_zygote_is_signaled_too(actions: str, status: int) -> None:
    output = subprocess.check_output([sys.executable, "-c", PROGRAM.format(actions)], timeout=60)
    assert int(output) == status
