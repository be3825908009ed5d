"""The clock for timeouts that blame another process, which a stall of the observer must not trigger."""


class ObserverClock:
    """A clock that only counts the time in which the observer was running."""

    def __init__(self, max_gap_s: float) -> None:
        self._max_gap_s = max_gap_s
        self._last_s: float | None = None
        self.stalled = False

    def advance(self, now_s: float) -> float:
        """Return the time since the last call, at most `max_gap_s`. Sets `stalled` if the gap was longer."""
        gap = 0.0 if self._last_s is None else now_s - self._last_s
        self._last_s = now_s
        self.stalled = gap > self._max_gap_s
        return min(max(gap, 0.0), self._max_gap_s)
