"""Chooses the rank for a request, from an estimate of each rank's load.

Ranks step together, so all clients wait for the rank with the most prefill work, and a request on a full rank waits
even if another has capacity. With short prompts and spare capacity, only the number of requests matters.
"""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from collections.abc import Sequence
from dataclasses import dataclass, field

KV_CACHE_HIGH_WATERMARK = 0.9
"""The KV cache usage above which running requests need the rest to grow."""


@dataclass(frozen=True)
class RankCapacity:
    """A rank's scheduler limits. `kv_cache_tokens` is None without a KV cache."""

    max_num_seqs: int
    max_num_batched_tokens: int
    kv_cache_tokens: int | None = None
    max_loras: int = 0


@dataclass(slots=True)
class RankLoad:
    """The front end's estimate of one rank's load."""

    capacity: RankCapacity | None = None
    requests: int = 0
    prefill_backlog: int = 0
    """The tokens of requests that have no token from this rank yet, ignoring prefix cache hits."""
    new_prefills: int = 0
    resumed_prefills: int = 0  # requests in the backlog that began on another rank
    resumed_tokens: int = 0  # their part of the backlog
    running: int = 0  # as of the last step, including requests that fetch KV blocks
    kv_cache_usage: float = 0.0
    requests_by_lora: Counter[int] = field(default_factory=Counter)  # in order of arrival
    decoding_by_lora: Counter[int] = field(default_factory=Counter)
    backlog_by_lora: Counter[int] = field(default_factory=Counter)
    blocked_loras: frozenset[int] = frozenset()
    """Adapters without a LoRA slot. Their requests use no batch slot or KV cache, and all others overtake them."""
    blocked_requests: int = 0
    blocked_backlog: int = 0
    next_evicted_lora: int = 0  # if all LoRA slots are taken, the loaded adapter with the fewest requests

    def update_lora_counts(self, lora_id: int, requests: int, decoding: int, backlog: int) -> None:
        """Add to an adapter's counts. An adapter keeps its slot until its last running request finishes."""
        counters = self.requests_by_lora, self.decoding_by_lora, self.backlog_by_lora
        for counts, delta in zip(counters, (requests, decoding, backlog), strict=True):
            counts[lora_id] += delta
            if not counts[lora_id]:
                del counts[lora_id]
        self.blocked_loras, self.next_evicted_lora = frozenset(), 0
        if self.capacity is not None and 0 < (slots := self.capacity.max_loras) <= len(self.requests_by_lora):
            ordered = sorted(self.requests_by_lora, key=lambda adapter: adapter not in self.decoding_by_lora)
            self.blocked_loras = frozenset(ordered[slots:])
            self.next_evicted_lora = min(ordered[:slots], key=self.requests_by_lora.__getitem__)
        self.blocked_requests = sum(map(self.requests_by_lora.__getitem__, self.blocked_loras))
        self.blocked_backlog = sum(map(self.backlog_by_lora.__getitem__, self.blocked_loras))

    def lora_penalty(self, lora_id: int, resumed: bool) -> int:
        """Return the cost of one more request for this adapter, as a queue position, or 0 if there is none.

        Without a slot, the request waits for all requests of the next evicted adapter, plus a full batch per adapter
        that is already blocked. Blocked adapters would starve if the next evicted one kept getting requests, so those
        are sent elsewhere. A blocked adapter's requests wait on the same rank, or soon no adapter would keep a rank.
        """
        if self.capacity is None or not lora_id or not self.next_evicted_lora:
            return 0
        max_seqs, position = self.capacity.max_num_seqs, self.requests_by_lora[self.next_evicted_lora] + 1
        if lora_id in self.blocked_loras:
            return 1 + max(self.requests_by_lora[lora_id] + 1 - max_seqs, 0)
        if lora_id not in self.requests_by_lora:
            return position + max_seqs * len(self.blocked_loras)
        must_yield = self.blocked_loras and lora_id == self.next_evicted_lora and not resumed
        return position + 2 * max_seqs if must_yield else 0  # worse than waiting elsewhere, even behind another adapter

    def routing_cost(self, tokens: int, resumed: bool = False, lora_id: int = 0) -> tuple[float, ...]:
        """Return (queue position, KV cache shortfall, prefill steps ahead, requests), where lower is better.

        A `resumed` request overtakes all waiting requests except other resumed ones.
        """
        capacity, requests = self.capacity, self.requests - self.blocked_requests
        if capacity is None:
            return 0, 0, 0, requests
        position = max(requests + 1 - capacity.max_num_seqs, 0)
        if resumed:
            position = min(position, self.resumed_prefills + 1)
        if lora_id:  # count the KV cache queue too, or it could grow forever on the only rank with this adapter
            position = max(position, self.lora_penalty(lora_id, resumed), 0 if resumed else self.unscheduled)
        demand = self._kv_cache_demand(resumed) + tokens / capacity.kv_cache_tokens if capacity.kv_cache_tokens else 0.0
        steps = (self.prefill_backlog - self.blocked_backlog) // capacity.max_num_batched_tokens
        return position, max(demand - KV_CACHE_HIGH_WATERMARK, 0), steps, requests

    @property
    def free_tokens(self) -> float:
        """The length of the longest additional request that would not have to wait."""
        capacity = self.capacity
        if capacity is not None and self.requests - self.blocked_requests >= capacity.max_num_seqs:
            return 0
        if capacity is None or not capacity.kv_cache_tokens:
            return math.inf
        return max(KV_CACHE_HIGH_WATERMARK - self._kv_cache_demand(), 0) * capacity.kv_cache_tokens

    @property
    def waiting(self) -> int:
        """The number of requests that wait for others to finish."""
        return self.unscheduled + self.blocked_requests

    @property
    def unscheduled(self) -> int:
        """The number of requests that wait for a batch slot or KV cache, and not for a LoRA slot."""
        if self.capacity is None:
            return 0
        max_seqs = self.capacity.max_num_seqs
        scheduled = min(self.running, max_seqs) if self.is_kv_cache_full else max_seqs
        return max(self.requests - self.blocked_requests - scheduled, 0)

    @property
    def is_kv_cache_full(self) -> bool:
        return self._kv_cache_demand() > 1

    def _kv_cache_demand(self, resumed: bool = False) -> float:
        """Return the fraction of the KV cache that all requests need or, with `resumed`, all but the new ones."""
        if self.capacity is None or not (cache := self.capacity.kv_cache_tokens):
            return 0.0
        if not self.requests:  # usage with nothing running is blocks held for a decode server; otherwise it is stale
            return 0.0 if self.running else self.kv_cache_usage
        requests, backlog = self.requests - self.blocked_requests, self.prefill_backlog - self.blocked_backlog
        if resumed:
            requests, backlog = min(requests, self.requests - self.new_prefills), min(backlog, self.resumed_tokens)
        demand = self.kv_cache_usage + backlog / cache
        if requests > self.running > 0:  # waiting requests will grow as large, or were so when they were preempted
            return max(demand, self.kv_cache_usage * requests / self.running)
        return demand


class RankLoads(defaultdict[int, RankLoad]):
    """The load of each rank, by incarnation."""

    def __init__(self) -> None:
        super().__init__(RankLoad)

    def pick_least_loaded(
        self, incarnations: Sequence[int], tokens: int = 0, resumed: bool = False, lora_id: int = 0
    ) -> int:
        """Return the best incarnation for a request of `tokens` tokens. Ties go to the first one."""
        return min(incarnations, key=lambda incarnation: self[incarnation].routing_cost(tokens, resumed, lora_id))
