"""The request ledger: the owner of each request in flight, and the tokens that its client has received.

The ledger has no I/O and no clock. A token is recorded before it goes to the client, so a request can be replayed from
exactly that point. Outputs from a former owner are dropped, because their tokens would be delivered twice.

Each assignment to an owner is an attempt with its own id. A request may return to a rank that has not yet dropped its
earlier attempt, and neither side could otherwise distinguish the two.

The ledger reports each change of owner to `rank_queues.py` and `cache_tracker.py`, whose estimates decide the routing,
and each lost owner to `poison.py`.
"""

import math
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from itertools import count, groupby

from elastic_daemon.frontend.requests import distrust, poison
from elastic_daemon.frontend.requests.cache_tracker import CacheTracker
from elastic_daemon.frontend.requests.ledger_entry import CachedBlocks, LedgerEntry, LoadShare
from elastic_daemon.frontend.requests.origin import Origin
from elastic_daemon.frontend.requests.prefix_index import PrefixKeys
from elastic_daemon.frontend.requests.rank_queues import RankQueues
from elastic_daemon.frontend.requests.routing import LoadOrder, RankLoads
from elastic_daemon.wire.engine_ids import retry_attempt_id

EARLIER_FRONTEND = -1
"""Stands for an incarnation in the `moved_from` of a request that a gateway has resumed."""


@dataclass(frozen=True)
class MigrationSummary:
    """The effect of a rank loss on the requests in flight. Those `given_up` have left the ledger."""

    kept: int
    replayed: tuple[str, ...]
    restarted: tuple[str, ...]
    given_up: tuple[str, ...] = ()

    @property
    def moved(self) -> tuple[str, ...]:
        return self.replayed + self.restarted


