"""Pictures that are read in one step (`--disable-chunked-mm-input`, implied on GPUs by models such as Gemma 4).

Each of their tokens attends to all others, so one that is read in parts gives another answer. vLLM 0.32 ends a step
before a picture that does not fit, but from there takes as much of it as the next step has room for. That is seldom too
little, unless many prompts come at once, as they do after a fault.
"""

from __future__ import annotations

import math
from typing import Any

from vllm.v1.core.sched.scheduler import Scheduler
from vllm.v1.request import Request


def keep_pictures_whole(scheduler: Scheduler) -> None:
    """A request waits for a step with room, where one can come."""
    config = scheduler.scheduler_config
    if not config.disable_chunked_mm_input or scheduler.need_mamba_block_aligned_split:
        return  # steps of recurrent layers end with a block, whatever room they have
    plan, most = scheduler._try_schedule_encoder_inputs, config.long_prefill_token_threshold or math.inf

    def plan_pictures(request: Request, computed: int, tokens: int, *arguments: Any, **options: Any) -> Any:
        # The first request of a step has all the room that there is.
        if tokens < _rest_of_picture(request, computed) <= most and scheduler.running[:1] not in ([], [request]):
            tokens = 0
        return plan(request, computed, tokens, *arguments, **options)

    scheduler._try_schedule_encoder_inputs = plan_pictures


def _rest_of_picture(request: Request, computed: int) -> int:
    """Of the one that the next token belongs to; 0 if it is text."""
    for picture in request.mm_features:
        place = picture.mm_position
        if place.offset <= computed < place.offset + place.length:
            return int(place.offset + place.length - computed)
    return 0
