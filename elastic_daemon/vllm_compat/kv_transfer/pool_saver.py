"""Stores the blocks of running requests in the KV pool, as soon as the steps that filled them have completed."""

import sys
from bisect import bisect_left
from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, Final, NamedTuple

from vllm.v1.core.kv_cache_manager import KVCacheManager
from vllm.v1.core.kv_cache_utils import KVCacheBlock
from vllm.v1.kv_offload.base import make_offload_key
from vllm.v1.request import Request, RequestStatus

from elastic_daemon.node.kv_pool.pool import Pool
from elastic_daemon.vllm_compat.kv_transfer.pool_spec import BlockCopy
from elastic_daemon.vllm_compat.kv_transfer.provenance import Provenance

BLOCKS_PER_BATCH: Final = 64
"""Bounds the work that a request spends on finding out that the segment is still full."""

CATCH_UP_BLOCKS: Final = 512
"""How many blocks a step stores besides its own. A request that starts from a cache has a whole context to store, and
after a loss many do at once: in a single step, that would pause all clients for as long as their contexts are."""


@dataclass(slots=True)
class Progress:
    request: Request
    due_at: int
    """The number of computed tokens at which there is something to store."""
    stored_tokens: int = 0
    last_key: bytes | None = None


class Due(NamedTuple):
    """A step computes `new` tokens of a request, up to `end`."""

    progress: Progress
    new: int
    end: int
    preemptions: int


class Batch(NamedTuple):
    """The next blocks of a request, up to the token `end`."""

    end: int
    keys: list[tuple[int, bytes]]
    """The end position and key of each block, in ascending order."""
    copies: list[BlockCopy]
    """The blocks that got a new slot."""


