"""The ledger of in-flight requests: who owns each, and which tokens its client already has.

Pure: no engine, no clock. A token enters the ledger before it goes to the client, so whatever a client has seen is
here, and a request can go on elsewhere from exactly that point. What arrives from a rank that does not own the request
any more is dropped: its tokens would be delivered twice.

Each time a request gets an owner is an attempt, with an id of its own that the engines know it by. A rank that is given
a request which it had before, and may not have dropped yet, could not tell the two apart otherwise, and neither could
we.

A request may be what ends the ranks that compute it. A rank that crashes makes all its requests suspects, until each
has got its next token somewhere else. They are tried few at a time on each rank, so that the next crashes tell which of
them it was. That one is given up. A rank that was killed from outside makes nobody a suspect, nor does one whose GPU
has failed.
"""

from __future__ import annotations

import math
from array import array
from bisect import bisect_left, insort
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from itertools import count, islice
from operator import attrgetter
from typing import Generic, TypeVar

from elastic_daemon.frontend.requests.routing import RankLoads
from elastic_daemon.wire.engine_ids import retry_attempt_id

R = TypeVar("R")
"""The engine's request type; the ledger only keeps it for a later attempt."""

MAX_DEATHS = 5
"""Owners in a row that may die on a request before it gets a token, however they die. Deaths that have nothing to do
with a request do not come so often between two of its tokens."""

MAX_CRASHES = 2
"""Owners in a row that may crash on a request before it gets a token, when no other request was on all of them."""

TOKENS_TO_CLEAR_SUSPICION = 2
"""So many tokens from one owner clear a request of the crashes before: one of its prefill, one of a step after it."""

ISOLATION_ROUNDS = 4
"""With many suspects several are tried at once: so few that this many rounds are enough for all."""

_QUEUE_KEY = attrgetter("queue_key")


@dataclass(slots=True)
class LedgerEntry(Generic[R]):
    """One request.

    `owner` is the incarnation that computes it, None while it waits for one. `attempt_id`: what the owner calls it.
    `deaths`: owners that have died since it last got a token. `crashes`: owners that have crashed since one gave it
    `TOKENS_TO_CLEAR_SUSPICION`. `last_dead_owner`: the last owner that died, while it is not known how.
    `last_crashed_owner`: the last one that crashed. `num_resumed_tokens`: tokens that it had when it came to its owner.
    `last_token_time`: when its client last got tokens. `flows`: its owner has begun to give it tokens, and nothing is
    to be noted of the next ones but themselves. `prompt`: its length. `owed`: its part of its owner's backlog. `stays`:
    it waits for room where it is. `priority`: the lowest goes first, where ranks schedule by it. `adapter`: 0 for none.
    `number`: of its admission. `turn`: its place in its owner's queue, empty once it is taken to have a seat.

    `output` is no list: all ranks together may hold a hundred million tokens, which would take gigabytes, and seconds
    whenever Python looks for garbage.
    """

    request_id: str
    request: R
    owner: int | None
    attempt_id: str
    num_prompt_tokens: int = 0
    output_token_ids: array[int] = field(default_factory=lambda: array("i"))
    num_prefill_tokens: int = 0
    attempts: int = 1
    deaths: int = 0
    crashes: int = 0
    last_dead_owner: int | None = None
    last_crashed_owner: int | None = None
    num_resumed_tokens: int = 0
    last_token_time: float = 0.0
    fast_path: bool = False
    pinned: bool = False
    priority: int = 0
    lora_id: int = 0
    admission_index: int = 0
    queue_key: tuple[int, ...] = ()

    @property
    def num_tokens(self) -> int:
        return self.num_prompt_tokens + len(self.output_token_ids)


@dataclass(frozen=True)
class MigrationSummary:
    """What a change of membership did to the requests in flight. Those `given_up` have left the ledger."""

    kept: int
    replayed: tuple[str, ...]
    restarted: tuple[str, ...]
    given_up: tuple[str, ...] = ()

    @property
    def moved(self) -> tuple[str, ...]:
        return self.replayed + self.restarted


