"""Hits of the prefix cache that end within a block (`--prefix-match-unit`, with recurrent layers).

A request gets a copy of that block before its step. But the cache offers a block from when a step is planned that is to
fill it, and so the copy may be made too early. The request then attends to rubbish; on a GPU vLLM may notice, and end
the rank. Requests that begin alike meet this when they come in one step, as they do after a fault.

So they do with a convolution that keeps its last inputs as a short sliding window, as in Inkling: one kernel writes
these for the first request, and reads them for the second.
"""

from __future__ import annotations

import contextlib
from typing import Any

import structlog
from vllm.config import VllmConfig
from vllm.v1.core import kv_cache_coordinator
from vllm.v1.core.kv_cache_manager import KVCacheBlocks
from vllm.v1.core.kv_cache_utils import get_max_concurrency_for_kv_cache_config
from vllm.v1.core.sched.scheduler import Scheduler
from vllm.v1.core.single_type_kv_cache_manager import SingleTypeKVCacheManager, SlidingWindowManager
from vllm.v1.kv_cache_interface import KVCacheConfig
from vllm.v1.request import Request

from elastic_daemon.vllm_compat.changed import changed

log = structlog.get_logger(__name__)


def only_with_room(config: VllmConfig, cache: KVCacheConfig) -> contextlib.AbstractContextManager[None]:
    """While a scheduler is made: hits end with blocks where the cache has none to spare for the copies.

    vLLM accepts a cache that holds the longest request without them. Such a request would wait for good, and all
    behind it.
    """
    wanted = kv_cache_coordinator.partial_hash_hits_enabled

    def enabled(*arguments: Any, **options: Any) -> bool:
        if not wanted(*arguments, **options):
            return False
        longest = round(cache.num_blocks / get_max_concurrency_for_kv_cache_config(config, cache))
        least = longest + len(cache.kv_cache_groups) + 1  # a copy in each group, and the block that stands for none
        if cache.num_blocks < least:
            reason = f"hits within a block need a KV cache of {least} blocks, and it has {cache.num_blocks}"
            log.warning("flag_without_effect", flag="--prefix-match-unit", reason=reason)
        return bool(cache.num_blocks >= least)

    return changed(kv_cache_coordinator, partial_hash_hits_enabled=enabled)


def wait_for_blocks_to_copy(scheduler: Scheduler) -> None:
    """Such a request finds no room in this step, as one does whose state of a recurrent layer is not there yet."""
    cache = scheduler.kv_cache_manager
    if not (cache.coordinator.enable_partial_hash_hits or any(map(_convolves, cache.coordinator.single_type_managers))):
        return
    allocate = cache.allocate_slots

    def allocate_slots(request: Request, tokens: int, **options: Any) -> KVCacheBlocks | None:
        hit = options.get("num_new_computed_tokens")
        if hit and _ends_in_unwritten(scheduler, hit, options["new_computed_blocks"]):
            return None
        return allocate(request, tokens, **options)

    cache.allocate_slots = allocate_slots


def finish_blocks_of_hits(scheduler: Scheduler) -> None:
    """A step that begins within a block ends with that, also where layers can hand out a state from within a step.

    Else the block keeps the state of the hit, and the cache offers that as the one at its end. It does so if the prompt
    ends soon after, and the step goes on: through the output of a request that has moved or starts over.
    """
    if not scheduler.mamba_partial_cache_hit:
        return
    split, block = scheduler._mamba_block_aligned_split, scheduler.cache_config.block_size

    def split_at_block(request: Request, tokens: int, *hits: int) -> int:
        start, tokens = request.num_computed_tokens + sum(hits), split(request, tokens, *hits)
        return min(tokens, -start % block) if start % block and start < request.num_tokens - 1 else tokens

    scheduler._mamba_block_aligned_split = split_at_block


def _convolves(manager: SingleTypeKVCacheManager) -> bool:
    """Whether its layers look back one block at most. If they are attention after all, a hit only comes a step late."""
    block: int = manager.block_size
    return isinstance(manager, SlidingWindowManager) and int(manager.get_num_skipped_tokens(2 * block)) >= block


def _ends_in_unwritten(scheduler: Scheduler, hit: int, found: KVCacheBlocks) -> bool:
    """Whether the step that is being planned is to copy or to compute some of the last block's part of `hit` tokens."""
    for manager, blocks in zip(scheduler.kv_cache_manager.coordinator.single_type_managers, found.blocks, strict=True):
        if not blocks or (hit % manager.block_size == 0 and not _convolves(manager)):
            continue
        last, place = blocks[-1], slice(len(blocks) - 1, len(blocks))
        behind = (request for request in scheduler.running if request.num_computed_tokens < hit)
        unwritten = [block for request in behind for block in manager.req_to_blocks[request.request_id][place]]
        unwritten += (copy for _, copy in manager._pending_cow_copies)
        if any(block is last for block in unwritten):
            return True
    return False
