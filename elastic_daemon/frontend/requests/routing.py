"""Which rank gets a request. Pure.

Ranks step together, so that all clients wait for the one with the longest prompts to compute, and a request that finds
no room on its rank waits although another one has some. With short prompts and room to spare, only the number of
requests tells ranks apart.
"""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from collections.abc import Sequence
from dataclasses import dataclass, field

KV_CACHE_HIGH_WATERMARK = 0.9
"""The share of a KV cache beyond which running requests need the rest to grow."""


@dataclass(frozen=True)
class RankCapacity:
    """Of a rank: requests that run at once, tokens of a step, tokens of its KV cache, if it has one, and `slots`: LoRA
    adapters that run at once."""

    max_num_seqs: int
    max_num_batched_tokens: int
    kv_cache_tokens: int | None = None
    max_loras: int = 0


@dataclass(slots=True)
class RankLoad:
    """Of a rank. `backlog`: tokens of its requests that it has yet to give a token, whatever the prefix cache has of
    them. So many of these are `fresh`, and so many have begun elsewhere: `resumed`, with `resumed_tokens`. Of its last
    step: so many requests were `running` or loading their blocks, and held this share of its KV cache, `usage`.
    `adapters`: its requests by their adapter, in the order in which these came. `answered`: those of them that it has
    given a token. `owed`: the backlog of the others."""

    capacity: RankCapacity | None = None
    requests: int = 0
    prefill_backlog: int = 0
    new_prefills: int = 0
    resumed_prefills: int = 0
    resumed_tokens: int = 0
    running: int = 0
    kv_cache_usage: float = 0.0
    requests_by_lora: Counter[int] = field(default_factory=Counter)
    decoding_by_lora: Counter[int] = field(default_factory=Counter)
    backlog_by_lora: Counter[int] = field(default_factory=Counter)
    blocked_loras: frozenset[int] = frozenset()
    """Adapters for which it has no slot. Their requests hold neither seats nor cache, and all others pass them."""
    blocked_requests: int = 0
    blocked_backlog: int = 0
    next_evicted_lora: int = 0
    """If all slots are taken: the adapter with fewest requests that has one."""

    def update_lora_counts(self, lora_id: int, requests: int, decoding: int, backlog: int) -> None:
        """So many more of each. An adapter keeps its slot until its last running request has ended."""
        for counts, more in (
            (self.requests_by_lora, requests),
            (self.decoding_by_lora, decoding),
            (self.backlog_by_lora, backlog),
        ):
            counts[lora_id] += more
            if not counts[lora_id]:
                del counts[lora_id]
        self.blocked_loras, self.next_evicted_lora = frozenset(), 0
        if self.capacity is not None and 0 < (slots := self.capacity.max_loras) <= len(self.requests_by_lora):
            in_turn = sorted(self.requests_by_lora, key=lambda one: one not in self.decoding_by_lora)
            self.blocked_loras = frozenset(in_turn[slots:])
            self.next_evicted_lora = min(in_turn[:slots], key=self.requests_by_lora.__getitem__)
        self.blocked_requests = sum(map(self.requests_by_lora.__getitem__, self.blocked_loras))
        self.blocked_backlog = sum(map(self.backlog_by_lora.__getitem__, self.blocked_loras))

    def lora_penalty(self, lora_id: int, resumed: bool) -> int:
        """What speaks against one more request of an adapter, as a place in a queue for seats. 0: nothing.

        Without a slot it waits for all requests of another adapter, and for a round of seats for each that is shut out
        already. Where others wait for its slot, they would starve if it always got new requests. So an adapter drives
        another away from each rank on which it waits. Its requests wait together, or soon no adapter would keep a rank.
        """
        if self.capacity is None or not lora_id or not self.next_evicted_lora:
            return 0
        seats, place = self.capacity.max_num_seqs, self.requests_by_lora[self.next_evicted_lora] + 1
        if lora_id in self.blocked_loras:
            return 1 + max(self.requests_by_lora[lora_id] + 1 - seats, 0)
        if lora_id not in self.requests_by_lora:
            return place + seats * len(self.blocked_loras)
        must_go = self.blocked_loras and lora_id == self.next_evicted_lora and not resumed
        return place + 2 * seats if must_go else 0  # worse than to wait elsewhere, even behind another adapter

    def routing_cost(self, tokens: int, resumed: bool = False, lora_id: int = 0) -> tuple[float, ...]:
        """Less is better: its place in a queue, the share of the cache that lacks, steps that come first, requests.

        An answer that has `begun` passes all that wait, but for its like.
        """
        capacity, requests = self.capacity, self.requests - self.blocked_requests
        if capacity is None:
            return 0, 0, 0, requests
        unseated = requests + 1 - capacity.max_num_seqs if requests >= capacity.max_num_seqs else 0
        if resumed:
            unseated = min(unseated, self.resumed_prefills + 1)
        if lora_id:  # a queue for the cache counts too, or it could grow for ever on the only rank with the adapter
            unseated = max(unseated, self.lora_penalty(lora_id, resumed), 0 if resumed else self.unscheduled)
        wanted = self._kv_cache_demand(resumed) + tokens / capacity.kv_cache_tokens if capacity.kv_cache_tokens else 0.0
        steps = (self.prefill_backlog - self.blocked_backlog) // capacity.max_num_batched_tokens
        return unseated, wanted - KV_CACHE_HIGH_WATERMARK if wanted > KV_CACHE_HIGH_WATERMARK else 0, steps, requests

    @property
    def free_tokens(self) -> float:
        """The most tokens that one more request may have, if it is not to wait for others to end."""
        capacity = self.capacity
        if capacity is not None and self.requests - self.blocked_requests >= capacity.max_num_seqs:
            return 0
        return (
            max(KV_CACHE_HIGH_WATERMARK - self._kv_cache_demand(), 0) * capacity.kv_cache_tokens
            if capacity is not None and capacity.kv_cache_tokens
            else math.inf
        )

    @property
    def waiting(self) -> int:
        """So many of its requests wait for others to end."""
        return self.unscheduled + self.blocked_requests

    @property
    def unscheduled(self) -> int:
        """So many of these wait for a seat or for the cache, and not for a slot."""
        if self.capacity is None:
            return 0
        seated = min(self.running, self.capacity.max_num_seqs) if self.is_kv_cache_full else self.capacity.max_num_seqs
        return max(self.requests - self.blocked_requests - seated, 0)

    @property
    def is_kv_cache_full(self) -> bool:
        return self._kv_cache_demand() > 1

    def _kv_cache_demand(self, resumed: bool = False) -> float:
        """The share of its cache that all its requests need, or those that have `begun`."""
        if self.capacity is None or not (cache := self.capacity.kv_cache_tokens):
            return 0.0
        if not self.requests:  # what it holds while none runs is lent to another server; other figures are out of date
            return 0.0 if self.running else self.kv_cache_usage
        requests, backlog = self.requests - self.blocked_requests, self.prefill_backlog - self.blocked_backlog
        if resumed:
            requests, backlog = min(requests, self.requests - self.new_prefills), min(backlog, self.resumed_tokens)
        wanted = self.kv_cache_usage + backlog / cache
        if requests > self.running > 0:  # the others grow as large, or were so when they gave their blocks up
            return max(wanted, self.kv_cache_usage * requests / self.running)
        return wanted


class RankLoads(defaultdict[int, RankLoad]):
    """By incarnation."""

    def __init__(self) -> None:
        super().__init__(RankLoad)

    def pick_least_loaded(
        self, incarnations: Sequence[int], tokens: int = 0, resumed: bool = False, lora_id: int = 0
    ) -> int:
        """For a request of so many tokens. Ties go to the one listed first."""
        return min(incarnations, key=lambda incarnation: self[incarnation].routing_cost(tokens, resumed, lora_id))
