"""Generates the responses without a stream again when corruption is found, because their clients have nothing yet."""

import asyncio
import contextlib
from collections.abc import AsyncGenerator, Callable, Iterator
from contextvars import ContextVar
from functools import partial
from typing import Any, Final, cast

from vllm.outputs import RequestOutput
from vllm.sampling_params import RequestOutputKind, SamplingParams

from elastic_daemon.frontend.engine.base_client import BaseEngineClient
from elastic_daemon.frontend.requests.availability import NotServedError
from elastic_daemon.frontend.requests.budgeted_llm import BudgetedAsyncLLM

REASON: Final = "a GPU computed wrong values while it generated this response"


class CorruptionFoundError(NotServedError):
    """Ends one attempt to generate the outputs of a prompt."""

    def __init__(self) -> None:
        super().__init__(REASON)


class UnsentResponse:
    """The prompts of one HTTP request. They return their outputs together, so that all can still be generated again."""

    def __init__(self) -> None:
        self.generation: int | None = None
        """The cache generation of the outputs that the route has taken, and can no longer give back."""
        self._running = 0
        self._all_finished: asyncio.Event | None = None

    @contextlib.contextmanager
    def generating(self) -> Iterator[None]:
        self._running += 1
        try:
            yield
        finally:
            self._running -= 1
            if not self._running and self._all_finished is not None:
                self._all_finished.set()
                self._all_finished = None

    async def wait_for_other_prompts(self) -> None:
        while self._running:
            self._all_finished = self._all_finished or asyncio.Event()
            await self._all_finished.wait()

    def is_distrusted(self, generation: int) -> bool:
        return self.generation not in (None, generation)


CURRENT_RESPONSE: ContextVar[UnsentResponse | None] = ContextVar("CURRENT_RESPONSE", default=None)


class RegeneratingAsyncLLM(BudgetedAsyncLLM):
    def generate(self, prompt: Any, sampling_params: SamplingParams, *args: Any, **kwargs: Any) -> Any:
        start = partial(super().generate, prompt, sampling_params, *args, **kwargs)
        if sampling_params.output_kind != RequestOutputKind.FINAL_ONLY:
            return start()
        return self._generate_until_trusted(start(), start)

    async def _generate_until_trusted(
        self, attempt: AsyncGenerator[RequestOutput], start: Callable[[], AsyncGenerator[RequestOutput]]
    ) -> AsyncGenerator[RequestOutput]:
        client, response = cast(BaseEngineClient, self.engine_core), CURRENT_RESPONSE.get() or UnsentResponse()
        while True:
            generation, outputs = client.membership.cache_generation, None
            with response.generating(), contextlib.suppress(CorruptionFoundError):
                outputs = [output async for output in attempt]
            if outputs is not None and generation == client.membership.cache_generation:
                await response.wait_for_other_prompts()
            if response.is_distrusted(client.membership.cache_generation):  # earlier steps of a beam search or of tools
                raise NotServedError(REASON)
            if outputs is not None and generation == client.membership.cache_generation:
                break
            attempt = start()
        response.generation = generation
        for output in outputs:
            yield output

    def interrupt_unsent(self) -> None:
        """End the attempts that began before the present cache generation."""
        processor, parents = self.output_processor, set()
        for request_id, state in processor.request_states.items():
            if state.output_kind == RequestOutputKind.FINAL_ONLY and state.queue is not None:
                state.queue.put(CorruptionFoundError())
                parents.add(request_id if state.parent_req is None else state.parent_req.request_id)
        cast(BaseEngineClient, self.engine_core).abort_nowait(processor.abort_requests(parents, internal=True))