class Ledger(Generic[R]):
    """All requests between admission and their last token."""

    def __init__(self) -> None:
        self._entries: dict[str, LedgerEntry[R]] = {}
        self.attempts: dict[str, LedgerEntry[R]] = {}
        """By attempt id, those under way. To be read where a call for each token is too dear."""
        self.loads = RankLoads()
        self._queues: defaultdict[int, list[LedgerEntry[R]]] = defaultdict(list)  # by owner, in turn
        self._admission_counter = count()
        self._finished_tokens = 0  # of requests that are here no more
        self._num_suspects = 0  # requests, when the last crash became known

    @property
    def num_delivered_tokens(self) -> int:
        """Tokens of all requests so far."""
        return self._finished_tokens + sum(len(entry.output_token_ids) for entry in self._entries.values())

    def __len__(self) -> int:
        return len(self._entries)

    def __contains__(self, request_id: str) -> bool:
        return request_id in self._entries

    def __iter__(self) -> Iterator[str]:
        """The ids of all requests, oldest first."""
        return iter(tuple(self._entries))

    @property
    def entries(self) -> Iterable[LedgerEntry[R]]:
        """Oldest first."""
        return self._entries.values()

    def get(self, request_id: str) -> LedgerEntry[R] | None:
        return self._entries.get(request_id)

    def count_owned(self, incarnation: int) -> int:
        """Requests that this incarnation owns."""
        return self.loads[incarnation].requests

    def admit(
        self,
        request_id: str,
        request: R,
        owner: int,
        num_prompt_tokens: int = 0,
        pinned: bool = False,
        priority: int = 0,
        lora_id: int = 0,
    ) -> None:
        """Raises ValueError when a request of this id is in flight already."""
        if request_id in self._entries or request_id in self.attempts:
            raise ValueError(f"request {request_id} is in flight already")
        entry = self._entries[request_id] = LedgerEntry(
            request_id, request, None, request_id, num_prompt_tokens, pinned=pinned, priority=priority, lora_id=lora_id
        )
        entry.admission_index = next(self._admission_counter)
        self.mark_scheduled(owner)
        self._assign(entry, owner)
        if self.loads[owner].waiting:
            self._enqueue(entry, owner)

    def _assign(self, entry: LedgerEntry[R], owner: int) -> None:
        entry.owner, entry.num_prefill_tokens = owner, entry.num_tokens
        self.attempts[entry.attempt_id] = entry
        self.loads[owner].requests += 1
        self._update_backlog(entry, owner, 1)
        if entry.lora_id:
            self.loads[owner].update_lora_counts(
                entry.lora_id, 1, not entry.num_prefill_tokens, entry.num_prefill_tokens
            )

    def _unassign(self, entry: LedgerEntry[R]) -> None:
        assert entry.owner is not None
        del self.attempts[entry.attempt_id]
        self.loads[entry.owner].requests -= 1
        self._update_backlog(entry, entry.owner, -1)
        if entry.lora_id:
            self.loads[entry.owner].update_lora_counts(
                entry.lora_id, -1, 0 if entry.num_prefill_tokens else -1, -entry.num_prefill_tokens
            )
        self._dequeue(entry, entry.owner)

    def mark_scheduled(self, owner: int) -> None:
        """Note which requests a rank has begun to compute. It does not say so, but takes them in turn.

        To be called before it gets another: however urgent that is, it passes only those that still wait.
        """
        queue, burden = self._queues[owner], self.loads[owner]
        if queue and (seated := len(queue) - burden.waiting) > 0:
            for entry in list(islice((one for one in queue if one.lora_id not in burden.blocked_loras), seated)):
                self._dequeue(entry, owner)

    def _enqueue(self, entry: LedgerEntry[R], owner: int) -> None:
        """As ranks order theirs: answers that have begun lead, the short ones first."""
        entry.queue_key = (
            entry.priority,
            not entry.output_token_ids,
            entry.num_tokens if entry.output_token_ids else 0,
            entry.admission_index,
        )
        insort(self._queues[owner], entry, key=_QUEUE_KEY)

    def _dequeue(self, entry: LedgerEntry[R], owner: int) -> None:
        if entry.queue_key:
            queue = self._queues[owner]
            del queue[bisect_left(queue, entry.queue_key, key=_QUEUE_KEY)]
            entry.queue_key = ()

    def _update_backlog(self, entry: LedgerEntry[R], owner: int, sign: int) -> None:
        burden = self.loads[owner]
        burden.prefill_backlog += sign * entry.num_prefill_tokens
        if entry.num_prefill_tokens and entry.num_resumed_tokens:
            burden.resumed_prefills += sign
            burden.resumed_tokens += sign * entry.num_prefill_tokens
        elif entry.num_prefill_tokens:
            burden.new_prefills += sign

    def is_attempt_active(self, attempt_id: str) -> bool:
        """False once its request has ended, or was taken away from the owner of this attempt."""
        return attempt_id in self.attempts

    def record_tokens(
        self, attempt_id: str, incarnation: int, tokens: Sequence[int], finished: bool
    ) -> LedgerEntry[R] | None:
        """Record tokens of a step. Returns their request. None: not from its owner, drop them.

        While an entry `flows`, its owner's tokens may be put into `output` without this.
        """
        entry = self.attempts.get(attempt_id)
        if entry is None or entry.owner != incarnation:
            return None
        entry.output_token_ids.extend(tokens)
        if tokens:
            self._update_backlog(entry, incarnation, -1)
            self._dequeue(entry, incarnation)
            if entry.lora_id and entry.num_prefill_tokens:
                self.loads[incarnation].update_lora_counts(entry.lora_id, 0, 1, -entry.num_prefill_tokens)
            entry.deaths = entry.num_prefill_tokens = 0
        if (entry.crashes or entry.last_dead_owner is not None) and len(
            entry.output_token_ids
        ) - entry.num_resumed_tokens >= TOKENS_TO_CLEAR_SUSPICION:
            entry.crashes, entry.last_dead_owner = 0, None
        entry.fast_path = bool(tokens) and not entry.crashes and entry.last_dead_owner is None
        if finished:
            self.remove(entry.request_id)
        return entry

    def remove(self, request_id: str) -> LedgerEntry[R] | None:
        """The request ended: finished, aborted, or its client is gone. Returns its entry, None if there is none."""
        entry = self._entries.pop(request_id, None)
        if entry is not None:
            self._finished_tokens += len(entry.output_token_ids)
            if entry.owner is not None:
                self._unassign(entry)
        return entry

    def on_group_change(self) -> dict[str, float]:
        """What any request gets next comes from another group. Returns when each got its last tokens, if it has any."""
        for entry in self._entries.values():
            entry.fast_path = False
        return self.last_token_times(self._entries)

    def last_token_times(self, request_ids: Iterable[str]) -> dict[str, float]:
        """When the clients of these got their last tokens, if they have any."""
        return {rid: entry.last_token_time for rid in request_ids if (entry := self._entries[rid]).output_token_ids}

    def orphan_requests(self, incarnations: Iterable[int]) -> MigrationSummary:
        """These incarnations are dead: take all requests away from them.

        A request that none of its last `MAX_DEATHS` owners has survived is given up.
        """
        gone = set(incarnations)
        orphans = {rid: entry for rid, entry in self._entries.items() if entry.owner in gone}
        for entry in orphans.values():
            entry.deaths += 1
            entry.last_dead_owner = entry.owner
            self._orphan(entry)
        given_up = tuple(rid for rid, entry in orphans.items() if entry.deaths >= MAX_DEATHS)
        for request_id in given_up:
            self.remove(request_id)
            del orphans[request_id]
        for incarnation in gone:
            self.loads.pop(incarnation, None)
            self._queues.pop(incarnation, None)
        kept = sum(1 for entry in self._entries.values() if entry.owner is not None)
        replayed = tuple(rid for rid, entry in orphans.items() if entry.output_token_ids)
        restarted = tuple(rid for rid, entry in orphans.items() if not entry.output_token_ids)
        return MigrationSummary(kept, replayed, restarted, given_up)

    def attribute_crash(self, incarnation: int, crashed: bool) -> str | None:
        """It is known now how this dead incarnation ended: by a crash of its own, or killed from outside.

        A crash may be taken back by a later call. Returns the request that it crashed on, if that is certain. The
        caller has to end it.
        """
        fallen = {rid: entry for rid, entry in self._entries.items() if entry.last_dead_owner == incarnation}
        for entry in fallen.values():
            entry.last_dead_owner = None
            if crashed:
                entry.crashes, entry.last_crashed_owner = entry.crashes + 1, incarnation
        if crashed:
            self._num_suspects = sum(entry.crashes > 0 for entry in self._entries.values())
        else:
            self._clear_suspicion(incarnation)
        most = max((entry.crashes for entry in fallen.values()), default=0)
        if not crashed or most < MAX_CRASHES:
            return None
        suspects = [rid for rid, entry in fallen.items() if entry.crashes == most]
        cleared = fallen if len(suspects) > 1 else self._entries
        for request_id in cleared.keys() - set(suspects):
            cleared[request_id].crashes = 0
        return suspects[0] if len(suspects) == 1 else None

    def _clear_suspicion(self, incarnation: int) -> None:
        for entry in self._entries.values():
            if entry.crashes and entry.last_crashed_owner == incarnation:
                entry.crashes, entry.last_crashed_owner = entry.crashes - 1, None

    def withdraw(self, incarnation: int, keep_decoding: bool = False) -> tuple[str, ...]:
        """Take all requests away from an incarnation that lives. `keep_decoding`: it keeps those that it has given a
        token. Returns the ids of the attempts that it is to drop."""
        taken = [
            entry
            for entry in self.entries
            if entry.owner == incarnation and (entry.num_prefill_tokens or not keep_decoding)
        ]
        for entry in taken:
            self._orphan(entry)
        return tuple(entry.attempt_id for entry in taken)

    def _orphan(self, entry: LedgerEntry[R]) -> None:
        """It has no owner afterwards, whatever the last one still sends."""
        self._unassign(entry)
        entry.owner, entry.fast_path, entry.pinned = None, False, False

    def move(self, entry: LedgerEntry[R], owner: int) -> None:
        """From an incarnation that lives to one that has room for it."""
        self._orphan(entry)
        self.mark_scheduled(owner)
        self.start_attempt(entry.request_id, owner).pinned = True

    def orphans(self) -> list[str]:
        """Requests that wait for a new owner, oldest first."""
        return [rid for rid, entry in self._entries.items() if entry.owner is None]

    @property
    def has_orphans(self) -> bool:
        return len(self._entries) > len(self.attempts)

    def assign_orphans(self, targets: Sequence[int]) -> list[str]:
        """Give orphans to `takers`, the least burdened first. Returns those that have an owner now, each in its turn.

        Answers that have begun get their places first, and the longest of them before the others, which then even the
        work out. They are computed the other way round, so that most clients wait least.

        Suspects may have to wait until others have got a token, and until it is known how their last owner died.
        """
        suspects = [entry for entry in self._entries.values() if entry.crashes]
        tried = Counter(entry.owner for entry in suspects)
        at_once = math.ceil(self._num_suspects / (ISOLATION_ROUNDS * len(targets)))
        if any(entry.crashes >= MAX_CRASHES for entry in suspects):
            at_once = 1
        for taker in targets:
            self.mark_scheduled(taker)
        orphans = [self._entries[request_id] for request_id in self.orphans()]
        for entry in sorted(orphans, key=lambda entry: (not entry.output_token_ids, -entry.num_tokens)):
            able: Sequence[int] = targets
            if entry.crashes:
                able = [taker for taker in targets if tried[taker] < at_once] if entry.last_dead_owner is None else ()
            if able:
                owner = self.loads.pick_least_loaded(
                    able, entry.num_tokens, bool(entry.output_token_ids), entry.lora_id
                )
                tried[owner] += entry.crashes > 0
                self.start_attempt(entry.request_id, owner)
        orphans.sort(key=lambda entry: entry.num_tokens if entry.output_token_ids else math.inf)
        return [entry.request_id for entry in orphans if entry.owner is not None]

    def start_attempt(self, request_id: str, owner: int) -> LedgerEntry[R]:
        """Give an orphan to `owner`, as a new attempt."""
        entry = self._entries[request_id]
        assert entry.owner is None, "only an orphan can be adopted"
        entry.num_resumed_tokens = len(entry.output_token_ids)
        entry.attempts += 1
        entry.attempt_id = retry_attempt_id(request_id, entry.attempts)
        self._assign(entry, owner)
        self._enqueue(entry, owner)  # also where there is a seat: those adopted next may be sent before it
        return entry
