"""Handling of SIGTERM and SIGINT from the start of a service until its main loop installs its own handlers.

Without a handler, the process would die by the signal and leave its files, or ignore it as pid 1 of a container.
"""

import atexit
import os
import signal
from typing import Final

STOP_SIGNALS: Final = (signal.SIGTERM, signal.SIGINT)
RESTART_SIGNAL: Final = signal.SIGUSR2
"""Stops a daemon that will be started again at once. Its unit names it in RestartKillSignal=."""

_deferring = False
_deferred: signal.Signals | None = None


def exit_on_stop_signal(*more: signal.Signals) -> None:
    """Exit with status 0 on a stop signal or one of `more`, until `defer_stop_signal` is called."""
    for number in (*STOP_SIGNALS, *more):
        signal.signal(number, _on_signal)


def defer_stop_signal() -> None:
    """Only record a stop signal from now on. Call this before acquiring anything that needs a cleanup."""
    global _deferring
    _deferring = True


def take_deferred_stop_signal() -> signal.Signals | None:
    """Return and forget the recorded signal. Call this after replacing the handlers, so that no signal is lost."""
    global _deferred
    number, _deferred = _deferred, None
    return number


def _on_signal(number: int, _frame: object) -> None:
    global _deferred
    _deferred = signal.Signals(number)
    if not _deferring:
        atexit._run_exitfuncs()  # waits for the log relay
        os._exit(0)  # an interrupted import or finalizer could swallow SystemExit
