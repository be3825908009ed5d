"""A request that a rank serves for itself before it serves others.

A model may be built, and even run once without a request, and still fail on each real one: rank after rank would end on
the first that comes. So a rank goes all the way once: schedules, computes, samples, drafts, and takes drafts back.
"""

from __future__ import annotations

from vllm.sampling_params import SamplingParams
from vllm.v1.engine.core import EngineCore
from vllm.v1.request import Request

from elastic_daemon.rank.scheduler import ElasticScheduler
from elastic_daemon.rank.worker import executor_worker


def answer_own_request(scheduler: ElasticScheduler, core: EngineCore, tokens: int) -> None:
    """Needs a group to rehearse in; what the rank says there is of no use. All is as before afterwards."""
    executor = core.model_executor
    params = SamplingParams(temperature=0, max_tokens=tokens, ignore_eos=True)
    prompt = [0, 1] * tokens  # repeated, so that a search for what came before finds something to draft
    scheduler.add_request(Request("own", prompt, params, None, block_hasher=core.request_block_hasher))
    while scheduler.has_unfinished_requests():
        planned = scheduler.schedule()
        output = executor.execute_model(planned)
        if output is None:
            output = executor.sample_tokens(scheduler.get_grammar_bitmask(planned))
        scheduler.update_from_output(planned, output)
        core.post_step(planned.total_num_scheduled_tokens > 0)
    scheduler.void_steps()
    executor_worker(executor).forget_requests()
    scheduler.reset_prefix_cache(reset_connector=True)
