"""Moves requests to ranks with free capacity, for load balancing and for drains.

A request is routed on arrival, and may then wait while another rank is idle, especially one that has just joined. Ranks
do not report which requests are waiting; the front end infers it from batch slots, LoRA slots, KV cache use and
delivered tokens. A drain also waits for capacity, because a stream that moves to a full rank would stall.
"""

from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from functools import cache
from typing import Any

from elastic_daemon.frontend.requests.ledger import Ledger
from elastic_daemon.frontend.requests.ledger_entry import LedgerEntry
from elastic_daemon.frontend.requests.routing import RankLoad
from elastic_daemon.wire.frontend_messages import Membership

PREEMPTION_LAG_S = 1.0
"""A request whose last token is this much older than its rank's latest is presumed preempted."""

MAX_RESTORE_WAIT_S = 2.0
"""How long a drain waits for its requests to load their KV blocks. The regroup that follows would restart the loads."""

MAX_MOVES_PER_PASS = 256
"""No client gets a token during a pass, and a new rank may have capacity for thousands of requests."""


@dataclass(frozen=True)
class RequestMove:
    """A request has moved, and `previous_owner` must abort `attempt_id`."""

    request_id: str
    attempt_id: str
    previous_owner: int


def rebalance_waiting(ledger: Ledger[Any], targets: Sequence[int]) -> list[RequestMove]:
    """Move waiting requests to `targets` with free capacity: by priority, then resumed ones first, then oldest first.

    Each request moves at most once, because capacity is only an estimate.
    """
    sources = [target for target in targets if ledger.loads[target].waiting]
    destinations = [target for target in targets if ledger.loads[target].free_tokens] if sources else []
    if not destinations:
        return []
    for source in sources:
        ledger.queues.mark_scheduled(source)
    owned: dict[int | None, list[LedgerEntry[Any]]] = {source: [] for source in sources}
    for entry in ledger.entries:
        if entry.owner in owned:
            owned[entry.owner].append(entry)
    max_free = max(ledger.loads[target].free_tokens for target in destinations)
    waiting = (entry for source in sources for entry in _find_waiting(owned[source], ledger.loads[source]))
    movable = {entry.request_id for entry in waiting if not entry.pinned and entry.num_tokens <= max_free}
    if not movable:
        return []
    candidates = sorted((entry for entry in ledger.entries if entry.request_id in movable), key=_priority_key)

    def is_still_waiting(entry: LedgerEntry[Any]) -> bool:
        """Check again, because earlier moves may have freed capacity on the entry's rank."""
        assert entry.owner is not None
        load = ledger.loads[entry.owner]
        return entry.load.lora_id in load.blocked_loras or load.unscheduled > 0

    return list(_move_to_free_ranks(ledger, filter(is_still_waiting, candidates), destinations))


def migrate_from_draining(ledger: Ledger[Any], draining: Collection[int], targets: Sequence[int]) -> list[RequestMove]:
    """Move decoding requests off `draining` ranks while `targets` have capacity.

    As after a rank loss, the longest are placed first and sent last.
    """
    decoding = (entry for entry in ledger.entries if entry.owner in draining and entry.output_token_ids)
    moves = list(_move_to_free_ranks(ledger, sorted(decoding, key=lambda entry: -entry.num_tokens), targets))
    for move in moves:
        entry = ledger.get(move.request_id)
        assert entry is not None
        entry.moved_from = move.previous_owner
    return moves[::-1]


def is_restoring_from(ledger: Ledger[Any], draining: Collection[int]) -> bool:
    """Return True while requests that left the `draining` ranks load their KV blocks, or are about to."""
    moved = (entry for entry in ledger.entries if entry.moved_from in draining)
    return any(entry.cache.is_restoring or (entry.owner is None and entry.cache.pool_nodes) for entry in moved)


def _priority_key(entry: LedgerEntry[Any]) -> tuple[int, bool]:
    return entry.load.priority, not entry.output_token_ids


def _find_waiting(entries: Sequence[LedgerEntry[Any]], load: RankLoad) -> list[LedgerEntry[Any]]:
    """Infer a rank's waiting requests: all without a LoRA slot, and the tail of the queue among the others."""
    preempted_before = max(entry.last_token_time for entry in entries) - PREEMPTION_LAG_S
    silent = [entry for entry in entries if entry.load.num_prefill_tokens or entry.last_token_time < preempted_before]
    is_cache_full, count = load.is_kv_cache_full, load.unscheduled

    def queue_position(entry: LedgerEntry[Any]) -> tuple[bool, tuple[int, ...]]:
        """A preempted request is at the head of the queue, and runs again as soon as there are free blocks."""
        is_queued = bool(entry.load.queue_key) if entry.load.num_prefill_tokens else is_cache_full
        return is_queued, entry.load.queue_key or _priority_key(entry)

    queue = sorted((entry for entry in silent if entry.load.lora_id not in load.blocked_loras), key=queue_position)
    return [entry for entry in silent if entry.load.lora_id in load.blocked_loras] + (queue[-count:] if count else [])


def _move_to_free_ranks(
    ledger: Ledger[Any], entries: Iterable[LedgerEntry[Any]], targets: Sequence[int]
) -> Iterator[RequestMove]:
    loads = ledger.loads
    free = {target: loads[target].free_tokens for target in targets}
    max_free, moves_left = max(free.values()), MAX_MOVES_PER_PASS
    with_suspects = {entry.owner for entry in ledger.entries if entry.suspicion.crashes}

    @cache  # until the next move: thousands of requests may wait for a LoRA slot that no rank has
    def accepting(lora_id: int, resumed: bool) -> list[int]:
        return [rank for rank in free if free[rank] and not (lora_id and loads[rank].lora_penalty(lora_id, resumed))]

    for entry in entries:
        if not max_free or not moves_left:
            break
        if (tokens := entry.num_tokens) > max_free:
            continue
        eligible = accepting(entry.load.lora_id, bool(entry.output_token_ids))
        eligible = [rank for rank in eligible if rank != entry.owner and free[rank] >= tokens]
        if entry.suspicion.crashes:  # keep suspects apart, so that the next crash identifies the culprit
            eligible = [rank for rank in eligible if rank not in with_suspects]
        if eligible:
            assert entry.owner is not None
            yield RequestMove(entry.request_id, entry.attempt_id, entry.owner)
            ledger.move(entry, owner := ledger.route(entry, eligible))
            if entry.suspicion.crashes:
                with_suspects.add(owner)
            free[owner] = loads[owner].free_tokens
            max_free, moves_left = max(free.values()), moves_left - 1
            accepting.cache_clear()


@dataclass
class DrainState:
    """A drain in progress. Until `deadline`, a decoding request stays unless another rank has capacity for it.
    `moved` counts the requests moved so far, by incarnation. `emptied_at` is when the last one had left."""

    incarnations: frozenset[int]
    deadline: float
    moved: Counter[int] = field(default_factory=Counter)
    emptied_at: float | None = None


def update_drain(previous: DrainState | None, membership: Membership, now: float, immediate: bool) -> DrainState | None:
    """Return the drain state for `membership`, or None if no rank drains or none could take the requests.

    `immediate` skips the grace period after a group change, because the actions that follow a loss wait for the drain.
    """
    draining = membership.draining
    if not draining or draining.issuperset(membership.ranks):
        return None
    deadline = now if immediate else now + membership.drain_grace_s
    if previous is None or previous.incarnations != draining:
        return DrainState(draining, deadline)
    return DrainState(draining, min(deadline, previous.deadline), previous.moved, previous.emptied_at)
