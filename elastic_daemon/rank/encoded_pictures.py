"""The cache of encoded pictures while many prompts are read at once, as they are after a fault.

vLLM 0.32 can count a picture as encoded that never was, and can have requests wait for each other's room for good.
"""

from __future__ import annotations

from typing import Any

from vllm.v1.core.sched.output import SchedulerOutput
from vllm.v1.core.sched.request_queue import SchedulingPolicy
from vllm.v1.core.sched.scheduler import Scheduler
from vllm.v1.request import Request

from elastic_daemon.vllm_compat.changed import changed


def encode_what_is_planned(scheduler: Scheduler) -> None:
    """A request is not preempted in a step that encodes for it: whoever needs its blocks waits for the next.

    By priority vLLM takes a request out of the step that it plans, but leaves its pictures in the cache. The worker
    would miss them later, and that ends the rank.
    """
    if scheduler.policy != SchedulingPolicy.PRIORITY:
        return
    allocate, planned = scheduler._allocate_encoder_inputs, scheduler._update_after_schedule
    can_go = scheduler._request_blocks_can_be_freed
    encoding: set[Request] = set()

    def allocate_pictures(request: Request, *pictures: list[int]) -> None:
        encoding.add(request)
        allocate(request, *pictures)

    def after_planning(step: SchedulerOutput) -> None:
        encoding.clear()
        planned(step)

    scheduler._allocate_encoder_inputs, scheduler._update_after_schedule = allocate_pictures, after_planning
    scheduler._request_blocks_can_be_freed = lambda request: request not in encoding and can_go(request)


def finish_pictures_before_waiting(scheduler: Scheduler) -> None:
    """A request that waits for room for its next picture holds none for the one before.

    A model that drafts reads a token ahead. So vLLM stops a token before a picture that has no room, and keeps each a
    token past its end. Of two in a row the first would stay for good. Drafts can do without that token.
    """
    plan, free = scheduler._try_schedule_encoder_inputs, scheduler._free_encoder_inputs

    def plan_pictures(request: Request, computed: int, tokens: int, budget: int, **options: int) -> Any:
        found = plan(request, computed, tokens, budget, **options)
        ahead = range(computed + 1, computed + 1 + scheduler.num_prefill_lookahead)
        starts = [picture.mm_position.offset for picture in request.mm_features if picture.mm_position.offset in ahead]
        if found[1] or not starts:
            return found
        return plan(request, computed, min(tokens, starts[0] - computed), budget)

    def free_pictures(request: Request) -> None:
        with changed(scheduler, num_prefill_lookahead=0):
            free(request)

    if scheduler.num_prefill_lookahead:
        scheduler._try_schedule_encoder_inputs, scheduler._free_encoder_inputs = plan_pictures, free_pictures
