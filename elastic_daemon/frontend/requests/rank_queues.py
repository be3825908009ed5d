"""Counts each request towards its owner's load, and mirrors the queue of each rank.

Ranks report neither which requests wait nor how much prefill remains, so both are inferred from assignments and tokens.
"""

from bisect import bisect_left, insort
from collections import defaultdict
from itertools import islice
from operator import attrgetter
from typing import Any

from elastic_daemon.frontend.requests.ledger_entry import LedgerEntry
from elastic_daemon.frontend.requests.routing import RankLoads

_QUEUE_KEY = attrgetter("load.queue_key")


class RankQueues:
    """Maintains the request counts in `loads`, and the `LoadShare` of each entry."""

    def __init__(self, loads: RankLoads) -> None:
        self._loads = loads
        self._queues: defaultdict[int, list[LedgerEntry[Any]]] = defaultdict(list)  # by owner, sorted by `queue_key`

    def add(self, entry: LedgerEntry[Any], owner: int) -> None:
        """Count a new attempt, once its cached tokens are known."""
        entry.load.num_prefill_tokens = entry.num_tokens
        self._update_load(entry, owner, 1)

    def remove(self, entry: LedgerEntry[Any], owner: int) -> None:
        self._update_load(entry, owner, -1)
        self._dequeue(entry, owner)

    def on_token(self, entry: LedgerEntry[Any], owner: int) -> None:
        """Record that the request has left the queue, and that its prefill is done."""
        share = entry.load
        if share.queue_key:
            self._dequeue(entry, owner)
        if share.num_prefill_tokens:
            self._update_backlog(entry, owner, -1)
            if share.lora_id:
                self._loads[owner].update_lora_counts(share.lora_id, 0, 1, -share.num_prefill_tokens)
            share.num_prefill_tokens = 0

    def on_rank_lost(self, incarnation: int) -> None:
        self._loads.pop(incarnation, None)
        self._queues.pop(incarnation, None)

    def mark_scheduled(self, owner: int) -> None:
        """Dequeue the requests that a rank has presumably scheduled. It does not report them, but goes in queue order.

        Call this before assigning another request, which can overtake only those that are still waiting.
        """
        queue, load = self._queues[owner], self._loads[owner]
        if queue and (scheduled := len(queue) - load.waiting) > 0:
            unblocked = (entry for entry in queue if entry.load.lora_id not in load.blocked_loras)
            for entry in list(islice(unblocked, scheduled)):
                self._dequeue(entry, owner)

    def enqueue(self, entry: LedgerEntry[Any], owner: int) -> None:
        """Queue a request in the rank's own order: by priority, then resumed requests first, shortest first."""
        share, resumed = entry.load, bool(entry.output_token_ids)
        share.queue_key = share.priority, not resumed, entry.num_tokens if resumed else 0, share.admission_index
        insort(self._queues[owner], entry, key=_QUEUE_KEY)

    def _dequeue(self, entry: LedgerEntry[Any], owner: int) -> None:
        if entry.load.queue_key:
            queue = self._queues[owner]
            del queue[bisect_left(queue, entry.load.queue_key, key=_QUEUE_KEY)]
            entry.load.queue_key = ()

    def _update_load(self, entry: LedgerEntry[Any], owner: int, sign: int) -> None:
        load, backlog = self._loads[owner], entry.load.num_prefill_tokens
        load.requests += sign
        self._update_backlog(entry, owner, sign)
        if entry.load.lora_id:
            load.update_lora_counts(entry.load.lora_id, sign, 0 if backlog else sign, sign * backlog)

    def _update_backlog(self, entry: LedgerEntry[Any], owner: int, sign: int) -> None:
        load, tokens = self._loads[owner], entry.load.num_prefill_tokens
        if not tokens:
            return
        load.prefill_backlog += sign * tokens
        load.cached_backlog += sign * entry.cache.num_cached_tokens
        if entry.num_resumed_tokens:
            load.resumed_prefills += sign
            load.resumed_tokens += sign * tokens
        else:
            load.new_prefills += sign
