"""Forks that run a function and exit, so that no call returns in two processes."""

import atexit
import contextlib
import os
import signal
import sys
import traceback
from collections.abc import Callable, Iterable, Iterator
from typing import Final, Protocol

from elastic_daemon.errors import ElasticError
from elastic_daemon.node.processes.startup import set_process_title
from watchdog.system.linux import die_with_parent
from watchdog.system.stop_signals import STOP_SIGNALS
from watchdog.system.terminal import print_error

CONTROL_SIGNALS: Final = (*STOP_SIGNALS, signal.SIGHUP)
"""The signals that stop or reload the daemon."""


class Closable(Protocol):
    def close(self) -> None: ...


class ForkedProcess:
    """A handle to a fork, like `subprocess.Popen`. It sends no signal once the pid is free for reuse."""

    def __init__(self, pid: int) -> None:
        self.pid = pid
        self._returncode: int | None = None

    def poll(self) -> int | None:
        return self._reap(os.WNOHANG)

    def wait(self) -> int:
        returncode = self._reap(0)
        assert returncode is not None
        return returncode

    def send_signal(self, signum: int) -> None:
        if self._returncode is None:
            os.kill(self.pid, signum)

    def _reap(self, flags: int) -> int | None:
        if self._returncode is None and (reaped := os.waitpid(self.pid, flags))[0]:
            self._returncode = os.waitstatus_to_exitcode(reaped[1])
        return self._returncode


def fork(
    title: str | None,
    target: Callable[[], int | None],
    *,
    close: Iterable[Closable] = (),
    run_atexit: bool = False,
) -> ForkedProcess:
    """Run `target` in a fork, which exits with its result. Raise OSError. The caller must have no other threads.

    The fork first closes the objects in `close`. It is killed when this process exits.
    """
    parent = os.getpid()
    with block_signals(CONTROL_SIGNALS) as previous_mask:  # or the fork could handle one as if it were the parent
        if pid := os.fork():
            return ForkedProcess(pid)

        def run() -> int | None:
            die_with_parent(parent)
            for resource in close:
                resource.close()
            if title is not None:
                set_process_title(title)
            signal.pthread_sigmask(signal.SIG_SETMASK, previous_mask)
            return target()

        status = 1
        try:
            status = _run_for_status(run)
            if run_atexit:
                atexit._run_exitfuncs()
            sys.stderr.flush()
        finally:
            os._exit(status)


def _run_for_status(target: Callable[[], int | None]) -> int:
    try:
        return target() or 0
    except ElasticError as error:
        print_error(f"elastic-daemon: {error}")
        return error.exit_code
    except SystemExit as error:
        return error.code if isinstance(error.code, int) else 1
    except BaseException:
        traceback.print_exc()
        return 1


@contextlib.contextmanager
def block_signals(numbers: Iterable[signal.Signals]) -> Iterator[set[int]]:
    """Block the signals, and yield the previous mask. A fork that starts meanwhile must unblock them itself."""
    previous_mask: set[int] = {*signal.pthread_sigmask(signal.SIG_BLOCK, numbers)}
    try:
        yield previous_mask
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, previous_mask)
