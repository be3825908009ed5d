"""Chooses the rank for a request, from estimates of each rank's load and prefix cache.

Ranks step together, so all clients wait for the rank with the most prefill work, and a request on a full rank waits
even if another has capacity. With short prompts and spare capacity, only the number of requests matters.

A cached prefix saves prefill for the whole group, so it outweighs some load. Its weight falls quickly on an overloaded
rank, and when the prefix gets more requests than its ranks' share, as a system prompt does: copying it then pays off.
"""

import heapq
import math
from collections import Counter, OrderedDict, defaultdict
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field

from elastic_daemon.frontend.requests.prefix_index import (
    PrefixIndex,
    PrefixKeys,
    PrefixMatch,
    has_longer_match,
    match_prefix,
)

KV_CACHE_HIGH_WATERMARK = 0.9
"""The KV cache usage above which running requests need the rest to grow."""

CACHED_TOKENS_PER_REQUEST = 32
"""This many cached tokens outweigh one more request on a rank."""

BACKLOG_PER_CACHED_TOKEN = 4
"""A cached token outweighs this many tokens of prefill backlog: waiting delays one request, but prefill delays all."""

COPIED_TOKENS_PER_REQUEST = 2048
"""A popular prefix is copied to further ranks at this rate while the load is even."""

RESTORE_SPEEDUP = 16
"""Loading this many tokens from the KV pool counts as the prefill of one."""

MAX_TRACKED_PREFIXES = 4096
"""Demand is measured for this many of the most recently matched prefixes."""


@dataclass(frozen=True)
class RankCapacity:
    """A rank's scheduler limits. `kv_cache_tokens` is None without a KV cache."""

    max_num_seqs: int
    max_num_batched_tokens: int
    kv_cache_tokens: int | None = None
    max_loras: int = 0
    offloads_kv_cache: bool = False  # evicted blocks remain available to this rank


@dataclass(slots=True)
class RankLoad:
    """The front end's estimate of one rank's load."""

    capacity: RankCapacity | None = None
    pool_node: str | None = None  # the node whose KV pool the rank uses
    requests: int = 0
    prefill_backlog: int = 0
    """The tokens of requests that have no token from this rank yet, including prefix cache hits."""
    cached_backlog: int = 0  # the expected hits among them, which need KV cache but no prefill
    new_prefills: int = 0
    resumed_prefills: int = 0  # requests in the backlog that began on another rank
    resumed_tokens: int = 0  # their part of the backlog
    running: int = 0  # as of the last step, including requests that fetch KV blocks
    kv_cache_usage: float = 0.0
    running_tokens: int = 0  # as last reported; 0 without the KV pool
    protected_tokens: int = 0  # those of them that the pool holds
    requests_by_lora: Counter[int] = field(default_factory=Counter)  # in order of arrival
    decoding_by_lora: Counter[int] = field(default_factory=Counter)
    backlog_by_lora: Counter[int] = field(default_factory=Counter)
    blocked_loras: frozenset[int] = frozenset()
    """Adapters without a LoRA slot. Their requests use no batch slot or KV cache, and all others overtake them."""
    blocked_requests: int = 0
    blocked_backlog: int = 0
    next_evicted_lora: int = 0  # if all LoRA slots are taken, the loaded adapter with the fewest requests
    prefixes: PrefixIndex = field(default_factory=PrefixIndex, compare=False)
    last_routed: int = field(default=0, compare=False)  # the sequence number of its last request with a prefix

    def is_on(self, nodes: Collection[str]) -> bool:
        """Return True if the rank reads the KV pool of one of `nodes`."""
        return self.pool_node in nodes

    def cache_prefix(self, prefix: PrefixKeys, with_tails: bool = True) -> list[int]:
        """Record that the rank caches a request's tokens, and return the keys that are new."""
        max_tokens = None if self.capacity is None or self.capacity.offloads_kv_cache else self.capacity.kv_cache_tokens
        return self.prefixes.add(prefix, max_tokens, with_tails)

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

    def routing_cost(
        self, tokens: int, resumed: bool = False, lora_id: int = 0, cached: int = 0, saved: int = 0
    ) -> tuple[float, ...]:
        """Return (queue position, KV cache shortfall, prefill steps ahead, requests), where lower is better.

        A `resumed` request overtakes all waiting requests except other resumed ones. The rank has `cached` tokens
        more than others, whose discounted value is `saved`. They offset some load, but never the lack of a batch slot,
        a LoRA slot or KV cache.
        """
        capacity, requests = self.capacity, self.requests - self.blocked_requests
        credit = saved // CACHED_TOKENS_PER_REQUEST
        if capacity is None:
            return 0, 0, 0, requests - credit
        position = requests + 1 - capacity.max_num_seqs if requests >= capacity.max_num_seqs else 0
        if position and credit:
            position = max(position - min(credit, capacity.max_num_seqs), 1)
        if resumed:
            position = min(position, self.resumed_prefills + 1)
        if lora_id:  # count the KV cache queue too, or it could grow forever on the only rank with this adapter
            position = max(position, self.lora_penalty(lora_id, resumed), 0 if resumed else self.unscheduled)
        demand = self.kv_cache_demand(resumed) + tokens / capacity.kv_cache_tokens if capacity.kv_cache_tokens else 0.0
        shortfall = demand - KV_CACHE_HIGH_WATERMARK if demand > KV_CACHE_HIGH_WATERMARK else 0
        backlog = self.prefill_backlog - self.blocked_backlog - self.cached_backlog
        if cached:  # another rank would need as long to compute them, however popular they are
            backlog -= max(cached, saved * BACKLOG_PER_CACHED_TOKEN)
        return position, shortfall, backlog // capacity.max_num_batched_tokens if backlog > 0 else 0, requests - credit

    @property
    def free_tokens(self) -> float:
        """The length of the longest additional request that would not have to wait."""
        capacity = self.capacity
        if capacity is not None and self.requests - self.blocked_requests >= capacity.max_num_seqs:
            return 0
        if capacity is None or not capacity.kv_cache_tokens:
            return math.inf
        return max(KV_CACHE_HIGH_WATERMARK - self.kv_cache_demand(), 0) * capacity.kv_cache_tokens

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
    def prefill_share(self) -> float:
        """The share of the next step's token budget that new prompts fill."""
        if self.capacity is None:
            return 0.0
        backlog = self.prefill_backlog - self.blocked_backlog - self.cached_backlog - self.resumed_tokens
        return min(max(backlog, 0) / self.capacity.max_num_batched_tokens, 1.0)

    @property
    def is_kv_cache_full(self) -> bool:
        return self.kv_cache_demand() > 1

    def kv_cache_demand(self, resumed: bool = False) -> float:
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


