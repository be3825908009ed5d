"""A processed prompt counts once per choice, with its tensors and logprobs, before a response starts."""

import contextvars
from unittest.mock import Mock

import pytest
import torch
from vllm.exceptions import VLLMValidationError
from vllm.inputs import embeds_input, mm_input, tokens_input
from vllm.multimodal.inputs import MultiModalKwargsItem, MultiModalKwargsItems
from vllm.sampling_params import RequestOutputKind, SamplingParams

from elastic_daemon.frontend.requests.budgeted_llm import BudgetedAsyncLLM
from elastic_daemon.frontend.requests.cost import CURRENT_BUDGET, RequestBudget

pytestmark = pytest.mark.newer_vllm


def generate(prompt, choices, **params):
    llm = object.__new__(BudgetedAsyncLLM)
    llm.model_config, llm.shutdown = Mock(get_vocab_size=lambda: 100_000), lambda: None
    context = contextvars.copy_context()
    context.run(CURRENT_BUDGET.set, RequestBudget(1, choices))
    return context.run(llm.generate, prompt, SamplingParams(n=choices, **params), "id")


def image_prompt():
    items = MultiModalKwargsItems({"image": [MultiModalKwargsItem.dummy(64 << 20)]})
    return mm_input([1], items, {"image": ["hash"]}, {})


@pytest.mark.parametrize(
    ("make_prompt", "params"),
    [
        (lambda: tokens_input([1] * 1_000_000), {}),
        (lambda: tokens_input([1] * 2000), {"prompt_logprobs": 20}),
        (lambda: tokens_input([1]), {"prompt_logprobs": -1}),
        (lambda: embeds_input(torch.empty(1024, 8192)), {}),
        (image_prompt, {}),
    ],
    ids=["tokens", "logprobs", "all_logprobs", "embeddings", "image"],
)
def test_large_prompt_gets_only_a_few_choices(make_prompt, params):
    generate(make_prompt(), 8, **params)
    with pytest.raises(VLLMValidationError, match="512 MiB"):
        generate(make_prompt(), 64, **params)


def test_short_prompt_gets_all_choices():
    assert hasattr(generate(tokens_input([1] * 1000), 4096), "__anext__")


def test_long_prompt_gets_its_logprobs():
    assert hasattr(generate(tokens_input([1] * 131_072), 1, prompt_logprobs=5), "__anext__")


@pytest.mark.parametrize("certain", [{"ignore_eos": True}, {"min_tokens": 100_000}])
def test_only_certain_outputs_are_refused_before_they_exist(certain):
    params = {"max_tokens": 100_000, "logprobs": 20}
    generate(tokens_input([1]), 1, **params)
    generate(tokens_input([1]), 1, **params, ignore_eos=True, stop=["."])
    generate(tokens_input([1]), 1, **params, **certain, output_kind=RequestOutputKind.DELTA)
    with pytest.raises(VLLMValidationError):
        generate(tokens_input([1]), 1, **params, **certain)
