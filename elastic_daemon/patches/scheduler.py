"""Fixes for vLLM's scheduler. Most of the bugs show only when many requests arrive at once, as after a fault."""

import contextlib
import math
from collections import Counter
from collections.abc import Callable, Iterator
from functools import partial
from types import SimpleNamespace
from typing import Any

import structlog
from vllm.config import VllmConfig
from vllm.distributed.kv_events import EventPublisher, EventPublisherFactory
from vllm.v1.core import kv_cache_coordinator
from vllm.v1.core.kv_cache_manager import KVCacheBlocks
from vllm.v1.core.kv_cache_utils import get_max_concurrency_for_kv_cache_config
from vllm.v1.core.sched import scheduler as scheduler_module
from vllm.v1.core.sched.output import SchedulerOutput
from vllm.v1.core.sched.request_queue import SchedulingPolicy
from vllm.v1.core.sched.scheduler import Scheduler
from vllm.v1.core.single_type_kv_cache_manager import SingleTypeKVCacheManager, SlidingWindowManager
from vllm.v1.kv_cache_interface import KVCacheConfig
from vllm.v1.request import Request, RequestStatus

from elastic_daemon import patches
from elastic_daemon.patches.overrides import override_attrs

log = structlog.get_logger(__name__)

AllocateSlots = Callable[..., KVCacheBlocks | None]


@contextlib.contextmanager
def during_construction(config: VllmConfig, cache: KVCacheConfig, get_rank: Callable[[], int]) -> Iterator[None]:
    """Apply the patches that affect `Scheduler.__init__`. The rank's number selects its KV event port."""
    original = kv_cache_coordinator.partial_hash_hits_enabled

    def hits_enabled(*args: Any, **kwargs: Any) -> bool:
        if not original(*args, **kwargs):
            return False
        longest_request = round(cache.num_blocks / get_max_concurrency_for_kv_cache_config(config, cache))
        needed = longest_request + len(cache.kv_cache_groups) + 1  # one copy per group, and the null block
        if cache.num_blocks < needed:
            reason = f"partial prefix hits need a KV cache of {needed} blocks, but it has {cache.num_blocks}"
            log.warning("flag_without_effect", flag="--prefix-match-unit", reason=reason)
        return bool(cache.num_blocks >= needed)

    def create(events: Any, position: int) -> EventPublisher:
        return EventPublisherFactory.create(events, position if events is None else get_rank())

    with (
        patches.applied(
            "scheduler.event_ports", scheduler_module, EventPublisherFactory=SimpleNamespace(create=create)
        ),
        patches.applied("scheduler.partial_hit_capacity", kv_cache_coordinator, partial_hash_hits_enabled=hits_enabled),
    ):
        yield


def guard_allocation(scheduler: Scheduler) -> None:
    """Make block allocation fail for requests that must wait a step. The scheduler treats that as a full cache."""
    manager = scheduler.kv_cache_manager
    if patches.is_needed("scheduler.unwritten_blocks") and (
        manager.coordinator.enable_partial_hash_hits or any(map(_is_conv, manager.coordinator.single_type_managers))
    ):
        patches.wrap("scheduler.unwritten_blocks", manager, allocate_slots=partial(_wait_for_blocks, scheduler))
    if scheduler.lora_config is not None:
        patches.wrap("scheduler.lora_slots", manager, allocate_slots=partial(_wait_for_lora_slot, scheduler))


def _wait_for_blocks(scheduler: Scheduler, original: AllocateSlots) -> AllocateSlots:
    def allocate_slots(request: Request, num_tokens: int, **kwargs: Any) -> KVCacheBlocks | None:
        hit_tokens = kwargs.get("num_new_computed_tokens")
        if hit_tokens and _ends_in_unwritten_block(scheduler, hit_tokens, kwargs["new_computed_blocks"]):
            return None
        return original(request, num_tokens, **kwargs)

    return allocate_slots


def _is_conv(manager: SingleTypeKVCacheManager) -> bool:
    """Return whether the layers look back at most one block. If they are attention, a hit is only a step late."""
    block: int = manager.block_size
    return isinstance(manager, SlidingWindowManager) and int(manager.get_num_skipped_tokens(2 * block)) >= block


def _ends_in_unwritten_block(scheduler: Scheduler, hit_tokens: int, hit: KVCacheBlocks) -> bool:
    """Return whether the step being scheduled has yet to copy or compute a part of the hit's last block."""
    for manager, blocks in zip(scheduler.kv_cache_manager.coordinator.single_type_managers, hit.blocks, strict=True):
        if not blocks or (hit_tokens % manager.block_size == 0 and not _is_conv(manager)):
            continue
        last, position = blocks[-1], slice(len(blocks) - 1, len(blocks))
        behind = (request for request in scheduler.running if request.num_computed_tokens < hit_tokens)
        unwritten = [block for request in behind for block in manager.req_to_blocks[request.request_id][position]]
        unwritten += (copy for _, copy in manager._pending_cow_copies)
        if any(block is last for block in unwritten):
            return True
    return False


