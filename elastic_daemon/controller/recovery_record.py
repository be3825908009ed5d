"""The books of a recovery: who was lost, why, how long each phase took, which regroups failed. And of faults that
recoveries do not cure. Pure."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable, Mapping
from enum import StrEnum
from typing import NamedTuple

from elastic_daemon.controller.protocol import Identity, RecoveryKind, RecoveryReport, RequestCounts


class RecoveryPhase(StrEnum):
    """The phases of a recovery, as reported."""

    DETECT = "detect"
    FENCE = "fence"
    REGROUP = "regroup"
    REPAIR = "repair"
    RESUME = "resume"


class Fault(NamedTuple):
    """The first one reported in an epoch. `rank`: None if it is of the whole group."""

    at: float
    rank: int | None
    error: str

    @property
    def reason(self) -> str:
        return self.error if self.rank is None else f"rank {self.rank}: {self.error}"


class Recovery:
    """One from the first evidence until the front end is in step, however many deaths and attempts that takes."""

    def __init__(self, cause: str, detected_at: float, now: float) -> None:
        self.cause = cause
        self.lost: tuple[Identity, ...] = ()
        self.joining: tuple[Identity, ...] = ()
        self.failed_regroups = 0  # in a row, with the same members
        self.failed_joins = 0  # for which newcomers were given up
        self.has_restarted_all = False
        self.grace_until = now  # so long regroups may fail, however often
        self.blamed_nodes: set[str] = set()  # of ranks that were given up for regroups that failed
        self._blame: Counter[int] = Counter()
        self._seconds = dict.fromkeys(RecoveryPhase, 0.0)
        self._started_at = detected_at
        self._phase_started_at = now
        self._seconds[RecoveryPhase.DETECT] = now - detected_at

    def add_lost(self, ranks: Iterable[Identity], reason: str) -> None:
        """A loss is progress: the regroups that failed before it count no more.

        One that was only about to join is not missed.
        """
        gone = tuple(ranks)
        self.lost += tuple(rank for rank in gone if rank not in self.joining)
        self.joining = tuple(rank for rank in self.joining if rank not in gone)
        self.add_cause(reason)
        self.failed_regroups = 0
        self._blame.clear()

    def add_joining(self, ranks: Iterable[Identity], reason: str) -> None:
        self.joining += tuple(ranks)
        self.add_cause(reason)

    def add_cause(self, reason: str) -> None:
        if reason not in self.cause:
            self.cause = f"{self.cause}; {reason}"

    def record_regroup_failure(self, ranks: Iterable[int]) -> None:
        self.failed_regroups += 1
        self._blame.update(ranks)

    def most_blamed(self, members: Collection[int]) -> list[int]:
        """Of these, the ranks whose regroup failed most often."""
        most = max(self._blame[rank] for rank in members)
        return [rank for rank in members if self._blame[rank] == most]

    def end_phase(self, phase: RecoveryPhase, now: float) -> None:
        """The time since the last lap goes to `timer`."""
        self._seconds[phase] += now - self._phase_started_at
        self._phase_started_at = now

    def end_regroup_phase(self, seconds: Iterable[Mapping[str, float]], now: float) -> float:
        """As `lap`, shared between regroup and repair by what the slowest rank says of its repair. Returns the share of
        the former."""
        elapsed = now - self._phase_started_at
        repair = min(max((max(s.get("repair", 0.0), 0.0) for s in seconds), default=0.0), elapsed)
        self._seconds[RecoveryPhase.REPAIR] += repair
        self._seconds[RecoveryPhase.REGROUP] -= repair
        self.end_phase(RecoveryPhase.REGROUP, now)
        return elapsed - repair

    def report(self, epoch: int, is_startup: bool, requests: RequestCounts | None, now: float) -> RecoveryReport:
        if is_startup:
            kind, ranks = RecoveryKind.START, self.lost
        elif self.lost:
            kind, ranks = RecoveryKind.SHRINK, self.lost
        else:
            kind, ranks = RecoveryKind.GROW if self.joining else RecoveryKind.REGROUP, self.joining
        seconds = {timer.value: spent for timer, spent in self._seconds.items()}
        seconds["total"] = now - self._started_at
        return RecoveryReport(epoch, kind, tuple(rank for rank, _ in ranks), self.cause, seconds, requests)


class FaultResponse(StrEnum):
    """What to do about a fault without a death."""

    REGROUP = "regroup"
    EXCLUDE = "exclude"
    FAIL_REQUESTS = "end requests"


class FaultStreak:
    """Faults without a death, in a row, between which no request got a token. To regroup once more cures none of them.

    A rank that cannot keep its connections does that, and so does a request that breaks every step it is in. They look
    alike from here, so after `limit` faults a rank is given up, which loses no request; if that does not help either,
    the requests in flight are ended. It takes turns from then on, until a token comes.
    """

    def __init__(self, limit: int) -> None:
        self._limit = limit
        self._length = 0
        self._blame: Counter[int] = Counter()
        self._in_flight = self._delivered = self._delivered_before = 0
        self._excluded = False

    def on_frontend_synced(self, in_flight: int, delivered: int) -> None:
        """What the front end says when an epoch begins: its requests, and all tokens that it has ever delivered."""
        self._in_flight, self._delivered = in_flight, delivered

    def reset(self) -> None:
        """Another group is another chance."""
        self._length = 0
        self._blame.clear()

    def record_fault(self, rank: int | None, may_exclude: bool) -> FaultResponse:
        """One more, first reported by `rank`, if by any."""
        if self._in_flight == 0 or self._delivered != self._delivered_before:
            self.reset()
            self._excluded = False
        self._delivered_before = self._delivered
        self._length += 1
        if rank is not None:
            self._blame[rank] += 1
        if self._length < self._limit:
            return FaultResponse.REGROUP
        self._length = 0
        self._excluded = may_exclude and not self._excluded
        return FaultResponse.EXCLUDE if self._excluded else FaultResponse.FAIL_REQUESTS

    def most_blamed(self, members: Iterable[int]) -> int:
        """Of these, the rank that was the first to report most often; the highest id of several."""
        return max(members, key=lambda rank: (self._blame[rank], rank))
