"""Only requests that exceed model runner V2's tables are rejected."""

import pytest
from vllm import envs
from vllm.exceptions import VLLMValidationError
from vllm.sampling_params import SamplingParams
from vllm.v1.worker.gpu.sample import logit_bias as tables

from elastic_daemon.frontend.requests.validation import validate_runner_limits, wrap_seed

pytestmark = [pytest.mark.contract, pytest.mark.newer_vllm]


def with_stops(tokens, min_tokens=1):
    params = SamplingParams(stop_token_ids=list(range(1, tokens)), min_tokens=min_tokens)
    params.update_from_generation_config({}, eos_token_id=0)
    return params


def with_bad_words(tokens):
    params = SamplingParams()
    params._bad_words_token_ids = [[1], [2] * (tokens - 1)]
    return params


LIMITS = {
    "allowed_token_ids": (tables.MAX_NUM_ALLOWED_TOKEN_IDS, lambda n: SamplingParams(allowed_token_ids=[*range(n)])),
    "logit_bias": (tables.MAX_NUM_LOGIT_BIAS_TOKENS, lambda n: SamplingParams(logit_bias=dict.fromkeys(range(n), 1.0))),
    "stop_token_ids": (tables.MAX_NUM_STOP_TOKEN_IDS, with_stops),
    "bad_words": (envs.VLLM_MAX_BAD_WORDS_TOTAL_TOKENS, with_bad_words),
}


@pytest.mark.parametrize("name", LIMITS)
def test_one_token_over_the_limit_is_rejected(name):
    limit, params = LIMITS[name]
    validate_runner_limits(params(limit))
    with pytest.raises(VLLMValidationError, match=rf"{name}\b.* {limit + 1}\b.* {limit}\b"):
        validate_runner_limits(params(limit + 1))


def test_stop_tokens_are_limited_only_with_min_tokens():
    params = with_stops(tables.MAX_NUM_STOP_TOKEN_IDS + 1, min_tokens=0)
    validate_runner_limits(params)
    assert len(params.all_stop_token_ids) > tables.MAX_NUM_STOP_TOKEN_IDS


@pytest.mark.parametrize(
    ("seed", "wrapped"), [(None, None), (7, 7), (-(2**63), -(2**63)), (2**63 - 1, 2**63 - 1), (2**63 + 1, 1 - 2**63)]
)
def test_seed_wraps_to_64_bits(seed, wrapped):
    params = SamplingParams(seed=seed)
    wrap_seed(params)
    assert params.seed == wrapped
