"""Decides when a process reads its weights and runs its audit, so that both together stay within a share of its time.

Ranks step in lockstep, so the group pays for a check unless all run theirs after the same step. Each kind of work is
therefore allowed one interval before it is due: when it is due on one rank, the others join in ahead of time.
"""

import math
from collections import deque
from statistics import median_low
from typing import Final, NamedTuple

TIME_BUDGET: Final = 0.0022
"""The group may lose 0.25 %. It waits for its slowest rank at the pace of its fastest, and scheduling is not timed."""
MIN_AUDIT_SHARE: Final = 0.2  # of the budget; checksums come first, because only they have a deadline
TARGET_PERIOD_S: Final = 5.0  # a change must be found in 10 s, and on a GPU a result is only read with the next slice
SLICE_S: Final = 0.001
MAX_SLICE_S: Final = 0.1  # after a very long step, and in a requested check; far below the watchdog's limits
MIN_SLICE_BYTES: Final = 2 << 20  # smaller slices would spend the budget on overhead
MIN_SLICES_PER_PASS: Final = 4
MAX_SYNC_WAIT_S: Final = 1.0  # with long steps, the next data-parallel sync can be many seconds away
SLICE_SAMPLES: Final = 16
AUDIT_SAMPLES: Final = 5
MAX_COST_GROWTH: Final = 4.0  # of one sample over the estimate; a lasting slowdown still shows within a few slices


class Due(NamedTuple):
    """The kinds of work that are due."""

    weights: bool = False
    audit: bool = False


class Pacer:
    """The schedule of one process. It has no clock: times and measured costs are arguments, in seconds."""

    def __init__(self, total_bytes: int, seconds_per_byte: float, audit_s: float, now: float) -> None:
        """The costs are first estimates, which measurements replace."""
        self._total_bytes = total_bytes
        self._slices = deque([(MIN_SLICE_BYTES, MIN_SLICE_BYTES * seconds_per_byte)], maxlen=SLICE_SAMPLES)
        self._audits = deque([audit_s], maxlen=AUDIT_SAMPLES)
        self._read_until = self._audited_until = now  # the work for all time up to these has been done
        self._plan()

    def _plan(self) -> None:
        self._seconds_per_byte = sum(s for _, s in self._slices) / sum(size for size, _ in self._slices)
        pass_s, audit_s = self._total_bytes * self._seconds_per_byte, median_low(self._audits)
        reserved = min(audit_s / TARGET_PERIOD_S, MIN_AUDIT_SHARE * TIME_BUDGET)
        self.period_s = max(TARGET_PERIOD_S, pass_s / (TIME_BUDGET - reserved))
        self.audit_period_s = max(TARGET_PERIOD_S, audit_s / max(reserved, TIME_BUDGET - pass_s / self.period_s))
        self._bytes_per_s = self._total_bytes / self.period_s
        slice_bytes = max(MIN_SLICE_BYTES, self.count_bytes(SLICE_S))
        self._interval_s = min(slice_bytes / self._bytes_per_s, self.period_s / MIN_SLICES_PER_PASS)

    def count_bytes(self, seconds: float) -> int:
        """Return how much can be read in `seconds`."""
        return math.ceil(min(seconds, MAX_SLICE_S) / self._seconds_per_byte)

    def get_due(self, now: float) -> Due:
        return Due(now >= self._read_until + self._interval_s, now >= self._audited_until + self.audit_period_s)

    def get_overdue(self, now: float) -> Due:
        """Return the work that can no longer wait for the other ranks."""
        return self.get_due(now - MAX_SYNC_WAIT_S)

    def take_slice(self, now: float) -> int:
        """Return the bytes to read now, or 0 if reading is ahead of schedule. Call `on_slice` afterwards."""
        if now <= self._read_until:
            return 0
        limit_s = min(self.period_s, self.count_bytes(MAX_SLICE_S) / self._bytes_per_s)
        covered_s = max(self._interval_s, min(now - self._read_until, limit_s))  # more after a long step
        self._read_until = max(self._read_until + covered_s, now)
        return math.ceil(covered_s * self._bytes_per_s)

    def on_slice(self, planned_bytes: int, num_bytes: int, seconds: float) -> None:
        """Record a slice, which may have read more or less than planned."""
        self._read_until += max(0, num_bytes - planned_bytes) / self._bytes_per_s
        if num_bytes:
            self._slices.append((num_bytes, min(seconds, MAX_COST_GROWTH * num_bytes * self._seconds_per_byte)))
            self._plan()

    def take_audit(self, now: float) -> bool:
        """Return True if the audit may run now. Call `on_audit` afterwards."""
        if now <= self._audited_until:
            return False
        self._audited_until = max(self._audited_until + self.audit_period_s, now)
        return True

    def on_audit(self, seconds: float) -> None:
        self._audits.append(seconds)
        self._plan()

    def skip_to(self, now: float) -> None:
        """Drop the work that is due, because a requested check is doing it."""
        self._read_until, self._audited_until = max(self._read_until, now), max(self._audited_until, now)
