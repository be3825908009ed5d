"""Charges outputs to their request's budget as they arrive, and keeps prompt logprobs out of vLLM's output handler.

The output handler serves all clients. A request's own task converts its prompt logprobs instead, in time slices.
"""

import asyncio
import dataclasses
from collections.abc import AsyncGenerator, Callable
from contextvars import ContextVar
from typing import Any

from vllm.exceptions import VLLMValidationError
from vllm.outputs import RequestOutput
from vllm.sampling_params import RequestOutputKind, SamplingParams
from vllm.v1.engine import EngineCoreOutput
from vllm.v1.engine.logprobs import LogprobsProcessor
from vllm.v1.engine.output_processor import RequestState

from elastic_daemon.frontend.requests.cost import TOKEN_BYTES, RequestBudget

LIST_ITEM_BYTES = 8
LOGPROBS_PER_SLICE = 1000
CONTEXT_POSITIONS = 4
"""vLLM decodes a token that is part of a UTF-8 character with this many earlier ones."""


def count_logprobs(top_k: int | None, vocab_size: int) -> int:
    """Count the logprobs of one position."""
    return 0 if top_k is None else 1 + (vocab_size if top_k < 0 else top_k)


class OutputMeter:
    """Follows the outputs of all choices of one prompt."""

    def __init__(self, budget: RequestBudget, params: SamplingParams, vocab_size: int, beam_end: int | None) -> None:
        """`beam_end` is the token that completes a beam, if this is a step of a beam search."""
        self.budget, self._beam_end = budget, beam_end
        self._position_bytes = count_logprobs(params.num_logprobs, vocab_size) * budget.output_logprob_bytes
        self._is_streamed = params.output_kind == RequestOutputKind.DELTA and not budget.keeps_streamed_outputs
        self._unconverted: list[tuple[LogprobsProcessor, Any]] = []

    def estimate_bytes(self, tokens: int) -> int:
        """Estimate what this many output tokens hold until the response ends, if the client keeps up."""
        return tokens * (TOKEN_BYTES + (0 if self._is_streamed else self._position_bytes))

    def attach(self, state: RequestState, abort: Callable[[str], None]) -> None:
        """Meter one choice. `abort` takes the internal id of the prompt's request."""
        assert state.logprobs_processor is not None and state.queue is not None
        # No reference to the state: a cycle would keep the outputs until a full garbage collection.
        queue, kept_positions = state.queue, state.stream_interval + CONTEXT_POSITIONS

        def on_output(processor: LogprobsProcessor, output: EngineCoreOutput) -> None:
            if self._is_streamed and isinstance(processor.logprobs, list):
                del processor.logprobs[:-kept_positions]  # vLLM would keep those that it has sent
            excess = self.budget.charge(len(output.new_token_ids) * (TOKEN_BYTES + self._position_bytes))
            if excess is not None and not isinstance(queue.output, Exception):
                queue.put(VLLMValidationError(excess))
                # Not left to the request's task, which may be waiting for a client that does not read.
                asyncio.get_running_loop().call_soon(abort, queue.request_id)

        metered = _MeteredProcessor(**_get_fields(state.logprobs_processor))
        metered.on_output, metered.unconverted = on_output, self._unconverted
        state.logprobs_processor = metered

    async def deliver(self, outputs: AsyncGenerator[RequestOutput]) -> AsyncGenerator[RequestOutput]:
        """Complete each output's prompt logprobs, and refund a stream's logprobs once they have been sent."""
        CURRENT_METER.set(self)  # each prompt is submitted by its own task
        try:
            async for output in outputs:
                if output.prompt_logprobs:
                    await self._convert(output.prompt_logprobs)
                if self._beam_end is not None and any(
                    self._beam_end in top for top in output.outputs[0].logprobs or ()
                ):
                    # The search keeps every completed beam with its own lists. The next step reports any excess.
                    self.budget.charge(2 * LIST_ITEM_BYTES * len(output.prompt_token_ids or ()))
                yield output
                if self._is_streamed and self._position_bytes:
                    self.budget.refund(self._position_bytes * sum(len(one.token_ids) for one in output.outputs))
        finally:
            self._unconverted.clear()
            await outputs.aclose()

    async def _convert(self, prompt_logprobs: Any) -> None:
        """Every choice has its own prompt logprobs, but an output carries those of only one."""
        parts = [part for part in self._unconverted if part[0].prompt_logprobs is prompt_logprobs]
        self._unconverted[:] = [part for part in self._unconverted if part[0].prompt_logprobs is not prompt_logprobs]
        for processor, tensors in parts:
            positions, width = tensors.logprobs.shape
            step = max(1, LOGPROBS_PER_SLICE // width)
            for start in range(0, positions, step):
                await self.budget.wait_for_time_slice()
                processor._update_prompt_logprobs(type(tensors)(*(one[start : start + step] for one in tensors[:3])))


CURRENT_METER: ContextVar[OutputMeter | None] = ContextVar("output_meter", default=None)


class _MeteredProcessor(LogprobsProcessor):
    on_output: Callable[[LogprobsProcessor, EngineCoreOutput], None]
    unconverted: list[tuple[LogprobsProcessor, Any]]

    def update_from_output(self, output: EngineCoreOutput, *packed_logprobs: Any) -> None:
        self.on_output(self, output)
        super().update_from_output(output, *packed_logprobs)  # since vLLM 0.36, a table and an index into it

    def _update_prompt_logprobs(self, prompt_logprobs_tensors: Any) -> None:
        """The copy appends to the same list later, when the list is already part of an output."""
        self.unconverted.append((LogprobsProcessor(**_get_fields(self)), prompt_logprobs_tensors))


def _get_fields(processor: LogprobsProcessor) -> dict[str, Any]:
    return {field.name: getattr(processor, field.name) for field in dataclasses.fields(processor)}