class PrefixDemand:
    """Measures how far the requests for a prefix exceed the share of the ranks that cache it, with a leaky bucket.

    A prefix is identified by the key of a request's longest match. A conversation has no excess, because each turn
    matches more than the previous one. Its turns do not drain the buckets either, or they would hide a system prompt.
    """

    def __init__(self) -> None:
        self._buckets: OrderedDict[int | None, tuple[float, int]] = OrderedDict()  # (level, `_clock` at that level)
        self._clock = 0

    def excess(self, key: int | None, share: float) -> float:
        level, clock = self._buckets.get(key, (0.0, 0))
        return max(level - share * (self._clock - clock + 1), min(level, 0))

    def record(self, key: int | None, excess: float, copied_tokens: float) -> None:
        """Count a request. A copy to another rank lowers the level, even below 0, so long prefixes spread slowly."""
        self._clock += self._buckets.pop(key, None) is not None
        self._buckets[key] = excess + 1 - copied_tokens / COPIED_TOKENS_PER_REQUEST, self._clock
        if len(self._buckets) > MAX_TRACKED_PREFIXES:
            self._buckets.popitem(last=False)


class RankLoads(defaultdict[int, RankLoad]):
    """The load of each rank, by incarnation."""

    def __init__(self) -> None:
        super().__init__(RankLoad)
        self._num_routed = 0
        self._demand = PrefixDemand()

    def route(
        self, incarnations: Sequence[int], tokens: int, resumed: bool, lora_id: int, prefix: PrefixKeys | None
    ) -> int:
        """Return the best incarnation for a new or moving request, and count the request towards its prefix."""
        if prefix is None or len(prefix) < CACHED_TOKENS_PER_REQUEST:  # too short to outweigh any load
            return self.pick_least_loaded(incarnations, tokens, resumed, lora_id)
        match = match_prefix(prefix, {incarnation: self[incarnation].prefixes for incarnation in incarnations})
        holders = match.ranks_by_tokens[match.tokens]
        excess = self._demand.excess(match.key, len(holders) / len(incarnations))
        owner = pick_rank(self, match, max(excess, 0), tokens, resumed, lora_id)
        copied_tokens = 0.0
        if owner not in holders:  # a copy that relieves busy ranks must not delay the next one
            imbalance = min([self[holder].requests for holder in holders]) - self[owner].requests
            copied_tokens = match.tokens / max(imbalance, 1)
        self._demand.record(match.key, excess, copied_tokens)
        self._num_routed += 1
        self[owner].last_routed = self._num_routed
        return owner

    def prefer_nodes(
        self, incarnations: Sequence[int], nodes: Collection[str], tokens: int, resumed: bool, lora_id: int
    ) -> Sequence[int]:
        """Return the incarnations on `nodes`, or all if another has a free slot or KV cache that those lack."""
        near = [incarnation for incarnation in incarnations if self[incarnation].is_on(nodes)]
        if len(near) in (0, len(incarnations)):
            return incarnations
        waits = {rank: self[rank].routing_cost(tokens, resumed, lora_id)[:2] for rank in incarnations}
        return near if min(waits[rank] for rank in near) == min(waits.values()) else incarnations

    def pick_least_loaded(
        self, incarnations: Sequence[int], tokens: int = 0, resumed: bool = False, lora_id: int = 0
    ) -> int:
        """Return the best incarnation for a request of `tokens` tokens. Ties go to the first one."""
        return min(incarnations, key=lambda incarnation: self[incarnation].routing_cost(tokens, resumed, lora_id))


