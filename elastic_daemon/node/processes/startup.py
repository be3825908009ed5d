"""Per-process setup: the title, crash handling, and the SIGTERM grace period of ranks.

A crashing process looks hung until it starts to exit, and clients wait meanwhile. So a crash logs the stacks and skips
everything slower, such as core dumps and library signal handlers.
"""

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
    """Reserve space for the title of this process and its forks. Call this before the environment is modified."""
    with contextlib.suppress(ImportError):
        import setproctitle

        setproctitle.getproctitle()


def set_process_title(title: str) -> None:
    """Set the name shown by `ps` and in library logs. setproctitle comes with vLLM, which may be missing."""
    current_process().name = title
    with contextlib.suppress(ImportError):
        import setproctitle

        setproctitle.setproctitle(f"elastic-daemon: {title}")


STACK_DUMP_DELAY_S = 0.05
"""The time between requesting a process's stacks and killing it."""

CRASH_SIGNALS = (signal.SIGSEGV, signal.SIGABRT, signal.SIGBUS, signal.SIGILL, signal.SIGFPE)

NO_CORE_LIMIT = 1
"""The core size limit that disables dumps. With 0, Linux still pipes the core to a collector (fs/coredump.c)."""


def enable_stack_dumps() -> None:
    """Dump all stacks on SIGUSR1 and on a crash, replacing any handlers that libraries have installed.

    TVM's handler, which comes with xgrammar and FlashInfer, spends seconds reading symbols.
    """
    signal.signal(signal.SIGUSR1, signal.SIG_IGN)  # or a signal between the next two lines would kill the process
    faulthandler.unregister(signal.SIGUSR1)
    faulthandler.register(signal.SIGUSR1)
    faulthandler.disable()
    for number in CRASH_SIGNALS:
        signal.signal(number, signal.SIG_DFL)
    faulthandler.enable()


def disable_core_dumps() -> None:
    """Disable core dumps, also for children. Containers default to unlimited; an explicit size limit is kept."""
    soft, hard = resource.getrlimit(resource.RLIMIT_CORE)
    if hard and soft in (0, resource.RLIM_INFINITY):
        resource.setrlimit(resource.RLIMIT_CORE, (NO_CORE_LIMIT, hard))


JOB_SIGNAL_WAIT_S: Final = 0.5
"""How much later than a rank the zygote may receive its SIGTERM. The rank keeps serving meanwhile."""

JOB_SIGNAL_LOOKBACK_S: Final = 10.0
"""How much earlier the zygote may receive it. A rank can be slow to notice its own, because that needs the GIL."""


class SigtermGrace:
    """Lets ranks finish their requests when a whole job receives SIGTERM. A SIGTERM for one rank still kills it.

    A job-wide signal also reaches the zygote, which creates this object, survives, and records the time in shared
    memory. The signal is handled and not ignored or blocked, because compilers would inherit that across `exec`.
    """

    def __init__(self) -> None:
        self._zygote_signaled_at = memoryview(mmap.mmap(-1, mmap.PAGESIZE)).cast("d")
        self._zygote_signaled_at[0] = -math.inf
        signal.signal(signal.SIGTERM, self._on_zygote_sigterm)
        os.register_at_fork(after_in_child=_reset_sigterm)

    def _on_zygote_sigterm(self, *_: object) -> None:
        self._zygote_signaled_at[0] = time.monotonic()

    def install_in_rank(self) -> None:
        """Handle SIGTERM in a thread, because the rank's main thread may be in a collective or hung."""
        try:
            read_fd, write_fd = os.pipe()
            threading.Thread(target=self._watch_signals, args=(read_fd,), name="sigterm-grace", daemon=True).start()
        except (OSError, RuntimeError):  # out of descriptors or threads: any SIGTERM kills the rank
            return
        os.set_blocking(write_fd, False)
        signal.set_wakeup_fd(write_fd, warn_on_full_buffer=False)
        signal.signal(signal.SIGTERM, lambda *_: None)
        signal.siginterrupt(signal.SIGTERM, False)  # not every library retries after EINTR

    def _watch_signals(self, signal_fd: int) -> None:
        while numbers := os.read(signal_fd, 64):
            if signal.SIGTERM in numbers:
                since = time.monotonic() - JOB_SIGNAL_LOOKBACK_S
                time.sleep(JOB_SIGNAL_WAIT_S)
                if self._zygote_signaled_at[0] < since:
                    ctypes.CDLL(None).signal(signal.SIGTERM, None)  # SIG_DFL: Python lets only the main thread set it
                    signal.raise_signal(signal.SIGTERM)  # no request is blamed for this exit reason


def _reset_sigterm() -> None:
    """Keep a fork's SIGTERM from being attributed to its parent."""
    signal.set_wakeup_fd(-1)
    signal.signal(signal.SIGTERM, signal.SIG_DFL)
