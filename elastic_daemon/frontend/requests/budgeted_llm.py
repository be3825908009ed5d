"""Applies the current request's budget inside vLLM, where prompts have been processed and are about to be copied."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import torch
from vllm.exceptions import VLLMValidationError
from vllm.multimodal.inputs import MultiModalFieldElem
from vllm.sampling_params import SamplingParams
from vllm.v1.engine.async_llm import AsyncLLM

from elastic_daemon.frontend.requests.cost import CURRENT_BUDGET, wait_for_time_slice

TOKEN_BYTES = 64
"""A prompt token in the rank's lists and in the detokenizer."""

LOGPROB_BYTES = 4096
"""A prompt logprob, which each choice repeats in the response. This also covers the 9 µs that it takes to serialize."""


class BudgetedAsyncLLM(AsyncLLM):
    def generate(self, prompt: Any, sampling_params: SamplingParams, *args: Any, **kwargs: Any) -> Any:
        """Not a generator itself, so that it raises before a streamed response has started."""
        if (budget := CURRENT_BUDGET.get()) is not None:
            size = estimate_prompt_bytes(prompt, sampling_params, self.model_config.get_vocab_size())
            if (excess := budget.charge_prompt(size)) is not None:
                raise VLLMValidationError(excess, parameter="n")
        return super().generate(prompt, sampling_params, *args, **kwargs)

    async def add_request(self, *args: Any, **kwargs: Any) -> Any:
        await wait_for_time_slice()
        return await super().add_request(*args, **kwargs)


def estimate_prompt_bytes(prompt: Mapping[str, Any], params: SamplingParams, vocab_size: int) -> int:
    """Estimate the memory that each choice of a rendered prompt takes."""
    embeds = prompt.get("prompt_embeds")
    tokens = len(prompt["prompt_token_ids"] if embeds is None else embeds)
    top_k = params.prompt_logprobs
    logprobs = 0 if top_k is None else 1 + (vocab_size if top_k < 0 else top_k)
    return tokens * (TOKEN_BYTES + logprobs * LOGPROB_BYTES) + _count_tensor_bytes([embeds, prompt.get("mm_kwargs")])


def _count_tensor_bytes(value: object) -> int:
    if isinstance(value, torch.Tensor):
        return value.nbytes
    if isinstance(value, MultiModalFieldElem):
        return _count_tensor_bytes(value.data)
    if isinstance(value, Mapping):
        return sum(map(_count_tensor_bytes, value.values()))
    return sum(map(_count_tensor_bytes, value)) if isinstance(value, list | tuple) else 0
