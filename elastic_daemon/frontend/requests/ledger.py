"""The request ledger: the owner of each request in flight, and the tokens that its client has received.

The ledger has no I/O and no clock. A token is recorded before it goes to the client, so a request can be replayed from
exactly that point. Outputs from a former owner are dropped, because their tokens would be delivered twice.

Each assignment to an owner is an attempt with its own id. A request may return to a rank that has not yet dropped its
earlier attempt, and neither side could otherwise distinguish the two.

A poison request crashes the ranks that compute it. After a crash, all of the rank's requests are suspects until they
get tokens elsewhere. Only a few suspects run on each rank at a time, so that further crashes isolate the culprit, which
is given up. An external kill or a GPU failure creates no suspects.
"""

from __future__ import annotations

import math
from array import array
from bisect import bisect_left, insort
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from itertools import count, islice
from operator import attrgetter
from typing import Generic, NamedTuple, TypeVar

from elastic_daemon.frontend.requests.prefix_index import PrefixIndex, PrefixKeys, match_prefix
from elastic_daemon.frontend.requests.routing import RESTORE_SPEEDUP, RankLoads
from elastic_daemon.wire.engine_ids import retry_attempt_id

R = TypeVar("R")
"""The engine's request type, which the ledger only stores for later attempts."""

MAX_DEATHS = 5
"""A request is given up when this many owners in a row die, for any reason, before it gets a token. Unrelated deaths do
not occur that often between two tokens."""

MAX_CRASHES = 2
"""A request is given up when this many owners in a row crash, and no other request was on all of them."""

TOKENS_TO_CLEAR_SUSPICION = 2
"""This many tokens from one owner clear a suspect: one from the prefill, and one from a decode step."""

ISOLATION_ROUNDS = 4
"""Each rank runs just enough suspects at once to try all of them in this many rounds."""

TOKENS_TO_CLEAR_STRIKE = 16
"""An overflow repeats at about the same position. Non-finite logits this many tokens later have another cause."""

_QUEUE_KEY = attrgetter("queue_key")


class Strike(NamedTuple):
    """`incarnation` computed non-finite logits after `num_output_tokens`, and a check found no corruption."""

    incarnation: int
    num_output_tokens: int


@dataclass(slots=True)
class LedgerEntry(Generic[R]):
    """One request in flight."""

    request_id: str
    request: R
    owner: int | None
    """The incarnation that computes the request, or None for an orphan."""
    attempt_id: str
    num_prompt_tokens: int = 0
    output_token_ids: array[int] = field(default_factory=lambda: array("i"))
    """Not a list: up to 100 million tokens in total would take gigabytes, and seconds per garbage collection."""
    num_prefill_tokens: int = 0
    """The request's part of its owner's prefill backlog, which is 0 once that owner has delivered a token."""
    attempts: int = 1
    deaths: int = 0  # of owners, since the last token
    crashes: int = 0  # of owners, since suspicion was last cleared
    last_dead_owner: int | None = None  # set until it is known whether that owner crashed
    last_crashed_owner: int | None = None
    num_resumed_tokens: int = 0  # output tokens at the start of this attempt
    last_token_time: float = 0.0
    fast_path: bool = False  # further tokens need no bookkeeping besides being appended
    pinned: bool = False  # exempt from rebalancing
    priority: int = 0  # lowest first, under priority scheduling
    lora_id: int = 0  # 0 without an adapter
    admission_index: int = 0
    admission_epoch: int = 0  # after a later loss, it keeps the blocks that new requests no longer get
    queue_key: tuple[int, ...] = ()  # the position in the owner's queue; empty once presumed scheduled
    prefix: PrefixKeys | None = None  # None without prefix caching
    num_cached_tokens: int = 0  # expected in the owner's prefix cache at the start of this attempt
    added_keys: Sequence[int] = ()  # the keys that this attempt added to the owner's prefix index
    pool_nodes: frozenset[str] = frozenset()  # the nodes whose KV pool has blocks from its earlier owners
    is_restoring: bool = False  # its owner is expected to load it from the KV pool, and has delivered no token yet
    moved_from: int | None = None  # the lost or draining incarnation that it left, until its next token
    strike: Strike | None = None

    @property
    def has_strike(self) -> bool:
        """True until it is well past its last strike. Meanwhile, its attempts avoid that rank and all cached blocks."""
        strike = self.strike
        return strike is not None and len(self.output_token_ids) < strike.num_output_tokens + TOKENS_TO_CLEAR_STRIKE

    @property
    def num_tokens(self) -> int:
        return self.num_prompt_tokens + len(self.output_token_ids)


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


