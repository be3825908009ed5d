"""What the tables of model runner V2 have no room for is refused, and nothing else."""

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
def test_one_token_too_many_is_refused(name):
    most, params = LIMITS[name]
    validate_runner_limits(params(most))
    with pytest.raises(VLLMValidationError, match=f"{name} has {most + 1} tokens.* at most {most} are served"):
        validate_runner_limits(params(most + 1))


def test_stop_tokens_need_room_with_min_tokens_only():
    params = with_stops(tables.MAX_NUM_STOP_TOKEN_IDS + 1, min_tokens=0)
    validate_runner_limits(params)
    assert len(params.all_stop_token_ids) > tables.MAX_NUM_STOP_TOKEN_IDS


@pytest.mark.parametrize(
    ("seed", "kept"), [(None, None), (7, 7), (-(2**63), -(2**63)), (2**63 - 1, 2**63 - 1), (2**63 + 1, 1 - 2**63)]
)
def test_seeds_have_64_bits(seed, kept):
    params = SamplingParams(seed=seed)
    wrap_seed(params)
    assert params.seed == kept
