"""Whether SIGHUP may mean that a terminal has closed, for the watchdog and for the daemon."""

from __future__ import annotations

import os


def has_terminal() -> bool:
    """Whether this process belongs to a terminal that is still there."""
    try:
        os.close(os.open("/dev/tty", os.O_RDONLY | os.O_NOCTTY | os.O_NONBLOCK))  # a serial line may wait for a carrier
    except OSError:
        return False
    return True
