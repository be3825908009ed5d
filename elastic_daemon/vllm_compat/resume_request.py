"""The boundary between prompt and output of a request that goes on elsewhere.

A request whose rank died is admitted on a survivor with the tokens that its client already has *as output*, as after a
preemption. Sent again as prompt they would restart penalties, grammars, seeds and token budgets.

The tokens travel in `SamplingParams.extra_args`, a public passage that reaches the scheduler and every worker
unchanged.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from vllm.sampling_params import SamplingParams
from vllm.v1.engine import EngineCoreEventType, EngineCoreOutput
from vllm.v1.request import Request, RequestStatus

from elastic_daemon.vllm_compat.by_version import VLLM

RESUME_KEY = "elastic_output_token_ids"


def make_resume_params(params: SamplingParams, output_token_ids: Sequence[int]) -> SamplingParams:
    """A copy of `params` that admits its request with `output_token_ids` already generated.

    The scores of the prompt came with the first of these tokens. The copy does not ask for them again, and may read the
    prefix cache, which a prompt that is to be scored must not.
    """
    resumed = params.clone()
    resumed.extra_args = {**(params.extra_args or {}), RESUME_KEY: list(output_token_ids)}
    if wants_prompt_logprobs(params):
        resumed.prompt_logprobs = resumed.prompt_logprob_token_ids = resumed.prompt_logprob_start = None
        resumed.skip_reading_prefix_cache = False
    return resumed


def wants_prompt_logprobs(params: SamplingParams | None) -> bool:
    """Whether a request wants scores of its prompt's tokens."""
    return params is not None and (params.prompt_logprobs is not None or params.prompt_logprob_token_ids is not None)


def has_remote_blocks(params: SamplingParams | None) -> bool:
    """Whether another server has computed the prompt."""
    transfer = ((params.extra_args if params is not None else None) or {}).get("kv_transfer_params")
    return isinstance(transfer, Mapping) and bool(transfer.get("do_remote_prefill"))


def without_remote_blocks(params: SamplingParams | None) -> SamplingParams | None:
    """The same for a rank that is to compute the prompt, where another server has done so: its blocks may be gone."""
    if params is None or params.extra_args is None or not has_remote_blocks(params):
        return params
    own, transfer = params.clone(), params.extra_args["kv_transfer_params"]
    own.extra_args = {**params.extra_args, "kv_transfer_params": {**transfer, "do_remote_prefill": False}}
    return own


def strip_prefill_results(output: EngineCoreOutput) -> None:
    """Of an output for a client that has tokens already: remove what belongs to the first token alone.

    A request that goes on elsewhere is queued and prefilled again there. Its client must not get the results of that
    twice, and vLLM's metrics must not count them twice.
    """
    output.new_prompt_logprobs_tensors = output.prompt_token_id_logprobs = output.prefill_stats = None
    if output.events:
        output.events = [event for event in output.events if event.type != EngineCoreEventType.QUEUED]


def strip_resume_tokens(params: SamplingParams | None) -> None:
    """Of a request as its client sends it: `extra_args` are the client's to set, output is not."""
    if params is not None and params.extra_args:
        params.extra_args.pop(RESUME_KEY, None)


def get_resume_tokens(params: SamplingParams | None) -> list[int]:
    """The output tokens a request is admitted with; empty for a fresh one."""
    extra: dict[str, Any] = (params.extra_args if params is not None else None) or {}
    return list(extra.get(RESUME_KEY, ()))


def restore_output_tokens(request: Request) -> None:
    """Give a scheduler request the output tokens it was admitted with, as if it had been preempted after them.

    One that waits for its grammar gets them when it is called again.
    """
    output = get_resume_tokens(request.sampling_params)
    if output and request.status != RequestStatus.WAITING_FOR_STRUCTURED_OUTPUT_GRAMMAR:
        # Its prefill has been counted where it ran first, and the prefix cache may hold more of it than its prompt:
        # vLLM takes that for a defect in a request that was never preempted.
        request.num_preemptions += 1
        request.prefill_stats = None
        request.append_output_token_ids(output)


def save_output_tokens(request: Request) -> None:
    """Let a request that has to start over in its own worker keep what it generated so far."""
    if request.sampling_params is not None and request.num_output_tokens:
        request.sampling_params = make_resume_params(request.sampling_params, request.output_token_ids)
        VLLM.refresh_prefix_cache_limit(request)
