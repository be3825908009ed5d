"""The autoscaling policy: from demand over time to a group size. It has no clock and no I/O.

Demand is in ranks, and includes headroom: at a demand of N, N ranks run at 80 % of their capacity. A sample stands for
the time since the previous one, so the decisions do not depend on the sample rate. `plan --trace` replays this code.
"""

import math
from collections import deque
from dataclasses import dataclass, field
from typing import Final

SATURATION: Final = 1.25
"""Demand per rank at full capacity."""

TOLERANCE: Final = 1.15
"""Demand per rank that brief peaks may reach, out of the headroom, so that noise changes nothing."""

BRIEF_WINDOWS: Final = 0.5
"""Demand that stays above the size for this part of a down window is not brief: the group grows."""

AVERAGING_S: Final = 10.0
"""Demand is averaged over this time, or over a quarter of the down window if that is shorter."""

SATURATION_S: Final = 2.0
"""A group that is saturated for this long grows without waiting for the average."""

# Flap damping, in down windows. Growth within FLAP_WINDOWS of a shrink shows that load comes in waves. For the next
# DAMPING_WINDOWS, the group then keeps room for the peak of the last MEMORY_WINDOWS.
FLAP_WINDOWS: Final = 2
DAMPING_WINDOWS: Final = 12
MEMORY_WINDOWS: Final = 3

MAX_WAVE_RATIO: Final = 3.0
"""An older peak counts for at most this multiple of the down window's, so that damping never holds an idle group."""


@dataclass(frozen=True)
class Recommendation:
    ranks: int
    reason: str
    demand: float
    """The average demand that the policy acted on."""


@dataclass
class _RecentMaximum:
    """The maximum of a series since any recent time. Only values that no later one exceeds are kept."""

    _values: deque[tuple[float, float]] = field(default_factory=deque)  # time, value

    def add(self, now: float, value: float, keep_s: float) -> None:
        values = self._values
        while values and values[-1][1] <= value:
            values.pop()
        while values and values[0][0] <= now - keep_s:
            values.popleft()
        values.append((now, value))

    def since(self, start: float) -> float:
        return next((value for time, value in self._values if time > start), self._values[-1][1])


@dataclass
class AutoscalePolicy:
    min_ranks: int
    max_ranks: int
    down_window_s: float
    _since: float | None = None
    _samples: deque[tuple[float, float, float]] = field(default_factory=deque)  # start, end, demand
    _negated: _RecentMaximum = field(default_factory=_RecentMaximum)  # gives the least demand
    _peaks: _RecentMaximum = field(default_factory=_RecentMaximum)
    _lasting: _RecentMaximum = field(default_factory=_RecentMaximum)
    _grew_at: float = -math.inf
    _shrank_at: float = -math.inf
    _damped_until: float = -math.inf

    def reset(self) -> None:
        """Forget all demand, as after a fault. The group does not shrink for a whole down window."""
        self._since = None
        self._samples.clear()
        self._negated, self._peaks, self._lasting = _RecentMaximum(), _RecentMaximum(), _RecentMaximum()

    def recommend(self, now: float, demand: float, ranks: int) -> Recommendation:
        """Record a sample and return the size for the group. `ranks` includes those that are starting."""
        if self._since is None:
            self._since = now
        observed_s, window_s = now - self._since, self.down_window_s
        averaging_s, brief_s = min(AVERAGING_S, window_s / 4), BRIEF_WINDOWS * window_s
        saturation_s = min(SATURATION_S, averaging_s)
        self._record_sample(now, demand, averaging_s)
        average, _ = self._mean_and_least(now - averaging_s)
        latest, least = self._mean_and_least(now - saturation_s)
        self._negated.add(now, -average, brief_s)
        lasting = -self._negated.since(now - brief_s) if observed_s >= brief_s else 0.0

        if observed_s >= saturation_s and least >= SATURATION * ranks:
            level, size = latest, _ranks_for(latest)
        elif observed_s >= averaging_s and _ranks_for(max(min(average, latest) / TOLERANCE, lasting)) > ranks:
            level = max(average, latest)  # the average lags, and would grow in several steps
            size = _ranks_for(level)
        else:
            level, size = average, ranks
        reason = f"demand is {level:.1f} ranks"
        self._peaks.add(now, level, MEMORY_WINDOWS * window_s)
        self._lasting.add(now, lasting, window_s)

        if min(observed_s, now - self._grew_at) >= window_s and self._size_to_keep(now, level, window_s) < ranks:
            # The oldest averages may still show the end of a drop. Without them, the group shrinks in one step.
            size = self._size_to_keep(now, level, window_s - averaging_s)
            reason += f", and was at most {self._peaks.since(now - window_s):.1f} for {window_s:g} s"

        if size > self.max_ranks:
            size, reason = self.max_ranks, f"{reason}; the maximum is {self.max_ranks}"
        elif size < self.min_ranks:
            size, reason = self.min_ranks, f"{reason}; the minimum is {self.min_ranks}"
        if size > ranks:
            self._grew_at = now
            if now - self._shrank_at <= FLAP_WINDOWS * window_s:
                self._damped_until = now + DAMPING_WINDOWS * window_s
        elif size < ranks:
            self._shrank_at = now
        return Recommendation(size, reason, level)

    def _record_sample(self, now: float, demand: float, keep_s: float) -> None:
        samples = self._samples
        samples.append((samples[-1][1] if samples else now, now, demand))
        while len(samples) > 1 and samples[0][1] <= now - keep_s:
            samples.popleft()

    def _mean_and_least(self, since: float) -> tuple[float, float]:
        spans = [(end - max(start, since), demand) for start, end, demand in self._samples if end > max(start, since)]
        spans = spans or [(1.0, self._samples[-1][2])]  # the first sample has no duration
        mean = sum(seconds * demand for seconds, demand in spans) / sum(seconds for seconds, _ in spans)
        return mean, min(demand for _, demand in spans)

    def _size_to_keep(self, now: float, demand: float, span_s: float) -> int:
        """Return the smallest size that covers `demand`, and that would not have had to grow in the last `span_s`."""
        peak = self._peaks.since(now - span_s)
        if now < self._damped_until:
            peak = min(self._peaks.since(-math.inf), MAX_WAVE_RATIO * peak)
        return _ranks_for(max(demand, peak / TOLERANCE, self._lasting.since(now - span_s)))


def _ranks_for(demand: float) -> int:
    return math.ceil(demand - 1e-9)  # rounding errors of the average must not cost a rank
