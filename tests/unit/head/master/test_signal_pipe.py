"""The master process's handling of signals, as a supervisor inherits it."""

import subprocess
import sys

UNDER_NOHUP = """
import os, signal
from elastic_daemon.head.master.signal_pipe import SignalPipe
signal.signal(signal.SIGHUP, signal.SIG_IGN)
pipe = SignalPipe([signal.SIGHUP])
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGHUP])
os.kill(os.getpid(), signal.SIGHUP)
pipe.close()
assert signal.sigpending() == pipe.were_ignored == {signal.SIGHUP}
"""


def test_a_reload_that_reaches_a_new_supervisor_early_is_kept_under_nohup():
    subprocess.run([sys.executable, "-c", UNDER_NOHUP], check=True, timeout=60)
