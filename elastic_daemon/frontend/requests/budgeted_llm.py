"""Applies the current request's budget inside vLLM, where prompts have been processed and are about to be copied."""

from collections.abc import Callable, Mapping
from typing import Any, cast

import torch
from vllm.exceptions import VLLMValidationError
from vllm.multimodal.inputs import MultiModalFieldElem
from vllm.sampling_params import SamplingParams
from vllm.v1.engine.async_llm import AsyncLLM

from elastic_daemon import patches
from elastic_daemon.frontend.engine.base_client import BaseEngineClient
from elastic_daemon.frontend.outputs.metering import CURRENT_METER, OutputMeter, count_logprobs
from elastic_daemon.frontend.requests.cost import (
    CHOICE_BYTES,
    CURRENT_BUDGET,
    LOGPROB_BYTES,
    TOKEN_BYTES,
    wait_for_time_slice,
)
from elastic_daemon.vllm_compat.requests.resume_request import wants_prompt_logprobs


class BudgetedAsyncLLM(AsyncLLM):
    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        patches.wrap("frontend.metered_outputs", self.output_processor, add_request=self._attach_meters)

    def generate(self, prompt: Any, sampling_params: SamplingParams, *args: Any, **kwargs: Any) -> Any:
        """Not a generator itself, so that it raises before a streamed response has started."""
        outputs = super().generate(prompt, sampling_params, *args, **kwargs)
        if (budget := CURRENT_BUDGET.get()) is None:
            return outputs
        budget.is_metered |= sampling_params.num_logprobs is not None or wants_prompt_logprobs(sampling_params)
        if not budget.is_metered:
            return outputs
        vocab_size = self.model_config.get_vocab_size()
        is_beam = budget.choices > sampling_params.n
        meter = OutputMeter(budget, sampling_params, vocab_size, self.renderer.get_eos_token_id() if is_beam else None)
        size = estimate_prompt_bytes(prompt, sampling_params, budget.choices, vocab_size)
        certain_size = meter.estimate_bytes(budget.choices * _count_certain_tokens(sampling_params))
        if (excess := budget.charge_prompt(size, certain_size)) is not None:
            raise VLLMValidationError(excess)
        return meter.deliver(outputs)

    async def add_request(self, *args: Any, **kwargs: Any) -> Any:
        await wait_for_time_slice()
        return await super().add_request(*args, **kwargs)

    def _attach_meters(self, add_request: Callable[..., None]) -> Callable[..., None]:
        """A choice can have outputs before its siblings are submitted, so this cannot wait for `self.add_request`."""

        def add(request: Any, *args: Any, **kwargs: Any) -> None:
            add_request(request, *args, **kwargs)
            if (meter := CURRENT_METER.get()) is not None and meter.budget is CURRENT_BUDGET.get():
                meter.attach(self.output_processor.request_states[request.request_id], self._abort_nowait)

        return add

    def _abort_nowait(self, request_id: str) -> None:
        client = cast(BaseEngineClient, self.engine_core)
        client.abort_nowait(self.output_processor.abort_requests([request_id], internal=True))


def estimate_prompt_bytes(prompt: Mapping[str, Any], params: SamplingParams, choices: int, vocab_size: int) -> int:
    """Estimate the memory of all choices of a rendered prompt. Rendering has bounded the first copy of its tensors."""
    embeds = prompt.get("prompt_embeds")
    tokens = len(prompt["prompt_token_ids"] if embeds is None else embeds)
    scores = TOKEN_BYTES * len(params.prompt_logprob_token_ids or ())
    token_bytes = TOKEN_BYTES + scores + LOGPROB_BYTES * count_logprobs(params.prompt_logprobs, vocab_size)
    tensor_bytes = _count_tensor_bytes([embeds, prompt.get("mm_kwargs")])
    return choices * (CHOICE_BYTES + tokens * token_bytes) + (choices - 1) * tensor_bytes


def _count_certain_tokens(params: SamplingParams) -> int:
    """Count the tokens that each choice generates at least. `max_tokens` alone says nothing: it has a huge default."""
    can_stop = params.stop or params.stop_token_ids or params.structured_outputs or params.repetition_detection
    return params.max_tokens or 0 if params.ignore_eos and not can_stop else params.min_tokens


def _count_tensor_bytes(value: object) -> int:
    if isinstance(value, torch.Tensor):
        return value.nbytes
    if isinstance(value, MultiModalFieldElem):
        return _count_tensor_bytes(value.data)
    if isinstance(value, Mapping):
        return sum(map(_count_tensor_bytes, value.values()))
    return sum(map(_count_tensor_bytes, value)) if isinstance(value, list | tuple) else 0
