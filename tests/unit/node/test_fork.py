"""A fork runs its target and exits, whatever the target does."""

import os
import signal
import socket
import sys

import pytest

from elastic_daemon.errors import ConfigError
from elastic_daemon.node.processes.fork import CONTROL_SIGNALS, block_signals, fork


def fail(error: BaseException) -> None:
    raise error


@pytest.mark.parametrize(
    ("target", "returncode"),
    [
        (lambda: None, 0),
        (lambda: 7, 7),
        (lambda: sys.exit(4), 4),
        (lambda: fail(ConfigError("invalid")), ConfigError.exit_code),
        (lambda: fail(KeyboardInterrupt()), 1),
        (lambda: os.kill(os.getpid(), signal.SIGKILL), -signal.SIGKILL),
    ],
)
def test_exit_status_reflects_the_target(target, returncode) -> None:
    process = fork(None, target)
    assert (process.wait(), process.poll()) == (returncode, returncode)
    process.send_signal(signal.SIGKILL)  # the pid is gone, so a real signal would raise


def test_fork_sees_eof_after_closing_the_parents_end() -> None:
    ours, theirs = socket.socketpair()
    with ours, theirs:
        theirs.settimeout(30)
        process = fork(None, lambda: len(theirs.recv(1)), close=[ours])
    assert process.wait() == 0


def test_fork_inherits_the_callers_signal_mask() -> None:
    def is_blocked() -> int:
        return int(signal.SIGTERM in signal.pthread_sigmask(signal.SIG_BLOCK, ()))

    with block_signals(CONTROL_SIGNALS):
        blocked = fork(None, is_blocked)
    assert (blocked.wait(), fork(None, is_blocked).wait(), is_blocked()) == (1, 0, 0)