class Ledger(Generic[R]):
    """All requests between admission and their last token."""

    def __init__(self, min_pooled_tokens: int = 0) -> None:
        """Requests shorter than `min_pooled_tokens` bypass the KV pool."""
        self._min_pooled_tokens = min_pooled_tokens
        self._entries: dict[str, LedgerEntry[R]] = {}
        self.attempts: dict[str, LedgerEntry[R]] = {}
        """The active attempts by id. Public, because a method call per token would be too slow."""
        self._suspended: set[str] = set()  # requests without an owner that must not get one yet
        self.on_removed: Callable[[LedgerEntry[R]], None] = lambda _: None
        self.loads = RankLoads()
        self._queues: defaultdict[int, list[LedgerEntry[R]]] = defaultdict(list)  # by owner, sorted by `queue_key`
        self._admission_counter = count()
        self._finished_tokens = 0  # of removed requests
        self._num_suspects = 0  # as of the last crash

    @property
    def num_delivered_tokens(self) -> int:
        """The total number of tokens delivered since startup."""
        return self._finished_tokens + sum(len(entry.output_token_ids) for entry in self._entries.values())

    @property
    def num_resuming(self) -> int:
        """The number of requests that left a lost or draining rank, and have had no token since."""
        return sum(entry.moved_from is not None for entry in self._entries.values())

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
    ) -> None:
        """Add a request. Raise ValueError if its id is already in flight."""
        if request_id in self._entries or request_id in self.attempts:
            raise ValueError(f"request {request_id} is already in flight")
        entry = self._entries[request_id] = LedgerEntry(
            request_id, request, None, request_id, num_prompt_tokens, pinned=pinned, priority=priority, lora_id=lora_id
        )
        entry.admission_index, entry.admission_epoch = next(self._admission_counter), epoch
        if prefix is not None:
            entry.prefix, prefix.output = prefix, entry.output_token_ids
        self.mark_scheduled(owner)
        self._assign(entry, owner)
        if self.loads[owner].waiting:
            self._enqueue(entry, owner)

    def _assign(self, entry: LedgerEntry[R], owner: int) -> None:
        entry.owner, entry.num_prefill_tokens = owner, entry.num_tokens
        self.attempts[entry.attempt_id] = entry
        load, entry.num_cached_tokens = self.loads[owner], 0
        if entry.prefix is not None:  # index the prompt at once: the rank will have it before it runs a later request
            if not entry.has_strike:
                entry.num_cached_tokens = match_prefix(entry.prefix, {owner: load.prefixes}).tokens
            entry.added_keys = load.cache_prefix(entry.prefix)
        # Without an output token, it is unknown how far the prefill got.
        entry.is_restoring = bool(entry.output_token_ids) and load.is_on(entry.pool_nodes) and not entry.has_strike
        if entry.is_restoring:
            entry.num_cached_tokens = entry.num_tokens - (entry.num_tokens - entry.num_cached_tokens) // RESTORE_SPEEDUP
        self._update_load(entry, owner, 1)

    def _unassign(self, entry: LedgerEntry[R]) -> None:
        assert entry.owner is not None
        del self.attempts[entry.attempt_id]
        if entry.prefix is not None:
            load = self.loads[entry.owner]
            if not entry.num_prefill_tokens:  # the output is part of the next turn's prompt
                load.cache_prefix(entry.prefix)
            elif entry.queue_key:  # it never ran here
                load.prefixes.discard(entry.added_keys)
        self._update_load(entry, entry.owner, -1)
        self._dequeue(entry, entry.owner)

    def on_prefix_cache_reset(self, incarnation: int) -> None:
        """Forget a rank's cached prefixes, except those of its current requests, which it computes afterwards."""
        load = self.loads[incarnation]
        load.prefixes = PrefixIndex()
        for entry in self._entries.values():
            if entry.owner == incarnation and entry.prefix is not None:
                entry.added_keys = load.cache_prefix(entry.prefix)

    def on_caches_dropped(self) -> None:
        """Forget the cached prefixes of all ranks, and the blocks in the KV pool."""
        for incarnation in self.loads:
            self.on_prefix_cache_reset(incarnation)
        for entry in self._entries.values():
            entry.pool_nodes, entry.is_restoring = frozenset(), False

    def route(self, entry: LedgerEntry[R], targets: Sequence[int]) -> int:
        """Return the best of `targets` for a request that moves."""
        request = entry.num_tokens, bool(entry.output_token_ids), entry.lora_id
        if entry.strike is not None and entry.has_strike:
            others = [target for target in targets if target != entry.strike.incarnation]
            return self.loads.pick_least_loaded(others or targets, *request)
        if nodes := self._find_pool_nodes(entry):
            targets = self.loads.prefer_nodes(targets, nodes, *request)
        return self.loads.route(targets, *request, entry.prefix)

    def _find_pool_nodes(self, entry: LedgerEntry[R]) -> frozenset[str]:
        """Return the nodes whose KV pool presumably has most of a request's blocks."""
        if entry.owner is None or entry.num_tokens < self._min_pooled_tokens:
            return entry.pool_nodes
        nodes = self.loads[entry.owner].pool_nodes
        if not entry.num_prefill_tokens:
            return frozenset(nodes)
        return entry.pool_nodes or frozenset(() if entry.queue_key else nodes)

    def _update_load(self, entry: LedgerEntry[R], owner: int, sign: int) -> None:
        load, backlog = self.loads[owner], entry.num_prefill_tokens
        load.requests += sign
        self._update_backlog(entry, owner, sign)
        if entry.lora_id:
            load.update_lora_counts(entry.lora_id, sign, 0 if backlog else sign, sign * backlog)

    def _update_backlog(self, entry: LedgerEntry[R], owner: int, sign: int) -> None:
        load = self.loads[owner]
        load.prefill_backlog += sign * entry.num_prefill_tokens
        if entry.num_prefill_tokens:
            load.cached_backlog += sign * entry.num_cached_tokens
        if entry.num_prefill_tokens and entry.num_resumed_tokens:
            load.resumed_prefills += sign
            load.resumed_tokens += sign * entry.num_prefill_tokens
        elif entry.num_prefill_tokens:
            load.new_prefills += sign

    def mark_scheduled(self, owner: int) -> None:
        """Dequeue the requests that a rank has presumably scheduled. It does not report them, but goes in queue order.

        Call this before assigning another request, which can overtake only those that are still waiting.
        """
        queue, load = self._queues[owner], self.loads[owner]
        if queue and (scheduled := len(queue) - load.waiting) > 0:
            for entry in list(islice((entry for entry in queue if entry.lora_id not in load.blocked_loras), scheduled)):
                self._dequeue(entry, owner)

    def _enqueue(self, entry: LedgerEntry[R], owner: int) -> None:
        """Queue a request in the rank's own order: by priority, then resumed requests first, shortest first."""
        resumed = bool(entry.output_token_ids)
        entry.queue_key = entry.priority, not resumed, entry.num_tokens if resumed else 0, entry.admission_index
        insort(self._queues[owner], entry, key=_QUEUE_KEY)

    def _dequeue(self, entry: LedgerEntry[R], owner: int) -> None:
        if entry.queue_key:
            queue = self._queues[owner]
            del queue[bisect_left(queue, entry.queue_key, key=_QUEUE_KEY)]
            entry.queue_key = ()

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
            self._update_backlog(entry, incarnation, -1)
            self._dequeue(entry, incarnation)
            if entry.lora_id and entry.num_prefill_tokens:
                self.loads[incarnation].update_lora_counts(entry.lora_id, 0, 1, -entry.num_prefill_tokens)
            entry.deaths = entry.num_prefill_tokens = 0
            entry.is_restoring = False
        is_suspect = entry.crashes or entry.last_dead_owner is not None
        if is_suspect and len(entry.output_token_ids) - entry.num_resumed_tokens >= TOKENS_TO_CLEAR_SUSPICION:
            entry.crashes, entry.last_dead_owner = 0, None
        entry.fast_path = bool(tokens) and not entry.crashes and entry.last_dead_owner is None
        if finished:
            self.remove(entry.request_id)
        return entry

    def remove(self, request_id: str) -> LedgerEntry[R] | None:
        """Remove a finished or aborted request, and return its entry if it exists."""
        entry = self._entries.pop(request_id, None)
        if entry is not None:
            self.on_removed(entry)
            self._suspended.discard(request_id)
            self._finished_tokens += len(entry.output_token_ids)
            if entry.owner is not None:
                self._unassign(entry)
        return entry

    def on_group_change(self) -> dict[str, float]:
        """Take all requests off the fast path, so that their token gaps are measured, and return `last_token_times`."""
        for entry in self._entries.values():
            entry.fast_path = False
        return self.last_token_times(self._entries)

    def last_token_times(self, request_ids: Iterable[str]) -> dict[str, float]:
        """Return when each of these requests last got a token, omitting those without tokens."""
        return {rid: entry.last_token_time for rid in request_ids if (entry := self._entries[rid]).output_token_ids}

    def orphan_requests(self, incarnations: Iterable[int]) -> MigrationSummary:
        """Orphan the requests of dead incarnations, and give up those that have reached `MAX_DEATHS`."""
        gone = set(incarnations)
        orphans = {rid: entry for rid, entry in self._entries.items() if entry.owner in gone}
        for entry in orphans.values():
            entry.deaths += 1
            entry.last_dead_owner = entry.moved_from = entry.owner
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
        """Record whether a dead incarnation crashed or was killed. A later call may retract a crash.

        Return the request that caused the crash, if that is certain. The caller must fail it.
        """
        affected = {rid: entry for rid, entry in self._entries.items() if entry.last_dead_owner == incarnation}
        for entry in affected.values():
            entry.last_dead_owner = None
            if crashed:
                entry.crashes, entry.last_crashed_owner = entry.crashes + 1, incarnation
        if not crashed:
            self._clear_suspicion(incarnation)
            return None
        self._num_suspects = sum(entry.crashes > 0 for entry in self._entries.values())
        max_crashes = max((entry.crashes for entry in affected.values()), default=0)
        if max_crashes < MAX_CRASHES:
            return None
        suspects = [rid for rid, entry in affected.items() if entry.crashes == max_crashes]
        cleared = affected if len(suspects) > 1 else self._entries
        for request_id in cleared.keys() - set(suspects):
            cleared[request_id].crashes = 0
        return suspects[0] if len(suspects) == 1 else None

    def _clear_suspicion(self, incarnation: int) -> None:
        for entry in self._entries.values():
            if entry.crashes and entry.last_crashed_owner == incarnation:
                entry.crashes, entry.last_crashed_owner = entry.crashes - 1, None

    def withdraw(self, incarnation: int, keep_decoding: bool = False) -> tuple[str, ...]:
        """Orphan a live incarnation's requests, and return the attempt ids that it must abort.

        With `keep_decoding`, it keeps the requests for which it has delivered a token.
        """
        owned = (entry for entry in self.entries if entry.owner == incarnation)
        withdrawn = [entry for entry in owned if entry.num_prefill_tokens or not keep_decoding]
        for entry in withdrawn:
            entry.moved_from = incarnation
            self._orphan(entry)
        return tuple(entry.attempt_id for entry in withdrawn)

    def _orphan(self, entry: LedgerEntry[R]) -> None:
        entry.pool_nodes = self._find_pool_nodes(entry)
        self._unassign(entry)
        entry.owner, entry.fast_path, entry.pinned, entry.is_restoring = None, False, False, False

    def suspend(self, entry: LedgerEntry[R]) -> None:
        """Keep a request without an owner until `unsuspend`. Its owner has ended the attempt and evicted its blocks."""
        assert entry.owner is not None
        prefixes, prefix, entry.prefix = self.loads[entry.owner].prefixes, entry.prefix, None  # do not index its output
        prefixes.discard(entry.added_keys)
        self._orphan(entry)
        entry.prefix, entry.pool_nodes, entry.moved_from = prefix, frozenset(), None
        self._suspended.add(entry.request_id)

    def unsuspend(self, entry: LedgerEntry[R]) -> None:
        """Make a suspended request an orphan."""
        self._suspended.remove(entry.request_id)

    def move(self, entry: LedgerEntry[R], owner: int) -> None:
        """Move a request from a live incarnation to `owner`, and pin it there."""
        self._orphan(entry)
        self.mark_scheduled(owner)
        self.start_attempt(entry.request_id, owner).pinned = True

    def orphans(self) -> list[str]:
        """Return the requests that need an owner, oldest first."""
        return [rid for rid, entry in self._entries.items() if entry.owner is None and rid not in self._suspended]

    @property
    def has_orphans(self) -> bool:
        return len(self._entries) > len(self.attempts) + len(self._suspended)

    def assign_orphans(self, targets: Sequence[int]) -> list[str]:
        """Assign orphans to the best `targets`, and return the assigned ids in sending order.

        Resumed requests are placed first, longest first, so that short ones even out the load. They are sent shortest
        first, which minimizes the wait for most clients. A suspect stays an orphan while other suspects occupy the
        ranks, or until it is known whether its last owner crashed.
        """
        suspects = [entry for entry in self._entries.values() if entry.crashes]
        suspects_by_owner = Counter(entry.owner for entry in suspects)
        max_suspects = math.ceil(self._num_suspects / (ISOLATION_ROUNDS * len(targets)))
        if any(entry.crashes >= MAX_CRASHES for entry in suspects):
            max_suspects = 1
        for target in targets:
            self.mark_scheduled(target)
        orphans = [self._entries[request_id] for request_id in self.orphans()]
        for entry in sorted(orphans, key=lambda entry: (not entry.output_token_ids, -entry.num_tokens)):
            if entry.crashes and entry.last_dead_owner is not None:
                continue
            eligible = (
                [rank for rank in targets if suspects_by_owner[rank] < max_suspects] if entry.crashes else targets
            )
            if eligible:
                owner = self.route(entry, eligible)
                suspects_by_owner[owner] += entry.crashes > 0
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
        self._enqueue(entry, owner)  # even with a free batch slot: requests assigned later may be sent earlier
        return entry
