"""What the controller waits for, and until when. Pure.

Whether the control loop turns when it means to. Pure.
"""

from __future__ import annotations

from enum import StrEnum
from typing import Final

STALL_THRESHOLD_S = 0.5
"""What any loop may be late on a busy host; deadlines are longer than this."""


class StallDetector:
    """Measures each turn of a loop: what it does, then a wait.

    A loop that stood still (no CPU, a machine that was suspended, a log that nobody read) has told and heard nothing
    meanwhile, perhaps not even what it had already decided.
    """

    def __init__(self, now: float) -> None:
        self._last_wakeup = now

    def measure_stall(self, now: float, expected_s: float) -> float:
        """To be called at the end of each turn's wait, which was to last `expected_s` at the most.

        Returns by how much this turn was longer, 0 up to `STALL_THRESHOLD_S`.
        """
        late, self._last_wakeup = now - self._last_wakeup - expected_s, now
        return late if late > STALL_THRESHOLD_S else 0.0


class Deadline(StrEnum):
    """Values read well in 'waiting for …'."""

    START = "all ranks to start"
    RANK_START = "ranks to start"
    RANK_RESTART = "the pause before restarting ranks"
    GPU_PROBATION = "the probation of a GPU"
    JOIN = "ranks to join"
    QUIESCE = "ranks to end their step"
    FENCE = "ranks to park"
    FIRST_PARKED = "any rank to park"
    REGROUP = "ranks to regroup"
    REGROUP_RETRY = "the pause before another regroup"
    FRONTEND_SYNC = "the front end to place its requests"
    FAULT_GRACE = "a death that explains the fault"
    RESPREAD_START = "a quiet moment to spread experts"
    RESPREAD = "experts to be spread"
    VERDICT_RETRY = "a verdict that was refused"
    HOST_COPY = "a quiet moment to copy experts to host memory"
    HOST_COPY_RETRY = "copies of experts in host memory"
    DEPARTURE = "ranks to drain"
    OPERATION = "the operation"
    HOLD = "the end of holding requests"
    SHUTDOWN_DRAIN = "running requests to finish"
    SHUTDOWN_ABORT = "clients to hear that their requests have not finished"
    FRONTEND_START = "the front end to start"
    FRONTEND_RESTART = "the pause before restarting the front end"


PEER_TIMEOUTS: Final = (
    Deadline.START,
    Deadline.RANK_START,
    Deadline.QUIESCE,
    Deadline.FENCE,
    Deadline.FIRST_PARKED,
    Deadline.REGROUP,
    Deadline.FRONTEND_SYNC,
    Deadline.FAULT_GRACE,
    Deadline.RESPREAD,
    Deadline.SHUTDOWN_ABORT,
    Deadline.FRONTEND_START,
)
"""Those that judge others by their silence. The rest are pauses, and what people were promised."""

NO_RANK: Final = -1  # for what is not a rank's


class Deadlines:
    """At most one deadline for each thing waited for, and rank where it is a rank's."""

    def __init__(self) -> None:
        self._by_kind: dict[Deadline, dict[int, float]] = {}
        """Kinds without any deadline are not in it."""

    def arm(self, kind: Deadline, at: float, rank: int = NO_RANK) -> None:
        self._by_kind.setdefault(kind, {})[rank] = at

    def disarm(self, kind: Deadline, rank: int = NO_RANK) -> None:
        waits = self._by_kind.get(kind, {})
        waits.pop(rank, None)
        if not waits:
            self._by_kind.pop(kind, None)

    def postpone(self, seconds: float, *whats: Deadline) -> None:
        """All deadlines of these kinds."""
        for what in self._by_kind.keys() & set(whats):
            self._by_kind[what] = {rank: at + seconds for rank, at in self._by_kind[what].items()}

    def shorten(self, kind: Deadline, latest: float) -> None:
        """All deadlines of this kind."""
        for rank, at in self.by_rank(kind).items():
            self.arm(kind, min(at, latest), rank)

    def clear(self, *whats: Deadline) -> None:
        """All deadlines of these kinds; of every kind when none is named."""
        for what in whats or tuple(self._by_kind):
            self._by_kind.pop(what, None)

    def __contains__(self, what: Deadline) -> bool:
        return what in self._by_kind

    def by_rank(self, kind: Deadline) -> dict[int, float]:
        """Deadlines of this kind, by rank, as they are now."""
        return dict(self._by_kind.get(kind, {}))

    @property
    def earliest(self) -> float | None:
        return min((at for waits in self._by_kind.values() for at in waits.values()), default=None)

    def pop_due(self, kind: Deadline, now: float) -> tuple[int, ...]:
        """Take out what is due of this kind; the ranks, ascending."""
        due = sorted(rank for rank, at in self.by_rank(kind).items() if at <= now)
        for rank in due:
            self.disarm(kind, rank)
        return tuple(due)

    def describe(self, now: float) -> str:
        """Soonest first: 'ranks to park: 0, 3 (1.2 s left)'. Empty when nothing is waited for."""
        parts = []
        for what, waits in self._by_kind.items():
            ranks = ", ".join(str(rank) for rank in sorted(waits) if rank != NO_RANK)
            soonest = min(waits.values())
            parts.append((soonest, f"{what}{': ' if ranks else ''}{ranks} ({max(soonest - now, 0.0):.1f} s left)"))
        return "; ".join(text for _, text in sorted(parts))
