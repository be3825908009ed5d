"""The controller's deadlines, and detection of supervisor stalls, which postpone them."""

from enum import StrEnum
from typing import Final

STALL_THRESHOLD_S = 0.5
"""Any loop can be this late on a busy node. Timeouts must be longer."""


class StallDetector:
    """Detects that a loop has stalled, for example through CPU starvation, a suspended machine or a blocked log."""

    def __init__(self, now: float) -> None:
        self._last_wakeup = now

    def measure_stall(self, now: float, expected_s: float) -> float:
        """Return how much longer than `expected_s` this iteration took, or 0 if that is within the threshold."""
        delay_s, self._last_wakeup = now - self._last_wakeup - expected_s, now
        return delay_s if delay_s > STALL_THRESHOLD_S else 0.0


class Deadline(StrEnum):
    """The kinds of deadline. Each value completes the phrase "waiting for" in the `doing` field of `/health`."""

    START = "all ranks to start"
    RANK_START = "ranks to start"
    RANK_RESTART = "the backoff before restarting ranks"
    GPU_PROBATION = "the probation of a GPU"
    JOIN = "ranks to join"
    QUIESCE = "ranks to finish their step"
    FENCE = "ranks to abort their step"
    FIRST_PARKED = "any rank to abort its step"
    REGROUP = "ranks to regroup"
    REGROUP_RETRY = "the backoff before the next regroup"
    PROBE = "nodes to probe their links"
    NEXT_PROBE = "the delay before the next probe"
    PAIRS = "ranks to connect in pairs"
    BACKOFF = "the backoff of parked ranks"
    FRONTEND_SYNC = "the front end to place its requests"
    FAULT_GRACE = "a process exit that explains the fault"
    RESPREAD_START = "the delay before respreading experts"
    RESPREAD = "experts to be respread"
    VERDICT_RETRY = "the retry of a refused verdict"
    CHECK_START = "the delay before the next integrity check"
    CHECK = "ranks to check their integrity"
    EXCLUSION = "the exclusion of a GPU"
    HOST_COPY = "the delay before copying experts to host memory"
    HOST_COPY_RETRY = "copies of experts in host memory"
    DEPARTURE = "ranks to drain"
    DEPARTURE_CHECK = "the integrity check before ranks leave"
    NODE_REPLACEMENT = "the delay before evicting a node"
    OPERATION = "the operation"
    HOLD = "the hold timeout"
    SHUTDOWN_DRAIN = "running requests to finish"
    SHUTDOWN_ABORT = "clients to receive errors for unfinished requests"
    FRONTEND_START = "the front end to start"
    FRONTEND_RESTART = "the backoff before restarting the front end"


PEER_TIMEOUTS: Final = (
    Deadline.START,
    Deadline.RANK_START,
    Deadline.QUIESCE,
    Deadline.FENCE,
    Deadline.FIRST_PARKED,
    Deadline.REGROUP,
    Deadline.PROBE,
    Deadline.PAIRS,
    Deadline.FRONTEND_SYNC,
    Deadline.FAULT_GRACE,
    Deadline.RESPREAD,
    Deadline.SHUTDOWN_ABORT,
    Deadline.FRONTEND_START,
)
"""Deadlines that blame another process when they expire. The others are delays, or timeouts promised to users."""

NO_RANK: Final = -1


class Deadlines:
    """The armed deadlines: at most one per kind and rank."""

    def __init__(self) -> None:
        self._by_kind: dict[Deadline, dict[int, float]] = {}  # has no empty values

    def arm(self, kind: Deadline, at: float, rank: int = NO_RANK) -> None:
        self._by_kind.setdefault(kind, {})[rank] = at

    def disarm(self, kind: Deadline, rank: int = NO_RANK) -> None:
        by_rank = self._by_kind.get(kind, {})
        by_rank.pop(rank, None)
        if not by_rank:
            self._by_kind.pop(kind, None)

    def postpone(self, seconds: float, *kinds: Deadline) -> None:
        for kind in self._by_kind.keys() & set(kinds):
            self._by_kind[kind] = {rank: at + seconds for rank, at in self._by_kind[kind].items()}

    def shorten(self, kind: Deadline, latest: float) -> None:
        for rank, at in self.by_rank(kind).items():
            self.arm(kind, min(at, latest), rank)

    def clear(self, *kinds: Deadline) -> None:
        """Disarm all deadlines of these kinds, or of every kind if none is given."""
        for kind in kinds or tuple(self._by_kind):
            self._by_kind.pop(kind, None)

    def __contains__(self, kind: Deadline) -> bool:
        return kind in self._by_kind

    def get(self, kind: Deadline, rank: int = NO_RANK) -> float | None:
        return self._by_kind.get(kind, {}).get(rank)

    def by_rank(self, kind: Deadline) -> dict[int, float]:
        """Return a copy of the deadlines of one kind."""
        return dict(self._by_kind.get(kind, {}))

    @property
    def earliest(self) -> float | None:
        return min((min(by_rank.values()) for by_rank in self._by_kind.values()), default=None)

    def pop_due(self, kind: Deadline, now: float) -> tuple[int, ...]:
        """Disarm the expired deadlines of one kind, and return their ranks in ascending order."""
        due = sorted(rank for rank, at in self.by_rank(kind).items() if at <= now)
        for rank in due:
            self.disarm(kind, rank)
        return tuple(due)

    def describe(self, now: float) -> str:
        """List the deadlines, earliest first, in the form "ranks to regroup: 0, 3 (1.2 s left)"."""
        parts = []
        for kind, by_rank in self._by_kind.items():
            ranks = ", ".join(str(rank) for rank in sorted(by_rank) if rank != NO_RANK)
            earliest = min(by_rank.values())
            parts.append((earliest, f"{kind}{': ' if ranks else ''}{ranks} ({max(earliest - now, 0.0):.1f} s left)"))
        return "; ".join(text for _, text in sorted(parts))
