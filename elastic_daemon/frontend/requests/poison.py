"""Finds the request that crashes the ranks that compute it.

After a crash, all of the rank's requests are suspects until they get tokens elsewhere. Only a few suspects run on each
rank at a time, so that further crashes isolate the culprit, which is given up. An external kill or a GPU failure
creates no suspects. Clients and routers repeat a failed request, so its crashes are remembered for a while.
"""

import math
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Sequence
from typing import Any

from elastic_daemon.frontend.requests.ledger_entry import LedgerEntry

MAX_DEATHS = 5
"""A request is given up when this many owners in a row die, for any reason, before it gets a token. Unrelated deaths do
not occur that often between two tokens."""

MAX_CRASHES = 2
"""A request is given up when this many owners in a row crash, and no other request was on all of them."""

TOKENS_TO_CLEAR_SUSPICION = 2
"""This many tokens from one owner clear a suspect: one from the prefill, and one from a decode step."""

ISOLATION_ROUNDS = 4
"""Each rank runs just enough suspects at once to try all of them in this many rounds."""


REMEMBERED_S = 600.0
MAX_REMEMBERED = 4096


class CrashMemory:
    """The crashes of requests that have ended as suspects or culprits, by a digest of what ranks compute for them."""

    def __init__(self) -> None:
        self._crashes: dict[bytes, tuple[int, float]] = {}  # with the time, oldest first

    def remember(self, digest: bytes, crashes: int, now: float) -> None:
        self._crashes.pop(digest, None)
        self._crashes[digest] = crashes, now
        if len(self._crashes) > MAX_REMEMBERED:
            del self._crashes[next(iter(self._crashes))]

    def recall(self, get_digest: Callable[[], bytes], now: float) -> int:
        """Return a request's earlier crashes. Usually nothing is remembered, and no digest is needed."""
        while self._crashes and self._crashes[oldest := next(iter(self._crashes))][1] < now - REMEMBERED_S:
            del self._crashes[oldest]
        return self._crashes.get(get_digest(), (0, now))[0] if self._crashes else 0


def record_death(entry: LedgerEntry[Any]) -> bool:
    """Record that a request's owner has died, and return whether the request must be given up."""
    entry.suspicion.deaths += 1
    entry.suspicion.last_dead_owner = entry.owner
    return entry.suspicion.deaths >= MAX_DEATHS


def record_output(entry: LedgerEntry[Any], has_tokens: bool) -> bool:
    """Weigh an output that the entry already contains, and return whether the request is free of suspicion."""
    suspicion = entry.suspicion
    if has_tokens:
        suspicion.deaths = 0
    if suspicion.crashes or suspicion.last_dead_owner is not None:
        if len(entry.output_token_ids) - entry.num_resumed_tokens < TOKENS_TO_CLEAR_SUSPICION:
            return False
        suspicion.crashes, suspicion.last_dead_owner = 0, None
    return True


class SuspectQuota:
    """Limits the suspects on each rank, during one assignment of orphans."""

    def __init__(self, owners: Iterable[int | None], max_per_rank: int, group_room: dict[str | None, int]) -> None:
        """`group_room` is how many more suspects of these groups may run."""
        self._counts, self._max_per_rank, self._group_room = Counter(owners), max_per_rank, group_room

    def eligible(self, entry: LedgerEntry[Any], targets: Sequence[int]) -> Sequence[int]:
        """Return the ranks that may take a request. A suspect waits until it is known if its last owner crashed."""
        if not entry.suspicion.crashes:
            return targets
        if entry.suspicion.last_dead_owner is not None or self._group_room.get(entry.suspicion.group, 1) <= 0:
            return ()
        return [rank for rank in targets if self._counts[rank] < self._max_per_rank]

    def take(self, entry: LedgerEntry[Any], owner: int) -> None:
        if entry.suspicion.crashes:
            self._counts[owner] += 1
            if entry.suspicion.group in self._group_room:
                self._group_room[entry.suspicion.group] -= 1


class Suspects:
    """Attributes crashes to requests."""

    def __init__(self, entries: Collection[LedgerEntry[Any]], candidates: Collection[LedgerEntry[Any]]) -> None:
        """Both are live views of the ledger. `candidates` includes each entry that `record_output` has not cleared."""
        self._entries, self._candidates = entries, candidates
        self._num_suspects = 0  # as of the last crash

    def attribute_crash(self, incarnation: int, crashed: bool) -> str | None:
        """Record whether a dead incarnation crashed or was killed. A later call may retract a crash.

        Return the request that caused the crash, if that is certain. The caller must fail it.
        """
        affected = {e.request_id: e.suspicion for e in self._candidates if e.suspicion.last_dead_owner == incarnation}
        for suspicion in affected.values():
            suspicion.last_dead_owner = None
            if crashed:
                suspicion.crashes, suspicion.last_crashed_owner = suspicion.crashes + 1, incarnation
        if not crashed:
            self._retract_crash(incarnation)
            return None
        self._num_suspects = sum(entry.suspicion.crashes > 0 for entry in self._candidates)
        max_crashes = max((suspicion.crashes for suspicion in affected.values()), default=0)
        if max_crashes < MAX_CRASHES:
            return None
        suspects = {request_id for request_id, suspicion in affected.items() if suspicion.crashes == max_crashes}
        is_certain = len(suspects) == 1
        for entry in self._candidates:
            if entry.request_id not in suspects and (is_certain or entry.request_id in affected):
                entry.suspicion.crashes = 0
        return suspects.pop() if is_certain else None

    def make_quota(self, num_ranks: int) -> SuspectQuota:
        suspects = [entry for entry in self._candidates if entry.suspicion.crashes]
        max_per_rank = math.ceil(self._num_suspects / (ISOLATION_ROUNDS * num_ranks))
        if any(entry.suspicion.crashes >= MAX_CRASHES for entry in suspects):
            max_per_rank = 1
        return SuspectQuota((entry.owner for entry in suspects), max_per_rank, self._find_group_room(suspects))

    def _find_group_room(self, suspects: Sequence[LedgerEntry[Any]]) -> dict[str | None, int]:
        """A group that was in several crashes may crash every rank that it gets, so it starts with one suspect.

        Each of its requests that runs well makes room for another.
        """
        crashes = Counter(group for group, _ in {(e.suspicion.group, e.suspicion.last_crashed_owner) for e in suspects})
        room: dict[str | None, int] = {group: 1 for group, count in crashes.items() if group and count > 1}
        for entry in self._entries if room else ():
            if (group := entry.suspicion.group) in room and entry.owner is not None:
                has_run_well = len(entry.output_token_ids) >= TOKENS_TO_CLEAR_SUSPICION
                room[group] += -1 if entry.suspicion.crashes else has_run_well
        return room

    def _retract_crash(self, incarnation: int) -> None:
        for suspicion in (entry.suspicion for entry in self._candidates) if self._num_suspects else ():
            if suspicion.crashes and suspicion.last_crashed_owner == incarnation:
                suspicion.crashes, suspicion.last_crashed_owner = suspicion.crashes - 1, None