class BlockSaver:
    """Copies blocks between a step's fence check and the use of its output.

    The step is then known to be valid, and its requests still own their blocks. So no store is ever in flight: an abort
    has none to cancel, and a request that moves has none to wait for.
    """

    def __init__(self, pool: Pool, segment: str, cache: KVCacheManager, config: Any, min_tokens: int) -> None:
        """`config` is that of vLLM's offloading scheduler."""
        self._pool, self._segment, self._cache = pool, segment, cache
        self._groups, self._tokens_per_hash = config.kv_group_configs, config.tokens_per_hash
        self._block_size: int = min(group.tokens_per_block for group in self._groups)
        self._min_tokens = max(min_tokens, self._block_size)
        self.provenance = Provenance()  # the scheduler replaces this
        self._progress: dict[str, Progress] = {}
        self._due: deque[list[Due]] = deque()  # per step in flight, oldest first

    def add(self, request: Request) -> None:
        self._progress[request.request_id] = Progress(request, self._min_tokens)

    def remove(self, req_id: str) -> None:
        if (progress := self._progress.pop(req_id, None)) is not None and progress.due_at > self._min_tokens:
            self._pool.release(req_id)

    def stop_saving(self, req_id: str) -> None:
        """Store no more blocks of a request, including those of the steps in flight."""
        if (progress := self._progress.get(req_id)) is not None:
            progress.due_at = sys.maxsize

    def count_tokens(self) -> tuple[int, int]:
        """Return how many tokens of the requests that use the pool are stored, and how many are computed."""
        users = [progress for progress in self._progress.values() if progress.due_at > self._min_tokens]
        computed = [progress.request.num_computed_tokens for progress in users]
        return sum(map(min, (progress.stored_tokens for progress in users), computed)), sum(computed)

    def on_step_scheduled(self, num_scheduled_tokens: Mapping[str, int]) -> None:
        due = []
        for req_id, count in num_scheduled_tokens.items():
            if (progress := self._progress.get(req_id)) is not None:
                request = progress.request
                if (end := request.num_computed_tokens + count) >= progress.due_at:
                    due.append(Due(progress, count, end, request.num_preemptions))
        self._due.append(due)

    def count_due_blocks(self) -> int:
        """Return how many blocks the oldest step in flight leaves to be stored."""
        missing = sum(due.end - due.progress.stored_tokens for due in self._due[0]) // self._block_size
        own = sum(due.new // self._block_size + 1 for due in self._due[0])
        return min(missing, own + CATCH_UP_BLOCKS) * len(self._groups)

    def on_steps_aborted(self) -> None:
        self._due.clear()

    def on_step_completed(self, write: Callable[[list[BlockCopy]], bool]) -> None:
        """Store what the oldest step in flight has filled. `write` returns whether all shards wrote their parts.

        Each call of `write` waits for the device and for the TP workers, so it takes a batch of every request.
        """
        pending = list(self._take_due())
        while pending := [(progress, tokens) for progress, tokens in pending if progress.stored_tokens < tokens]:
            batches = [self._reserve(progress, tokens) for progress, tokens in pending]
            if copies := [copy for batch in batches for copy in batch.copies]:
                (self._pool.publish if write(copies) else self._pool.discard)(copy.location for copy in copies)
            pending = [item for item, batch in zip(pending, batches, strict=True) if self._advance(item[0], batch)]

    def _take_due(self) -> Iterator[tuple[Progress, int]]:
        """Yield each request with blocks to store after the oldest step in flight, and up to which token."""
        catch_up = CATCH_UP_BLOCKS * self._block_size
        for progress, new, end, preemptions in self._due.popleft():
            request = progress.request
            # After a preemption, the request's blocks are others, which a later step may still have to write.
            if request.status == RequestStatus.RUNNING and request.num_preemptions == preemptions:
                # `end` includes draft tokens, which may be rejected. Only accepted tokens have hashes.
                tokens = min(end, len(request.block_hashes) * self._tokens_per_hash)
                if tokens >= progress.due_at:
                    tokens -= tokens % self._block_size
                    self._skip_dropped_blocks(progress, tokens)
                    earlier = max(0, end - new - progress.stored_tokens) // self._block_size * self._block_size
                    postponed = max(0, earlier - catch_up)
                    catch_up -= earlier - postponed
                    progress.due_at = max(tokens, self._min_tokens + 1) if postponed else tokens + self._block_size
                    yield progress, tokens - postponed

    def _skip_dropped_blocks(self, progress: Progress, tokens: int) -> None:
        """Start after the blocks that have left the sliding windows of all cache groups."""
        if not progress.stored_tokens:
            tables: Sequence[Any] = self._cache.get_blocks(progress.request.request_id).blocks
            starts = (_count_leading_nulls(tables[group.group_idx]) * group.tokens_per_block for group in self._groups)
            progress.stored_tokens = min(tokens, *starts)

    def _reserve(self, progress: Progress, tokens: int) -> Batch:
        """Reserve slots for the blocks that follow a request's stored prefix."""
        start = progress.stored_tokens
        end = min(tokens, start + BLOCKS_PER_BATCH * self._block_size)
        blocks = {key: block for key, *block in self._iter_blocks(progress.request, start, end)}
        positions = [position for _, _, position in blocks.values()]
        request = progress.request
        stamp, may_read = self.provenance.stamp(request), partial(self.provenance.may_read, request)
        reserved = self._pool.reserve(request.request_id, list(blocks), positions, stamp, may_read)
        if progress.last_key is not None and not self._is_stored(progress.last_key):
            # The pool was reset, or has evicted the prefix from its end.
            self._pool.discard(reserved.values())
            progress.stored_tokens, progress.last_key = 0, None
            return self._reserve(progress, tokens)
        copies = [BlockCopy(blocks[key][0], blocks[key][1], location) for key, location in reserved.items()]
        return Batch(end, sorted(zip(positions, blocks, strict=True)), copies)

    def _advance(self, progress: Progress, batch: Batch) -> bool:
        """Extend a request's stored prefix. Return False at a gap, which is tried again with its next block."""
        for position, key in batch.keys:
            if not self._is_stored(key):
                progress.stored_tokens = position - self._block_size
                return False
            progress.last_key = key
        progress.stored_tokens = batch.end
        return True

    def _iter_blocks(self, request: Request, start: int, end: int) -> Iterator[tuple[bytes, int, int, int]]:
        """Yield the key, cache group, id and end position of each block that ends in the tokens (`start`, `end`]."""
        tables: Sequence[Any] = self._cache.get_blocks(request.request_id).blocks
        for group in self._groups:
            size = group.tokens_per_block
            for index in range(start // size, end // size):
                if not (block := tables[group.group_idx][index]).is_null:  # null: outside of a sliding window
                    block_hash = request.block_hashes[(index + 1) * group.hashes_per_chunk - 1]
                    key = make_offload_key(block_hash, group.group_idx)
                    yield key, group.group_idx, block.block_id, (index + 1) * size

    def _is_stored(self, key: bytes) -> bool:
        return (location := self._pool.find(key)) is not None and location.segment == self._segment


def _count_leading_nulls(blocks: Sequence[KVCacheBlock]) -> int:
    return bisect_left(blocks, True, key=lambda block: not block.is_null) if blocks[0].is_null else 0
