"""Who outlives a SIGTERM: in a process that stands for the zygote, and its fork."""

import signal
import subprocess
import sys

import pytest

PROGRAM = """
import os, signal, subprocess, sys, time
from elastic_daemon.process import startup as reprieve

zygote, shared = os.getpid(), reprieve.SigtermGrace()
if rank := os.fork():
    print(os.waitstatus_to_exitcode(os.waitpid(rank, 0)[1]))
    sys.exit()
shared.install_in_rank()
{}
time.sleep(3 * reprieve.JOB_SIGNAL_WAIT_S)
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
    ("deeds", "status"),
    [
        (RANK + "time.sleep(10)", -signal.SIGTERM),
        (RANK + ZYGOTE, 0),
        (ZYGOTE + RANK, 0),
        (
            "reprieve.JOB_SIGNAL_LOOKBACK_S = 0\n" + ZYGOTE + "time.sleep(0.5)\n" + RANK + "time.sleep(10)",
            -signal.SIGTERM,
        ),
        (CHILDREN, 0),
    ],
    ids=["alone", "before the zygote", "after it", "long after it", "its children"],
)
@pytest.mark.slow
@pytest.mark.ci
def test_a_rank_ends_unless_the_zygote_gets_the_signal_too(deeds: str, status: int) -> None:
    said = subprocess.check_output([sys.executable, "-c", PROGRAM.format(deeds)], timeout=60)
    assert int(said) == status