class LoadOrder:
    """The ranks by load, while many requests are placed at once. Comparing all for each would prolong the pause."""

    def __init__(self, loads: RankLoads, incarnations: Sequence[int], resumed: bool) -> None:
        self._loads, self._resumed = loads, resumed
        self._indexes = [loads[rank].prefixes for rank in incarnations]
        self._pool_nodes = {loads[rank].pool_node for rank in incarnations}
        self._heap = [(loads[rank].routing_cost(0, resumed), rank) for rank in incarnations]
        heapq.heapify(self._heap)

    def pick(self, tokens: int, prefix: PrefixKeys | None, pool_nodes: frozenset[str]) -> int | None:
        """Return the least loaded rank, or None if another may suit this request better."""
        if pool_nodes and len(self._pool_nodes) > 1 and not pool_nodes.isdisjoint(self._pool_nodes):
            return None
        while True:
            known, rank = self._heap[0]
            if (cost := self._loads[rank].routing_cost(0, self._resumed)) == known:
                break
            heapq.heapreplace(self._heap, (cost, rank))  # costs only rise, so the others need no update
        load = self._loads[rank]
        lacks_room = not cost[1] and load.routing_cost(tokens, self._resumed)[1]
        return None if lacks_room or (prefix and has_longer_match(prefix, load.prefixes, self._indexes)) else rank


def pick_rank(
    loads: Mapping[int, RankLoad], match: PrefixMatch, excess_demand: float, tokens: int, resumed: bool, lora_id: int
) -> int:
    """Return the best of the ranks in `match`, by load and cached tokens.

    Ties go to the rank that has waited longest for a request, so that conversations use the caches of all ranks.
    """

    def least_loaded(ranks: Sequence[int]) -> int:
        """Of the ranks with capacity, the one with the fewest requests is the best, so most are never costed."""
        by_requests = [((load := loads[r]).requests - load.blocked_requests, load.last_routed, r) for r in ranks]
        heapq.heapify(by_requests)
        costs = []
        while by_requests:
            _, last_routed, rank = heapq.heappop(by_requests)
            if not any((cost := loads[rank].routing_cost(tokens, resumed, lora_id))[:-1]):
                return rank
            costs.append((cost, last_routed, rank))
        return min(costs)[2]

    finalists = {least_loaded(ranks): cached for cached, ranks in match.ranks_by_tokens.items()}
    if len(finalists) == 1:
        return next(iter(finalists))
    mean = sum([load.requests for load in loads.values()]) / len(loads)
    max_requests = mean + 2 * math.sqrt(mean) + 1  # random arrivals rarely exceed this
    common = min(finalists.values())

    def cost(rank: int) -> tuple[tuple[float, ...], int]:
        load, cached = loads[rank], finalists[rank] - common
        discount = (1 + excess_demand + max(load.requests - max_requests, 0)) ** 3
        return load.routing_cost(tokens, resumed, lora_id, cached, int(cached / discount)), load.last_routed

    return min(finalists, key=cost)
