"""No more adapters among running requests than a step has slots for (`--max-loras`), and who gives one up.

vLLM 0.32 counts only those of the step that it plans. A prompt may have to sit one out: for room, where many have come
at once after a fault. Another adapter then gets its slot, and the next step ends the rank.
"""

from __future__ import annotations

from collections import Counter
from typing import Any

from vllm.v1.core.kv_cache_manager import KVCacheBlocks
from vllm.v1.core.sched.scheduler import Scheduler
from vllm.v1.request import Request, RequestStatus


def keep_slots_of_all_that_run(scheduler: Scheduler) -> None:
    """A request that would need one more finds no room in this step."""
    if scheduler.lora_config is None:
        return
    allocate = scheduler.kv_cache_manager.allocate_slots

    def allocate_slots(request: Request, tokens: int, **options: Any) -> KVCacheBlocks | None:
        if request.status != RequestStatus.RUNNING and adapter_in_the_way(scheduler, request) is not None:
            return None
        return allocate(request, tokens, **options)

    scheduler.kv_cache_manager.allocate_slots = allocate_slots


def adapter_in_the_way(scheduler: Scheduler, request: Request) -> int | None:
    """If the adapter of this request finds no slot: the one that fewest running requests use."""
    if scheduler.lora_config is None or not request.lora_request:
        return None
    users = Counter(one.lora_request.lora_int_id for one in scheduler.running if one.lora_request)
    if request.lora_request.lora_int_id in users or len(users) < scheduler.lora_config.max_loras:
        return None
    return int(min(sorted(users), key=users.__getitem__))