class Ledger[R]:
    """All requests between admission and their last token."""

    def __init__(
        self, min_pooled_tokens: int = 0, on_removed: Callable[[LedgerEntry[R]], None] = lambda _: None
    ) -> None:
        """Requests shorter than `min_pooled_tokens` bypass the KV pool."""
        self._on_removed = on_removed
        self._entries: dict[str, LedgerEntry[R]] = {}
        self.attempts: dict[str, LedgerEntry[R]] = {}
        """The active attempts by id. Public, because a method call per token would be too slow."""
        self._suspended: set[str] = set()  # requests without an owner that must not get one yet
        self._off_fast_path: dict[str, LedgerEntry[R]] = {}
        """Includes all that wait, have moved or are suspects. A recovery looks at these, and not at every request."""
        self._admission_counter = count()
        self.count_by_origin: Counter[Origin] = Counter()
        self.loads = RankLoads()
        self.queues = RankQueues(self.loads)
        self.caches = CacheTracker(self._entries.values(), self.loads, min_pooled_tokens)
        self.suspects = poison.Suspects(self._entries.values(), self._off_fast_path.values())

    @property
    def num_resuming(self) -> int:
        """The number of requests that left a lost or draining rank, and have had no token since."""
        return sum(entry.moved_from is not None for entry in self._off_fast_path.values())

    @property
    def num_suspended(self) -> int:
        return len(self._suspended)

    def __len__(self) -> int:
        return len(self._entries)

    def __contains__(self, request_id: str) -> bool:
        return request_id in self._entries

    def __iter__(self) -> Iterator[str]:
        """Iterate over a snapshot of the request ids, oldest first."""
        return iter(tuple(self._entries))

    @property
    def entries(self) -> Iterable[LedgerEntry[R]]:
        """All entries, oldest first."""
        return self._entries.values()

    @property
    def unanswered(self) -> Iterable[LedgerEntry[R]]:
        """The entries without any token."""
        return (entry for entry in self._off_fast_path.values() if not entry.output_token_ids)

    def get(self, request_id: str) -> LedgerEntry[R] | None:
        return self._entries.get(request_id)

    def count_owned(self, incarnation: int) -> int:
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
        prefix: PrefixKeys | None = None,
        epoch: int = 0,
        output_token_ids: Sequence[int] = (),
        origin: Origin = Origin.CLIENT,
    ) -> LedgerEntry[R]:
        """Add a request, whose client may already have `output_token_ids`. Raise ValueError if its id is in flight."""
        if request_id in self._entries or request_id in self.attempts:
            raise ValueError(f"request {request_id} is already in flight")
        share = LoadShare(priority, lora_id, next(self._admission_counter))
        entry = self._entries[request_id] = self._off_fast_path[request_id] = LedgerEntry(
            request_id, request, None, request_id, num_prompt_tokens, epoch, pinned, share, CachedBlocks(prefix)
        )
        entry.origin = origin
        self.count_by_origin[origin] += 1
        entry.output_token_ids.extend(output_token_ids)
        entry.num_resumed_tokens = len(output_token_ids)
        if output_token_ids:
            entry.moved_from = EARLIER_FRONTEND
        if prefix is not None:
            prefix.output = entry.output_token_ids
        self.queues.mark_scheduled(owner)
        self._assign(entry, owner)
        if self.loads[owner].waiting:
            self.queues.enqueue(entry, owner)
        return entry

    def _assign(self, entry: LedgerEntry[R], owner: int) -> None:
        entry.owner = owner
        self.attempts[entry.attempt_id] = entry
        self.caches.on_attempt_start(entry, owner)
        self.queues.add(entry, owner)

    def _unassign(self, entry: LedgerEntry[R], owner: int) -> None:
        del self.attempts[entry.attempt_id]
        self.queues.remove(entry, owner)

    def route(self, entry: LedgerEntry[R], targets: Sequence[int]) -> int:
        """Return the best of `targets` for a request that moves."""
        request = entry.num_tokens, bool(entry.output_token_ids), entry.load.lora_id
        if entry.strike is not None and entry.has_strike:
            others = [target for target in targets if target != entry.strike.incarnation]
            return self.loads.pick_least_loaded(others or targets, *request)
        if nodes := self.caches.find_pool_nodes(entry):
            targets = self.loads.prefer_nodes(targets, nodes, *request)
        return self.loads.route(targets, *request, entry.cache.prefix)

    def is_attempt_active(self, attempt_id: str) -> bool:
        return attempt_id in self.attempts

    def record_tokens(
        self, attempt_id: str, incarnation: int, tokens: Sequence[int], finished: bool
    ) -> LedgerEntry[R] | None:
        """Record a step's tokens and return the entry, or None if they are not from its owner and must be dropped.

        While an entry has `fast_path` set, the caller may append to `output_token_ids` directly.
        """
        entry = self.attempts.get(attempt_id)
        if entry is None or entry.owner != incarnation:
            return None
        entry.output_token_ids.extend(tokens)
        if tokens:
            self.queues.on_token(entry, incarnation)
            entry.cache.is_restoring = False
        has_tokens = bool(tokens)
        entry.fast_path = poison.record_output(entry, has_tokens) and has_tokens and not distrust.is_unconfirmed(entry)
        if entry.fast_path:
            self._off_fast_path.pop(entry.request_id, None)
        else:
            self._off_fast_path[entry.request_id] = entry
        if finished:
            entry.suspicion.crashes = 0
            self.remove(entry.request_id)
        return entry

    def remove(self, request_id: str) -> LedgerEntry[R] | None:
        """Remove a finished or aborted request, and return its entry if it exists."""
        entry = self._entries.pop(request_id, None)
        if entry is not None:
            self._on_removed(entry)
            self._suspended.discard(request_id)
            self._off_fast_path.pop(request_id, None)
            self.count_by_origin[entry.origin] -= 1
            if entry.owner is not None:
                self.caches.on_attempt_end(entry, entry.owner)
                self._unassign(entry, entry.owner)
        return entry

    def orphan_requests(self, incarnations: Iterable[int]) -> MigrationSummary:
        """Orphan the requests of dead incarnations, and give up those that have lost too many owners."""
        gone = set(incarnations)
        orphans = {rid: entry for rid, entry in self._entries.items() if entry.owner in gone}
        given_up = tuple(rid for rid, entry in orphans.items() if poison.record_death(entry))
        for entry in orphans.values():
            entry.moved_from = entry.owner
            self.caches.on_owner_lost(entry)
            self._release(entry)
        for request_id in given_up:
            self.remove(request_id)
            del orphans[request_id]
        for incarnation in gone:
            self.queues.on_rank_lost(incarnation)
        replayed = tuple(rid for rid, entry in orphans.items() if entry.output_token_ids)
        restarted = tuple(rid for rid, entry in orphans.items() if not entry.output_token_ids)
        return MigrationSummary(len(self.attempts), replayed, restarted, given_up)

    def withdraw(self, incarnation: int, keep_decoding: bool = False) -> tuple[str, ...]:
        """Orphan a live incarnation's requests, and return the attempt ids that it must abort.

        With `keep_decoding`, it keeps the requests for which it has delivered a token.
        """
        owned = (entry for entry in self.entries if entry.owner == incarnation)
        withdrawn = [entry for entry in owned if entry.load.num_prefill_tokens or not keep_decoding]
        for entry in withdrawn:
            entry.moved_from = incarnation
            self._orphan(entry)
        return tuple(entry.attempt_id for entry in withdrawn)

    def withdraw_all(self) -> dict[int, list[str]]:
        """Orphan all requests, so that outputs on their way are dropped. Return the attempt ids to abort, by owner."""
        attempts: dict[int, list[str]] = {}
        for entry in self.entries:
            if entry.owner is not None:
                attempts.setdefault(entry.owner, []).append(entry.attempt_id)
                self._orphan(entry, evicted=True)
        return attempts

    def _orphan(self, entry: LedgerEntry[R], *, evicted: bool = False) -> None:
        assert entry.owner is not None
        if evicted:
            self.caches.on_eviction(entry, entry.owner)
        else:
            self.caches.on_move(entry, entry.owner)
        self._release(entry)

    def _release(self, entry: LedgerEntry[R]) -> None:
        assert entry.owner is not None
        self._unassign(entry, entry.owner)
        entry.owner, entry.fast_path, entry.pinned = None, False, False
        self._off_fast_path[entry.request_id] = entry

    def suspend(self, entry: LedgerEntry[R]) -> None:
        """Keep a request without an owner until `unsuspend`. Its owner has ended the attempt and evicted its blocks."""
        self._orphan(entry, evicted=True)
        entry.moved_from = None
        self._suspended.add(entry.request_id)

    def unsuspend(self, entry: LedgerEntry[R]) -> None:
        """Make a suspended request an orphan."""
        self._suspended.remove(entry.request_id)

    def move(self, entry: LedgerEntry[R], owner: int) -> None:
        """Move a request from a live incarnation to `owner`, and pin it there."""
        self._orphan(entry)
        self.queues.mark_scheduled(owner)
        self.start_attempt(entry.request_id, owner).pinned = True

    def orphans(self) -> list[str]:
        """Return the requests that need an owner, oldest first."""
        orphans = [e for rid, e in self._off_fast_path.items() if e.owner is None and rid not in self._suspended]
        return [entry.request_id for entry in sorted(orphans, key=lambda entry: entry.load.admission_index)]

    @property
    def has_orphans(self) -> bool:
        return len(self._entries) > len(self.attempts) + len(self._suspended)

    def assign_orphans(self, targets: Sequence[int]) -> list[str]:
        """Assign orphans to the best `targets`, and return the assigned ids in sending order.

        Resumed requests are placed first, longest first, so that short ones even out the load. They are sent shortest
        first, which minimizes the wait for most clients. A suspect stays an orphan while other suspects occupy the
        ranks, or until it is known whether its last owner crashed.
        """
        quota = self.suspects.make_quota(len(targets))
        for target in targets:
            self.queues.mark_scheduled(target)
        orphans = [self._entries[request_id] for request_id in self.orphans()]
        by_length = sorted(orphans, key=lambda entry: (not entry.output_token_ids, -entry.num_tokens))
        for resumed, entries in groupby(by_length, key=lambda entry: bool(entry.output_token_ids)):
            order = LoadOrder(self.loads, targets, resumed)
            for entry in entries:
                if eligible := quota.eligible(entry, targets):
                    is_particular = entry.suspicion.crashes or entry.strike or entry.load.lora_id
                    cache = entry.cache
                    owner = None if is_particular else order.pick(entry.num_tokens, cache.prefix, cache.pool_nodes)
                    owner = self.route(entry, eligible) if owner is None else owner
                    quota.take(entry, owner)
                    self.start_attempt(entry.request_id, owner)
        orphans.sort(key=lambda entry: entry.num_tokens if entry.output_token_ids else math.inf)
        return [entry.request_id for entry in orphans if entry.owner is not None]

    def start_attempt(self, request_id: str, owner: int) -> LedgerEntry[R]:
        """Assign an orphan to `owner` as a new attempt."""
        entry = self._entries[request_id]
        assert entry.owner is None, "only an orphan can be adopted"
        entry.num_resumed_tokens = len(entry.output_token_ids)
        entry.pinned = entry.has_strike  # rebalancing could return it to the rank that it avoids
        entry.attempts += 1
        entry.attempt_id = retry_attempt_id(request_id, entry.attempts)
        self._assign(entry, owner)
        self.queues.enqueue(entry, owner)  # even with a free batch slot: requests assigned later may be sent earlier
        return entry
