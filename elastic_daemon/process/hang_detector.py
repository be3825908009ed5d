"""Whether a process that speaks with clients, or with other hosts, hangs. Pure.

It says something again and again, from the loop that serves all of them. A parser that never ends stops that loop, and
nothing else would tell.
"""

from __future__ import annotations

from watchdog.heartbeat.progress import ObserverClock

HANG_TIMEOUT_S = 60.0
"""Of one that has clients. Long, since its end cuts answers that would go on if it came back."""

HANG_POLL_INTERVAL_S = 1.0
"""The most that counts of the time between two looks: who stood still itself has heard nobody."""


class HangDetector:
    """Of one process."""

    def __init__(self) -> None:
        self._clock = ObserverClock(HANG_POLL_INTERVAL_S)
        self.silent_s = 0.0

    def reset(self) -> None:
        """It has said something."""
        self.silent_s = 0.0

    def check_hung(self, now: float, timeout_s: float) -> bool:
        """To be asked at least every LOOK_S. True once for each `timeout_s`."""
        self.silent_s += self._clock.advance(now)
        hung = self.silent_s >= timeout_s
        if hung:
            self.reset()
        return hung
