"""Without chunked prefill a request is read in one step, and one that has moved with its answer so far.

Before 0.36 vLLM only asks that `--max-num-batched-tokens` holds the longest. But some ways to draft take a part of each
step, and `--max-num-scheduled-tokens` may be less. A request that no step has room for would block the queue for good.
"""

from __future__ import annotations

import structlog
from vllm.config import VllmConfig

from elastic_daemon.settings.resolve import flag_of

log = structlog.get_logger(__name__)


def make_room(config: VllmConfig) -> None:
    """Let steps be as large as the longest request needs them."""
    scheduler, speculative = config.scheduler_config, config.speculative_config
    if scheduler.enable_chunked_prefill:
        return
    longest = config.model_config.max_model_len - 1  # with one more it has ended
    drafts = 0 if speculative is None else speculative.max_num_new_slots_for_drafting
    for name, least in (("max_num_scheduled_tokens", longest), ("max_num_batched_tokens", longest + drafts)):
        if (given := getattr(scheduler, name)) is not None and given < least:
            log.warning(
                "flag_replaced",
                flag=f"{flag_of(name)} {given}",
                instead=least,
                reason="without chunked prefill the longest request, and its drafts, have to fit one step",
            )
            setattr(scheduler, name, least)
            config._set_compile_ranges()  # the last one ends with the largest step
