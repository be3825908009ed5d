"""Extracts from a vLLM request everything that decides which prefix cache blocks it can share."""

from collections.abc import Sequence

import numpy as np
from vllm.v1.engine import EngineCoreRequest

from elastic_daemon.frontend.requests.prefix_index import PrefixKeys
from elastic_daemon.vllm_compat.requests.resume_request import wants_prompt_logprobs

EMBEDDING_COLUMNS = 4
"""The sum of this many values of a prompt embedding stands in for its token id."""


def make_prefix_keys(request: EngineCoreRequest) -> PrefixKeys:
    lora = request.lora_request
    namespace = request.cache_salt or None, lora and (lora.lora_name, lora.lora_path)
    mm_items = [(feature.mm_position.offset, feature.identifier) for feature in request.mm_features or ()]
    return PrefixKeys(_prompt_values(request), namespace, mm_items, _max_cached_tokens(request))


def _prompt_values(request: EngineCoreRequest) -> Sequence[float]:
    """Return one number per prompt position."""
    values = request.prompt_token_ids
    if request.prompt_embeds is not None:
        sums = request.prompt_embeds[:, :EMBEDDING_COLUMNS].detach().double().numpy().sum(axis=1)
        values = sums if values is None else sums + values
    if isinstance(values, np.ndarray):  # a memoryview is faster to iterate, but decoded arrays can be unaligned
        return np.require(values, requirements="A").data
    return values


def _max_cached_tokens(request: EngineCoreRequest) -> int | None:
    """Return how much of the prompt may come from the cache, which stores no logprobs, or None for all of it."""
    params = request.sampling_params
    if params is not None and params.skip_reading_prefix_cache:
        return 0
    return params.prompt_logprob_start or 0 if wants_prompt_logprobs(params) else None
