"""Requests that vLLM accepts and its model runner V2 has no room for.

The runner finds that in the middle of a step, and raises. The request would end its rank, and then the one that takes
it over.
"""

from __future__ import annotations

from vllm import envs
from vllm.exceptions import VLLMValidationError
from vllm.sampling_params import SamplingParams

ALLOWED_TOKENS, BIASED_TOKENS, STOP_TOKENS = 1024, 1024, 128
"""Of one request, in the runner's tables. The module that has these numbers imports its kernels."""

SEEDS = 1 << 64


def require_room(params: SamplingParams) -> None:
    """Raises VLLMValidationError, with the parameter that is too long."""
    stops = params.all_stop_token_ids if params.min_tokens else ()
    bad_tokens = sum(map(len, params.bad_words_token_ids or ()))
    for name, counted, tokens, most in (
        ("allowed_token_ids", "tokens", len(params.allowed_token_ids or ()), ALLOWED_TOKENS),
        ("logit_bias", "tokens", len(params.logit_bias or ()), BIASED_TOKENS),
        ("stop_token_ids", "tokens with those of the model, for min_tokens", len(stops), STOP_TOKENS),
        ("bad_words", "tokens in all their spellings", bad_tokens, envs.VLLM_MAX_BAD_WORDS_TOTAL_TOKENS),
    ):
        if tokens > most:
            raise VLLMValidationError(f"{name} has {tokens} {counted}, and at most {most} are served", parameter=name)


def wrap_seed(params: SamplingParams | None) -> None:
    """Of one choice. vLLM has added its number to the client's seed, and the runner keeps 64 bits with a sign."""
    if params is not None and params.seed is not None:
        params.seed = (params.seed + SEEDS // 2) % SEEDS - SEEDS // 2
