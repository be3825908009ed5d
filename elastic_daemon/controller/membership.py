"""The rank table: each rank's state and incarnation, and the group's epoch.

A *rank* is a logical id that survives restarts. Each process start gets a new *incarnation* number, and each group
change a new *epoch*. Neither is ever reused, so messages from an old process or an old group can be discarded.
"""

from collections.abc import Iterator
from dataclasses import dataclass, replace
from enum import StrEnum
from typing import Final


class RankState(StrEnum):
    STARTING = "starting"  # building its engine and loading weights, outside the group
    STANDBY = "standby"  # ready and parked, outside the group
    JOINING = "joining"  # in its first regroup
    ACTIVE = "active"
    SUSPECT = "suspect"  # a member that reported a fault, or has an open verdict
    DRAINING = "draining"  # a member whose requests are moving to other ranks
    PARKED = "parked"  # ready, but kept outside the group for a broken link or for what it has cost
    EXCLUDED = "excluded"  # dead or being killed; its messages are ignored
    RETIRED = "retired"  # no longer wanted


class Status(StrEnum):
    """The daemon's status in `/health`."""

    STARTING = "starting"
    OK = "ok"  # all target ranks serve
    DEGRADED = "degraded"  # fewer ranks serve
    RECOVERING = "recovering"  # paused, and requests are held
    UNAVAILABLE = "unavailable"  # the remaining ranks cannot hold every expert
    STOPPING = "stopping"


_LEAVING: Final = RankState.PARKED, RankState.EXCLUDED
TRANSITIONS: Final[dict[RankState, frozenset[RankState]]] = {
    RankState.STARTING: frozenset({RankState.STANDBY, RankState.EXCLUDED, RankState.RETIRED}),
    RankState.STANDBY: frozenset({RankState.JOINING, *_LEAVING, RankState.RETIRED}),
    RankState.JOINING: frozenset({RankState.ACTIVE, RankState.STANDBY, *_LEAVING}),
    RankState.ACTIVE: frozenset({RankState.SUSPECT, RankState.DRAINING, *_LEAVING}),
    RankState.SUSPECT: frozenset({RankState.SUSPECT, RankState.ACTIVE, RankState.DRAINING, *_LEAVING}),
    RankState.PARKED: frozenset({RankState.STANDBY, RankState.EXCLUDED, RankState.RETIRED}),
    RankState.DRAINING: frozenset({RankState.ACTIVE, RankState.RETIRED, RankState.EXCLUDED}),
    RankState.EXCLUDED: frozenset({RankState.STARTING, RankState.RETIRED}),
    RankState.RETIRED: frozenset({RankState.STARTING}),
}

SERVING_STATES: Final = frozenset({RankState.ACTIVE, RankState.SUSPECT, RankState.DRAINING})
MEMBER_STATES: Final = SERVING_STATES | {RankState.JOINING}  # must take part in fencing and regrouping
ALIVE_STATES: Final = MEMBER_STATES | {RankState.STARTING, RankState.STANDBY, RankState.PARKED}


class IllegalTransition(Exception):
    """A rank state change that `TRANSITIONS` does not allow. This is a bug in the daemon."""


@dataclass(frozen=True)
class RankRecord:
    rank: int
    incarnation: int
    state: RankState
    since: float  # when it entered the state
    reason: str | None = None  # None if nothing is wrong
    starts: int = 1  # process starts so far

    @property
    def identity(self) -> tuple[int, int]:
        return self.rank, self.incarnation


class Membership:
    """The rank table. All changes to rank states, incarnations and the epoch go through its methods."""

    def __init__(self) -> None:
        self._records: dict[int, RankRecord] = {}  # ascending by rank
        self._by_states: dict[tuple[RankState, ...], tuple[RankRecord, ...]] = {}  # each event asks many times
        self.last_incarnation = 0
        self.epoch = 0
        self.revision = 0  # incremented on every change

    def next_epoch(self) -> int:
        self.revision += 1
        self.epoch += 1
        return self.epoch

    def start(self, rank: int, now: float) -> RankRecord:
        """Record a new incarnation of a rank, which must be new, excluded or retired."""
        old = self._records.get(rank)
        if old is not None and RankState.STARTING not in TRANSITIONS[old.state]:
            raise IllegalTransition(f"rank {rank}: {old.state} -> {RankState.STARTING}")
        self.last_incarnation += 1
        starts = 1 if old is None else old.starts + 1
        return self._put(RankRecord(rank, self.last_incarnation, RankState.STARTING, now, starts=starts))

    def add_unstarted(self, rank: int, now: float, reason: str) -> None:
        """Record a rank that cannot start yet, unless it is already known."""
        if rank not in self._records:
            self._put(RankRecord(rank, 0, RankState.EXCLUDED, now, reason, starts=0))

    def restore_counters(self, epoch: int, incarnation: int) -> None:
        self.epoch, self.last_incarnation = epoch, incarnation

    def restore_rank(self, rank: int, incarnation: int, starts: int, since: float) -> None:
        """Record a process from a controller snapshot or a node that is back, in the state `starting`."""
        self._put(RankRecord(rank, incarnation, RankState.STARTING, since, starts=starts))

    def transition(self, rank: int, state: RankState, now: float, reason: str | None = None) -> RankRecord:
        """Change a rank's state. Raise `IllegalTransition` if that is not allowed, or KeyError for an unknown rank."""
        record = self._records[rank]
        if state not in TRANSITIONS[record.state] or state is RankState.STARTING:  # a start needs a new incarnation
            raise IllegalTransition(f"rank {rank}: {record.state} -> {state}")
        return self._put(
            replace(record, state=state, since=record.since if state is record.state else now, reason=reason)
        )

    def _put(self, record: RankRecord) -> RankRecord:
        self.revision += 1
        self._by_states.clear()
        is_new = record.rank not in self._records
        self._records[record.rank] = record
        if is_new:
            self._records = dict(sorted(self._records.items()))
        return record

    def current(self, rank: int, incarnation: int) -> RankRecord | None:
        """Return the rank's record if this is its live incarnation."""
        record = self._records.get(rank)
        return record if record and record.incarnation == incarnation and record.state in ALIVE_STATES else None

    def get_state(self, rank: int) -> RankState | None:
        record = self._records.get(rank)
        return None if record is None else record.state

    def in_states(self, *states: RankState) -> tuple[RankRecord, ...]:
        if states not in self._by_states:
            self._by_states[states] = tuple(record for record in self._records.values() if record.state in states)
        return self._by_states[states]

    def ids_in(self, *states: RankState) -> set[int]:
        return {record.rank for record in self.in_states(*states)}

    @property
    def members(self) -> tuple[RankRecord, ...]:
        return self.in_states(*MEMBER_STATES)

    def __getitem__(self, rank: int) -> RankRecord:
        return self._records[rank]

    def __iter__(self) -> Iterator[RankRecord]:
        return iter(tuple(self._records.values()))
