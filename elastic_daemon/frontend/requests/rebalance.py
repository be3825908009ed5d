"""Ranks that give their requests up. Pure: no clock.

Requests change to a rank that has room for them. Pure.

A request gets its rank when it comes, and may then wait there while another rank has nothing to do: one that has just
joined, above all. And an answer that leaves a draining rank for a full one would stand still until another has ended.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from functools import cache
from typing import Any

from elastic_daemon.frontend.requests.ledger import Ledger, LedgerEntry
from elastic_daemon.frontend.requests.routing import RankLoad
from elastic_daemon.wire.frontend_messages import Membership

PREEMPTION_LAG_S = 1.0
"""An answer that is so far behind the others of its rank has given its blocks up."""

MAX_MOVES_PER_PASS = 256
"""In one look, since no client gets a token meanwhile. A rank that joins may have room for thousands."""


@dataclass(frozen=True)
class RequestMove:
    """A request has another owner. The one before, `left`, is to drop what it knows as `attempt_id`."""

    request_id: str
    attempt_id: str
    previous_owner: int


def rebalance_waiting(ledger: Ledger[Any], targets: Sequence[int]) -> list[RequestMove]:
    """Move what waits for room on one of `takers` to another that has some: answers that have begun, then the oldest.

    Each moves once at most, since room is an estimate.
    """
    queues = [taker for taker in targets if ledger.loads[taker].waiting]
    roomy = [taker for taker in targets if ledger.loads[taker].free_tokens] if queues else []
    if not roomy:
        return []
    for taker in queues:
        ledger.mark_scheduled(taker)
    owned: dict[int | None, list[LedgerEntry[Any]]] = {taker: [] for taker in queues}
    for entry in ledger.entries:
        if entry.owner in owned:
            owned[entry.owner].append(entry)
    most = max(ledger.loads[taker].free_tokens for taker in roomy)
    waiting = (entry for taker in queues for entry in _find_waiting(owned[taker], ledger.loads[taker]))
    free = {entry.request_id for entry in waiting if not entry.pinned and entry.num_tokens <= most}
    if not free:
        return []
    in_turn = sorted((entry for entry in ledger.entries if entry.request_id in free), key=_priority_key)

    def waits_still(entry: LedgerEntry[Any]) -> bool:
        """Those that have left before it may have made room."""
        assert entry.owner is not None
        burden = ledger.loads[entry.owner]
        return entry.lora_id in burden.blocked_loras or burden.unscheduled > 0

    return list(_move_to_free_ranks(ledger, filter(waits_still, in_turn), roomy))


def migrate_from_draining(ledger: Ledger[Any], draining: Collection[int], targets: Sequence[int]) -> list[RequestMove]:
    """Move answers off `draining` ranks as far as `takers` have room. The longest get their places first, and are sent
    last, as after a loss."""
    begun = (entry for entry in ledger.entries if entry.owner in draining and entry.output_token_ids)
    return list(_move_to_free_ranks(ledger, sorted(begun, key=lambda entry: -entry.num_tokens), targets))[::-1]


def _priority_key(entry: LedgerEntry[Any]) -> tuple[int, bool]:
    return entry.priority, not entry.output_token_ids


def _find_waiting(entries: Sequence[LedgerEntry[Any]], load: RankLoad) -> list[LedgerEntry[Any]]:
    """Those of a rank's requests that it is not computing: all without a slot, and the last in turn of the others."""
    behind = max(entry.last_token_time for entry in entries) - PREEMPTION_LAG_S
    silent = [entry for entry in entries if entry.num_prefill_tokens or entry.last_token_time < behind]
    lacks_cache, count = load.is_kv_cache_full, load.unscheduled

    def place(entry: LedgerEntry[Any]) -> tuple[bool, tuple[int, ...]]:
        """A preempted answer leads the queue, and is computed again as soon as there are blocks."""
        return bool(entry.queue_key) if entry.num_prefill_tokens else lacks_cache, entry.queue_key or _priority_key(
            entry
        )

    in_turn = sorted((entry for entry in silent if entry.lora_id not in load.blocked_loras), key=place)
    return [entry for entry in silent if entry.lora_id in load.blocked_loras] + (in_turn[-count:] if count else [])


def _move_to_free_ranks(
    ledger: Ledger[Any], entries: Iterable[LedgerEntry[Any]], targets: Sequence[int]
) -> Iterator[RequestMove]:
    burdens = ledger.loads
    rooms = {taker: burdens[taker].free_tokens for taker in targets}
    most, left = max(rooms.values()), MAX_MOVES_PER_PASS
    tried = {entry.owner for entry in ledger.entries if entry.crashes}

    @cache  # until the next move: thousands may wait for a slot that no rank has
    def open_to(adapter: int, begun: bool) -> list[int]:
        return [
            one for one, room in rooms.items() if room and not (adapter and burdens[one].lora_penalty(adapter, begun))
        ]

    for entry in entries:
        if not most or not left:
            break
        if (tokens := entry.num_tokens) > most:
            continue
        able = open_to(entry.lora_id, bool(entry.output_token_ids))
        able = [one for one in able if one != entry.owner and rooms[one] >= tokens]
        if entry.crashes:  # a suspect goes where there is no other, or the next crash would tell less
            able = [one for one in able if one not in tried]
        if able:
            assert entry.owner is not None
            yield RequestMove(entry.request_id, entry.attempt_id, entry.owner)
            ledger.move(entry, owner := burdens.pick_least_loaded(able, tokens))
            if entry.crashes:
                tried.add(owner)
            rooms[owner] = burdens[owner].free_tokens
            most, left = max(rooms.values()), left - 1
            open_to.cache_clear()


@dataclass(frozen=True)
class DrainState:
    """Of these `incarnations`. `until` then an answer goes on where it is while no other rank has room for it. `moved`:
    requests so far, by incarnation."""

    incarnations: frozenset[int]
    deadline: float
    moved: Counter[int] = field(default_factory=Counter)


def update_drain(previous: DrainState | None, membership: Membership, now: float, immediate: bool) -> DrainState | None:
    """What is under way by this membership. None if nobody drains, or nobody could take their requests.

    `immediate`: the group has changed. What has to follow a loss waits for the drain.
    """
    draining = membership.draining
    if not draining or draining.issuperset(membership.ranks):
        return None
    until = now if immediate else now + membership.drain_grace_s
    if previous is None or previous.incarnations != draining:
        return DrainState(draining, until)
    return DrainState(draining, min(until, previous.deadline), previous.moved)
