"""Stamps the blocks of the prefix cache, and evicts a doubted one when a new request finds it.

Evicting at the loss would lengthen the pause, and take the blocks from requests in flight that restart from the cache.
"""

from collections.abc import Callable
from functools import partial
from typing import Any

from vllm.v1.core.block_pool import BlockPool
from vllm.v1.core.kv_cache_utils import KVCacheBlock
from vllm.v1.request import Request

from elastic_daemon import patches
from elastic_daemon.vllm_compat.kv_transfer.provenance import Provenance


class StampedBlocks:
    def __init__(self, pool: BlockPool, provenance: Provenance) -> None:
        self.reader: Request | None = None
        """The request whose prefix is being looked up. Other lookups get only what a new request may use."""
        self._pool, self._provenance = pool, provenance
        self._stamps = [0] * len(pool.blocks)
        patches.wrap(
            "integrity.stamped_blocks",
            pool,
            cache_full_blocks=lambda original: partial(self._cache_full_blocks, original),
            cache_partial_block=lambda original: partial(self._cache_partial_block, original),
            move_block_hashes=lambda original: partial(self._move_block_hashes, original),
            get_cached_block=lambda original: partial(self._get_cached_block, original),
        )

    def _cache_full_blocks(
        self,
        original: Callable[..., None],
        request: Request,
        blocks: list[KVCacheBlock],
        num_cached_blocks: int,
        num_full_blocks: int,
        *args: Any,
        **kwargs: Any,
    ) -> None:
        stamp = self._provenance.stamp(request)
        for block in blocks[num_cached_blocks:num_full_blocks]:
            self._stamps[block.block_id] = stamp
        original(request, blocks, num_cached_blocks, num_full_blocks, *args, **kwargs)

    def _cache_partial_block(
        self, original: Callable[..., Any], request: Request, block: KVCacheBlock, *args: Any, **kwargs: Any
    ) -> Any:
        self._stamps[block.block_id] = self._provenance.stamp(request)
        return original(request, block, *args, **kwargs)

    def _move_block_hashes(
        self, original: Callable[..., None], src_block: KVCacheBlock, dst_block: KVCacheBlock
    ) -> None:
        self._stamps[dst_block.block_id] = self._stamps[src_block.block_id]
        original(src_block, dst_block)

    def _get_cached_block(
        self, original: Callable[..., list[KVCacheBlock] | None], *args: Any, **kwargs: Any
    ) -> list[KVCacheBlock] | None:
        may_read = self._provenance.may_read
        while (blocks := original(*args, **kwargs)) and self._provenance.doubted:
            if not (doubted := {b.block_id for b in blocks if not may_read(self.reader, self._stamps[b.block_id])}):
                break
            self._pool.evict_blocks(doubted)  # another block may have the same hash
        return blocks
