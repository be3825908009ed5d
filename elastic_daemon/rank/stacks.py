"""A process of a rank writes its stacks to the log at SIGUSR1, which the supervisor sends before it gives a rank up."""

from __future__ import annotations

import faulthandler
import signal


def show_stacks_on_request() -> None:
    """Also where a library has taken the signal since the last call."""
    signal.signal(signal.SIGUSR1, signal.SIG_IGN)  # or one that comes between the next two lines would end the rank
    faulthandler.unregister(signal.SIGUSR1)
    faulthandler.register(signal.SIGUSR1)
