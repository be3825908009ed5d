"""SIGTERM for one rank ends it. SIGTERM for all processes of a job is a stop, in which ranks have requests to finish.

The zygote tells the two apart: it is among all processes, and notes the time in memory that it shares with its forks.
Nobody ignores or blocks the signal, since compilers would inherit that. A handler ends with `exec`.

What a process leaves behind when it crashes or is given up: its stacks in the log, and nothing that takes longer.

Nobody hears of a death before the process has begun to end. Until then it looks like one that hangs, and clients wait.

What the daemon's processes are called, in `ps` and in the lines that libraries log.
"""

from __future__ import annotations

import contextlib
import ctypes
import faulthandler
import math
import mmap
import os
import resource
import signal
import threading
import time
from multiprocessing import current_process
from typing import Final


def reserve_title_space() -> None:
    """For titles of this process and its forks. setproctitle finds it only before the environment has changed."""
    with contextlib.suppress(ImportError):
        import setproctitle

        setproctitle.getproctitle()


def set_process_title(title: str) -> None:
    """Name this process. setproctitle comes with vLLM, which may be missing."""
    current_process().name = title
    with contextlib.suppress(ImportError):
        import setproctitle

        setproctitle.setproctitle(f"elastic-daemon: {title}")


STACK_DUMP_DELAY_S = 0.05
"""From the request for the stacks of a process to its SIGKILL."""

CRASH_SIGNALS = (signal.SIGSEGV, signal.SIGABRT, signal.SIGBUS, signal.SIGILL, signal.SIGFPE)

NO_CORE_LIMIT = 1
"""As a limit, in bytes. With 0 Linux still hands the core to a program that collects them (fs/coredump.c)."""


def enable_stack_dumps() -> None:
    """At SIGUSR1, and in a crash. Also where a library has taken the signals since the last call.

    The handlers of libraries are dropped: that of TVM, which xgrammar and FlashInfer bring, reads symbols for seconds.
    """
    signal.signal(signal.SIGUSR1, signal.SIG_IGN)  # or one that comes between the next two lines would end it
    faulthandler.unregister(signal.SIGUSR1)
    faulthandler.register(signal.SIGUSR1)
    faulthandler.disable()
    for number in CRASH_SIGNALS:
        signal.signal(number, signal.SIG_DFL)
    faulthandler.enable()


def disable_core_dumps() -> None:
    """Nor do children. Containers have no limit by default; one of some size is somebody's wish, and stays."""
    limit, most = resource.getrlimit(resource.RLIMIT_CORE)
    if most and limit in (0, resource.RLIM_INFINITY):
        resource.setrlimit(resource.RLIMIT_CORE, (NO_CORE_LIMIT, most))


JOB_SIGNAL_WAIT_S: Final = 0.5
"""So much later than a rank the zygote may get its signal. The rank serves meanwhile."""

JOB_SIGNAL_LOOKBACK_S: Final = 10.0
"""And so much earlier: a rank may be slow to look, since that takes the GIL."""


class SigtermGrace:
    def __init__(self) -> None:
        """In the zygote, which outlives SIGTERM from now on."""
        self._zygote_signaled_at = memoryview(mmap.mmap(-1, mmap.PAGESIZE)).cast("d")
        self._zygote_signaled_at[0] = -math.inf
        signal.signal(signal.SIGTERM, self._on_zygote_sigterm)
        os.register_at_fork(after_in_child=_reset_sigterm)

    def _on_zygote_sigterm(self, *_: object) -> None:
        self._zygote_signaled_at[0] = time.monotonic()

    def install_in_rank(self) -> None:
        """In a process of a rank. A thread decides, since the main one may wait in a collective, or hang."""
        try:
            signals, wakes = os.pipe()
            threading.Thread(target=self._watch_signals, args=(signals,), name="reprieve", daemon=True).start()
        except (OSError, RuntimeError):  # no descriptor, or no thread: any SIGTERM ends it
            return
        os.set_blocking(wakes, False)
        signal.set_wakeup_fd(wakes, warn_on_full_buffer=False)
        signal.signal(signal.SIGTERM, lambda *_: None)
        signal.siginterrupt(signal.SIGTERM, False)  # not every library tries a call again

    def _watch_signals(self, signal_fd: int) -> None:
        while numbers := os.read(signal_fd, 64):
            if signal.SIGTERM in numbers:
                since = time.monotonic() - JOB_SIGNAL_LOOKBACK_S
                time.sleep(JOB_SIGNAL_WAIT_S)
                if self._zygote_signaled_at[0] < since:
                    ctypes.CDLL(None).signal(signal.SIGTERM, None)  # SIG_DFL: Python lets only the main thread set it
                    signal.raise_signal(signal.SIGTERM)  # so that no request is blamed for its end


def _reset_sigterm() -> None:
    """A signal for a fork is none for its parent."""
    signal.set_wakeup_fd(-1)
    signal.signal(signal.SIGTERM, signal.SIG_DFL)