def _wait_for_lora_slot(scheduler: Scheduler, original: AllocateSlots) -> AllocateSlots:
    def allocate_slots(request: Request, num_tokens: int, **kwargs: Any) -> KVCacheBlocks | None:
        if request.status != RequestStatus.RUNNING and blocking_adapter(scheduler, request) is not None:
            return None
        return original(request, num_tokens, **kwargs)

    return allocate_slots


def blocking_adapter(scheduler: Scheduler, request: Request) -> int | None:
    """If the request's LoRA adapter has no free slot, return the id of the least used running adapter."""
    if scheduler.lora_config is None or not request.lora_request:
        return None
    users = Counter(other.lora_request.lora_int_id for other in scheduler.running if other.lora_request)
    if request.lora_request.lora_int_id in users or len(users) < scheduler.lora_config.max_loras:
        return None
    return int(min(sorted(users), key=users.__getitem__))


class Scheduler032(Scheduler):
    """Fixes bugs that only vLLM 0.32 has. Overrides are not patches, so the catalog does not list them."""

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self._encoding: set[Request] = set()
        """Under priority scheduling, the requests with encoder inputs in the step being scheduled."""

    def _mamba_block_aligned_split(self, request: Request, num_tokens: int, *hit_tokens: int) -> int:
        """End a chunk that starts inside a block at the end of that block.

        Otherwise the block keeps the Mamba state of a partial prefix hit, and the cache offers that as the state at the
        block's end. This happens when the chunk runs past a short prompt into the output of a replayed request.
        """
        start, block = request.num_computed_tokens + sum(hit_tokens), self.cache_config.block_size
        num_tokens = super()._mamba_block_aligned_split(request, num_tokens, *hit_tokens)
        if self.mamba_partial_cache_hit and start % block and start < request.num_tokens - 1:
            return min(num_tokens, -start % block)
        return num_tokens

    def _allocate_encoder_inputs(self, request: Request, *inputs: list[int]) -> None:
        if self.policy == SchedulingPolicy.PRIORITY:
            self._encoding.add(request)
        super()._allocate_encoder_inputs(request, *inputs)

    def _update_after_schedule(self, scheduler_output: SchedulerOutput) -> None:
        self._encoding.clear()
        super()._update_after_schedule(scheduler_output)

    def _request_blocks_can_be_freed(self, request: Request) -> bool:
        """Do not preempt a request in a step that encodes its images.

        vLLM would drop it from the step but keep the images marked as cached, and the worker would crash on them later.
        """
        return request not in self._encoding and super()._request_blocks_can_be_freed(request)

    def _try_schedule_encoder_inputs(
        self, request: Request, computed: int, num_tokens: int, budget: int, **kwargs: int
    ) -> Any:
        """Finish one image before waiting for encoder cache space for the next.

        A draft model reads one token ahead, so vLLM stops a token before an image that does not fit, and keeps each
        image until a token past its end. The first of two adjacent images would never be freed. Drafting works without
        that token.
        """
        scheduled = self._schedule_whole_images(request, computed, num_tokens, budget, **kwargs)
        if scheduled[1] or not self.num_prefill_lookahead:
            return scheduled
        lookahead = range(computed + 1, computed + 1 + self.num_prefill_lookahead)
        starts = [item.mm_position.offset for item in request.mm_features if item.mm_position.offset in lookahead]
        if not starts:
            return scheduled
        return self._schedule_whole_images(request, computed, min(num_tokens, starts[0] - computed), budget)

    def _free_encoder_inputs(self, request: Request) -> None:
        with override_attrs(self, num_prefill_lookahead=0) if self.num_prefill_lookahead else contextlib.nullcontext():
            super()._free_encoder_inputs(request)

    def _schedule_whole_images(
        self, request: Request, computed: int, num_tokens: int, *args: Any, **kwargs: Any
    ) -> Any:
        """Honor `--disable-chunked-mm-input`: wait for a step that fits the whole image, if there can be one.

        vLLM ends a chunk before an image that does not fit, but then takes as much of it as the next step allows.
        Models such as Gemma 4 attend to all tokens of an image at once, so a split image changes the output.
        """
        config = self.scheduler_config
        # Chunks of Mamba models end at a block regardless of the token budget.
        if config.disable_chunked_mm_input and not self.need_mamba_block_aligned_split:
            has_full_budget = self.running[:1] in ([], [request])
            max_chunk = config.long_prefill_token_threshold or math.inf
            if num_tokens < _remaining_image_tokens(request, computed) <= max_chunk and not has_full_budget:
                num_tokens = 0
        return super()._try_schedule_encoder_inputs(request, computed, num_tokens, *args, **kwargs)


def _remaining_image_tokens(request: Request, computed: int) -> int:
    """Return the number of tokens left in the image that the next token belongs to, or 0 if that token is text."""
    for item in request.mm_features:
        position = item.mm_position
        if position.offset <= computed < position.offset + position.length:
            return int(position.offset + position.length - computed)
    return 0
