"""Follows the KV blocks of requests through the ranks' prefix caches and the nodes' KV pools, for routing."""

from collections.abc import Collection
from typing import Any

from elastic_daemon.frontend.requests.ledger_entry import LedgerEntry
from elastic_daemon.frontend.requests.prefix_index import PrefixIndex, match_prefix
from elastic_daemon.frontend.requests.routing import RESTORE_SPEEDUP, RankLoads


class CacheTracker:
    """Maintains the prefix indexes in `loads`, and the `CachedBlocks` of each entry.

    The methods that end an attempt read how far it got, so call them before it leaves its owner's load.
    """

    def __init__(self, entries: Collection[LedgerEntry[Any]], loads: RankLoads, min_pooled_tokens: int) -> None:
        """`entries` is a live view of the ledger. Requests shorter than `min_pooled_tokens` bypass the KV pool."""
        self._entries, self._loads, self._min_pooled_tokens = entries, loads, min_pooled_tokens

    def on_attempt_start(self, entry: LedgerEntry[Any], owner: int) -> None:
        """Estimate how many of the request's tokens `owner` need not compute."""
        load, cache = self._loads[owner], entry.cache
        cache.num_cached_tokens = 0
        if cache.prefix is not None:  # index the prompt at once: the rank will have it before it runs a later request
            is_exact = entry.moved_from is None  # otherwise clients wait, and the tails can follow when it ends
            if not entry.has_strike:
                cache.num_cached_tokens = (
                    match_prefix(cache.prefix, {owner: load.prefixes}).tokens
                    if is_exact
                    else load.prefixes.count_matching(cache.prefix)
                )
            cache.added_keys = load.cache_prefix(cache.prefix, is_exact)
        # Without an output token, it is unknown how far the prefill got.
        cache.is_restoring = bool(entry.output_token_ids) and load.is_on(cache.pool_nodes) and not entry.has_strike
        if cache.is_restoring:
            cache.num_cached_tokens = entry.num_tokens - (entry.num_tokens - cache.num_cached_tokens) // RESTORE_SPEEDUP

    def on_attempt_end(self, entry: LedgerEntry[Any], owner: int) -> None:
        """Record what the attempt leaves in its owner's prefix cache."""
        if (prefix := entry.cache.prefix) is not None:
            load = self._loads[owner]
            if not entry.load.num_prefill_tokens:  # the output is part of the next turn's prompt
                load.cache_prefix(prefix)
            elif entry.load.queue_key:  # it never ran here
                load.prefixes.discard(entry.cache.added_keys)

    def on_move(self, entry: LedgerEntry[Any], owner: int) -> None:
        """End an attempt, and remember where the next one can load its blocks."""
        self.on_owner_lost(entry)
        self.on_attempt_end(entry, owner)

    def on_owner_lost(self, entry: LedgerEntry[Any]) -> None:
        """The same for an owner whose prefix cache is gone with it."""
        entry.cache.pool_nodes, entry.cache.is_restoring = self.find_pool_nodes(entry), False

    def on_eviction(self, entry: LedgerEntry[Any], owner: int) -> None:
        """End an attempt whose blocks the owner has evicted."""
        self._loads[owner].prefixes.discard(entry.cache.added_keys)
        entry.cache.pool_nodes, entry.cache.is_restoring = frozenset(), False

    def on_prefix_cache_reset(self, incarnation: int) -> None:
        """Forget a rank's cached prefixes, except those of its current requests, which it computes afterwards."""
        load = self._loads[incarnation]
        load.prefixes = PrefixIndex()
        for entry in self._entries:
            if entry.owner == incarnation and entry.cache.prefix is not None:
                entry.cache.added_keys = load.cache_prefix(entry.cache.prefix)

    def on_caches_dropped(self) -> None:
        """Forget the cached prefixes of all ranks, and the blocks in the KV pool."""
        for incarnation in self._loads:
            self.on_prefix_cache_reset(incarnation)
        for entry in self._entries:
            entry.cache.pool_nodes, entry.cache.is_restoring = frozenset(), False

    def find_pool_nodes(self, entry: LedgerEntry[Any]) -> frozenset[str]:
        """Return the nodes whose KV pool presumably has most of a request's blocks."""
        if entry.owner is None or entry.num_tokens < self._min_pooled_tokens:
            return entry.cache.pool_nodes
        nodes = () if (node := self._loads[entry.owner].pool_node) is None else (node,)
        if not entry.load.num_prefill_tokens:
            return frozenset(nodes)
        return entry.cache.pool_nodes or frozenset(() if entry.load.queue_key else nodes)
