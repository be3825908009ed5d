"""Bookkeeping for one recovery, and for streaks of faults that recoveries do not fix."""

from collections import Counter
from collections.abc import Collection, Iterable, Mapping
from enum import StrEnum
from typing import NamedTuple

from elastic_daemon.controller.membership import RankRecord
from elastic_daemon.controller.protocol import Identity, RecoveryKind, RecoveryReport, RequestCounts


class RecoveryPhase(StrEnum):
    DETECT = "detect"
    FENCE = "fence"
    REGROUP = "regroup"
    REPAIR = "repair"
    RESUME = "resume"


class Fault(NamedTuple):
    """The first fault of an epoch. `rank` is the one that it counts against, or None for the whole group."""

    at: float
    rank: int | None
    error: str
    is_proven: bool = False  # otherwise `rank` has only reported it first

    @property
    def reason(self) -> str:
        return self.error if self.rank is None else f"rank {self.rank}: {self.error}"


class Recovery:
    """One recovery, from the first evidence until the front end has synced, through any number of further losses."""

    def __init__(self, cause: str, detected_at: float, now: float) -> None:
        self.cause = cause
        self.lost: tuple[Identity, ...] = ()
        self.retired = 0  # how many of `lost` left for a scale-down
        self.has_fault = False  # a loss, a failed collective or a corruption is among its causes
        self.joining: tuple[Identity, ...] = ()
        self.failed_regroups = 0  # consecutive, with the same members
        self.failed_joins = 0  # how often the joining ranks were excluded
        self.has_restarted_all = False
        self.grace_until = now  # until then, regroups are retried without a limit
        self.blamed_nodes: set[str] = set()  # nodes with a rank that was excluded after failed regroups
        self._blame: Counter[int] = Counter()
        self._seconds = dict.fromkeys(RecoveryPhase, 0.0)
        self._started_at = detected_at
        self._phase_started_at = now
        self._seconds[RecoveryPhase.DETECT] = now - detected_at

    def backdate(self, last_step_at: float) -> None:
        """Clients have waited since the last completed step, however long the fault took to notice."""
        self._seconds[RecoveryPhase.DETECT] += max(self._started_at - last_step_at, 0.0)
        self._started_at = min(self._started_at, last_step_at)

    def add_lost(self, ranks: Iterable[Identity], reason: str) -> None:
        """Record lost ranks, except those that were only joining. Earlier regroup failures no longer count."""
        lost = tuple(ranks)
        self.lost += tuple(rank for rank in lost if rank not in self.joining)
        self.joining = tuple(rank for rank in self.joining if rank not in lost)
        self.add_cause(reason)
        self.failed_regroups = 0
        self._blame.clear()

    def add_fault(self, reason: str, lost: Iterable[Identity] | None = None) -> None:
        self.has_fault = True
        if lost is None:
            self.add_cause(reason)
        else:
            self.add_lost(lost, reason)

    def add_joining(self, records: Iterable[RankRecord]) -> None:
        self.joining += tuple(record.identity for record in records)

    def add_cause(self, reason: str) -> None:
        if reason not in self.cause:
            self.cause = f"{self.cause}; {reason}"

    def record_regroup_failure(self, ranks: Iterable[int]) -> None:
        self.failed_regroups += 1
        self._blame.update(ranks)

    def most_blamed(self, members: Collection[int]) -> list[int]:
        """Return the members whose regroups failed most often."""
        most = max(self._blame[rank] for rank in members)
        return [rank for rank in members if self._blame[rank] == most]

    def end_phase(self, phase: RecoveryPhase, now: float) -> None:
        self._seconds[phase] += now - self._phase_started_at
        self._phase_started_at = now

    def end_regroup_phase(self, seconds: Iterable[Mapping[str, float]], now: float) -> float:
        """End the regroup phase, and return its duration without the slowest rank's repair time."""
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
        seconds = {phase.value: duration for phase, duration in self._seconds.items()}
        seconds["total"] = now - self._started_at
        numbers, is_scale_down = tuple(rank for rank, _ in ranks), 0 < self.retired == len(self.lost)
        return RecoveryReport(epoch, kind, numbers, self.cause, seconds, requests, is_scale_down, self.has_fault)


class FaultStreak:
    """Counts consecutive faults with no process exit and no delivered token. A request may break every step."""

    def __init__(self, limit: int) -> None:
        self._limit = limit
        self.length = 0
        self._in_flight = self._delivered = self._delivered_before = 0

    def on_frontend_synced(self, in_flight: int, delivered: int) -> None:
        self._in_flight, self._delivered = in_flight, delivered

    def reset(self) -> None:
        self.length = 0

    def record_fault(self) -> bool:
        """Return whether the requests in flight must be given up."""
        if self._in_flight == 0 or self._delivered != self._delivered_before or self.length >= self._limit:
            self.reset()
        self._delivered_before = self._delivered
        self.length += 1
        return self.length >= self._limit
