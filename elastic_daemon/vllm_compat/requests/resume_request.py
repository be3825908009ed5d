"""Resume a request on another rank with the tokens that it has already generated.

The new rank admits those tokens *as output*, as after a preemption. Appending them to the prompt would reset
penalties, grammars, seeds and token budgets. They travel in `SamplingParams.extra_args`, a public field that reaches
the scheduler and every worker unchanged.
"""

import copy
from collections.abc import Mapping, Sequence
from typing import Any

from vllm.sampling_params import SamplingParams
from vllm.v1.engine import EngineCoreEventType, EngineCoreOutput
from vllm.v1.request import Request, RequestStatus

from elastic_daemon.vllm_compat.by_version import VLLM

RESUME_KEY = "elastic_output_token_ids"
RANK_HINT_KEY = "elastic_rank_hint"
ADMISSION_KEY = "elastic_admission_epoch"
LEASE_AGE_KEY = "elastic_lease_age_s"
LEASE_START_KEY = "elastic_lease_start"


def make_resume_params(params: SamplingParams, output_token_ids: Sequence[int]) -> SamplingParams:
    """Return a copy of `params` for a request that has already generated `output_token_ids`.

    Prompt logprobs were delivered with the first token, so the copy drops them and may use the prefix cache.
    """
    resumed = params.clone()
    resumed.extra_args = {**(params.extra_args or {}), RESUME_KEY: list(output_token_ids)}
    if wants_prompt_logprobs(params):
        resumed.prompt_logprobs = resumed.prompt_logprob_token_ids = resumed.prompt_logprob_start = None
        resumed.skip_reading_prefix_cache = False
    return resumed


def with_admission_epoch(params: SamplingParams, epoch: int) -> SamplingParams:
    """Return parameters that tell a moved request's new rank which losses it has outlived."""
    moved = copy.copy(params)
    moved.extra_args = {**(params.extra_args or {}), ADMISSION_KEY: epoch}
    return moved


def with_rank_hint(params: SamplingParams, rank: int) -> SamplingParams:
    """Return parameters for a request that an earlier front end ran on `rank`, which may still have its KV blocks."""
    hinted = copy.copy(params)
    hinted.extra_args = {**(params.extra_args or {}), RANK_HINT_KEY: rank}
    return hinted


def get_rank_hint(params: SamplingParams | None) -> int | None:
    extra: dict[str, int] = (params.extra_args if params is not None else None) or {}
    return extra.get(RANK_HINT_KEY)


def get_admission_epoch(params: SamplingParams | None) -> int | None:
    """Use it only for a retry attempt: in a first one, the client may have set it."""
    extra: dict[str, int] = (params.extra_args if params is not None else None) or {}
    return extra.get(ADMISSION_KEY)


def wants_prompt_logprobs(params: SamplingParams | None) -> bool:
    return params is not None and (params.prompt_logprobs is not None or params.prompt_logprob_token_ids is not None)


def has_remote_blocks(params: SamplingParams | None) -> bool:
    """Return True if a prefill server has computed the prompt."""
    transfer = ((params.extra_args if params is not None else None) or {}).get("kv_transfer_params")
    return isinstance(transfer, Mapping) and bool(transfer.get("do_remote_prefill"))


def with_lease_age(params: SamplingParams | None, age_s: float) -> SamplingParams | None:
    """Return parameters that say how long remote blocks have waited. The rank's node may have another clock."""
    if params is None or not has_remote_blocks(params):
        return params
    aged = copy.copy(params)
    aged.extra_args = {**(params.extra_args or {}), LEASE_AGE_KEY: age_s}
    return aged


def note_lease_start(params: SamplingParams | None, now: float) -> None:
    """Convert the age to the rank's clock. Call this when the request arrives, because it may wait for a step."""
    if params is not None and params.extra_args is not None and has_remote_blocks(params):
        age_s = params.extra_args.get(LEASE_AGE_KEY)  # a request that only frees its blocks has the client's, if any
        params.extra_args[LEASE_START_KEY] = now - (age_s if isinstance(age_s, float) else 0.0)


def get_lease_start(params: SamplingParams | None, default: float) -> float:
    extra: dict[str, float] = (params.extra_args if params is not None else None) or {}
    return extra.get(LEASE_START_KEY, default)


def without_remote_blocks(params: SamplingParams | None) -> SamplingParams | None:
    """Return parameters that make the rank prefill locally, because the remote blocks may have been freed."""
    if params is None or params.extra_args is None or not has_remote_blocks(params):
        return params
    local, transfer = params.clone(), params.extra_args["kv_transfer_params"]
    local.extra_args = {**params.extra_args, "kv_transfer_params": {**transfer, "do_remote_prefill": False}}
    return local


def without_cached_blocks(params: SamplingParams) -> SamplingParams:
    """Return parameters that make the rank compute every token itself."""
    uncached = params.clone()
    uncached.skip_reading_prefix_cache = True
    return uncached


def strip_prefill_results(output: EngineCoreOutput) -> None:
    """Remove the results of a replay's prefill, so that neither the client nor vLLM's metrics get them twice."""
    output.new_prompt_logprobs_tensors = output.prompt_token_id_logprobs = output.prefill_stats = None
    if output.events:
        output.events = [event for event in output.events if event.type != EngineCoreEventType.QUEUED]


def strip_resume_tokens(params: SamplingParams | None) -> None:
    """Remove resume tokens from a new request: clients may set `extra_args`, but must not inject output."""
    if params is not None and params.extra_args:
        params.extra_args.pop(RESUME_KEY, None)
        params.extra_args.pop(RANK_HINT_KEY, None)


def get_resume_tokens(params: SamplingParams | None) -> list[int]:
    """Return the output tokens of a resumed request, or an empty list for a new one."""
    extra: dict[str, Any] = (params.extra_args if params is not None else None) or {}
    return list(extra.get(RESUME_KEY, ()))


def has_output(request: Request) -> bool:
    """Return True if a request has output, including resumed output that is withheld while its grammar compiles."""
    return bool(request.num_output_tokens or get_resume_tokens(request.sampling_params))


def restore_output_tokens(request: Request) -> None:
    """Append a resumed request's output tokens, as if it had been preempted after them.

    This does nothing while the request waits for its grammar. Call it again afterwards.
    """
    output = get_resume_tokens(request.sampling_params)
    if output and request.status != RequestStatus.WAITING_FOR_STRUCTURED_OUTPUT_GRAMMAR:
        # The prefix cache hit may exceed the prompt, which vLLM accepts only for a request that was preempted.
        request.num_preemptions += 1
        request.append_output_token_ids(output)


def save_output_tokens(request: Request) -> None:
    """Store the output so far in the sampling parameters, for a request that must restart on the same rank."""
    if request.sampling_params is not None and request.num_output_tokens:
        request.sampling_params = make_resume_params(request.sampling_params, request.output_token_ids)
        VLLM.refresh_prefix_cache_limit(request)
