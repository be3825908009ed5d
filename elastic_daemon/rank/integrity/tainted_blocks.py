"""Keeps KV blocks that may hold corrupted values from being read again. The scheduler decides, and workers zero."""

from collections.abc import Callable, Iterable, Sequence

import torch
from vllm.utils.torch_utils import async_tensor_h2d
from vllm.v1.core.block_pool import BlockPool
from vllm.v1.core.kv_cache_utils import KVCacheBlock
from vllm.v1.core.sched.output import SchedulerOutput


class BlocksToZero(list[int]):
    """A step's `new_block_ids_to_zero`, which also carries the blocks for `zero_blocks` to all shards."""

    tainted: list[int]


class TaintedBlocks:
    """Evicts blocks from the prefix cache at once, and has each zeroed in the step that allocates it again.

    NaN must not outlive its request, because several attention kernels mask by multiplying by zero. But until a block
    is reused, another request, an offload or a remote reader may read it, and zeros would be wrong without a sign.
    """

    def __init__(self, pool: BlockPool) -> None:
        self._pool = pool
        self._reused: list[KVCacheBlock] = []
        self._zeroing: dict[int, list[int]] = {}  # by the id of a step in flight

    def add(self, block_ids: Iterable[int]) -> None:
        blocks = [self._pool.blocks[block_id] for block_id in block_ids]
        self._pool.evict_blocks({block.block_id for block in blocks})
        self._wait_for_reuse([block for block in blocks if not block.is_null])
        self._reused += (block for block in blocks if block.is_null)  # nothing depends on its content

    def _wait_for_reuse(self, blocks: Sequence[KVCacheBlock]) -> None:
        self._pool.touch(blocks)
        self._pool.unpin_blocks(blocks, self._on_reuse)

    def _on_reuse(self, block: KVCacheBlock) -> None:
        self._reused.append(block)

    def on_step_scheduled(self, step: SchedulerOutput, get_loading_block_ids: Callable[[], set[int]]) -> list[int]:
        """Make the step zero the tainted blocks that it has allocated, and return them."""
        if not self._reused:
            return []
        reused, self._reused, loading = self._reused, [], get_loading_block_ids()
        # vLLM also reports free blocks, in a reset of the prefix cache. A load is not ordered with the steps.
        due = {b.block_id for b in reused if b.is_null or (b.ref_cnt and b.block_id not in loading)}
        self._wait_for_reuse([block for block in reused if block.block_id not in due])
        step.new_block_ids_to_zero = to_zero = BlocksToZero(step.new_block_ids_to_zero or ())
        self._zeroing[id(step)] = to_zero.tainted = sorted(due)
        return [block_id for block_id in due if not self._pool.blocks[block_id].is_null]

    def on_step_completed(self, step: SchedulerOutput) -> None:
        self._zeroing.pop(id(step), None)

    def on_steps_aborted(self) -> None:
        while self._zeroing:
            self.add(self._zeroing.popitem()[1])


def get_tainted_block_ids(step: SchedulerOutput) -> Sequence[int]:
    """Return the blocks to zero before a step."""
    return step.new_block_ids_to_zero.tainted if isinstance(step.new_block_ids_to_zero, BlocksToZero) else ()


def zero_blocks(caches: Sequence[torch.Tensor], num_blocks: int, block_ids: Sequence[int]) -> None:
    """Zero blocks in all of a runner's caches. vLLM's own zeroing skips recurrent states, and most models."""
    ids = async_tensor_h2d(list(block_ids), dtype=torch.int64, device=caches[0].device)
    for cache in {(cache.data_ptr(), cache.shape, cache.stride(), cache.dtype): cache for cache in caches}.values():
        raw = cache.view(torch.uint8) if cache.itemsize == 1 else cache  # index_fill_ does not support fp8
        raw.unflatten(0, (num_blocks, -1)).index_fill_(0, ids, 0)
