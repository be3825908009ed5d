"""Hang detection for processes that serve clients or other nodes.

Such a process sends heartbeats from its event loop. Nothing else would reveal a loop that is stuck, as in a parser.
"""

from watchdog.system.observer_clock import ObserverClock

HANG_TIMEOUT_S = 60.0
"""The timeout for a process with clients. It is long because a kill cuts off responses that might still resume."""

HANG_POLL_INTERVAL_S = 1.0
"""At most this much time counts between two checks, because a stalled observer cannot receive heartbeats."""


class HangDetector:
    """Measures the time since one process's last heartbeat."""

    def __init__(self) -> None:
        self._clock = ObserverClock(HANG_POLL_INTERVAL_S)
        self.silent_s = 0.0

    def reset(self) -> None:
        self.silent_s = 0.0

    def check_hung(self, now: float, timeout_s: float) -> bool:
        """Return True once per `timeout_s` of silence. Call this at least every `HANG_POLL_INTERVAL_S`."""
        self.silent_s += self._clock.advance(now)
        hung = self.silent_s >= timeout_s
        if hung:
            self.reset()
        return hung
