"""A process writes its stacks to the log at SIGUSR1, which it is sent before it is given up."""

from __future__ import annotations

import faulthandler
import signal

STACKS_DELAY_S = 0.05
"""From the request for the stacks of a process to its SIGKILL."""


def show_stacks_on_request() -> None:
    """Also where a library has taken the signal since the last call."""
    signal.signal(signal.SIGUSR1, signal.SIG_IGN)  # or one that comes between the next two lines would end it
    faulthandler.unregister(signal.SIGUSR1)
    faulthandler.register(signal.SIGUSR1)
