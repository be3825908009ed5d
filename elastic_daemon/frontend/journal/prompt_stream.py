"""Records the outputs for one prompt of a streamed request, or replays them and has the engine continue."""

import asyncio
import hashlib
import time
from array import array
from collections.abc import AsyncGenerator, Mapping
from contextvars import ContextVar
from dataclasses import dataclass, field
from http import HTTPStatus
from typing import Any, Final, NoReturn

from vllm.config import ModelConfig
from vllm.outputs import CompletionOutput, RequestOutput
from vllm.renderers.inputs.preprocess import extract_prompt_components
from vllm.sampling_params import SamplingParams
from vllm.utils import length_from_prompt_token_ids_or_embeds
from vllm.v1.engine import EngineCoreRequest
from vllm.v1.engine.output_processor import RequestState

from elastic_daemon.frontend.engine.base_client import BaseEngineClient, LastRank
from elastic_daemon.frontend.journal.entries import Delta, Journal, Output, Prompt
from elastic_daemon.frontend.outputs.metering import CONTEXT_POSITIONS
from elastic_daemon.frontend.requests.availability import NotServedError
from elastic_daemon.vllm_compat.requests.resume_request import make_resume_params, with_rank_hint
from elastic_daemon.wire.tunnel import Needs

REPLAYS_PER_YIELD: Final = 16
"""Replaying this many outputs takes about 1 ms. Live streams then get their turn."""
DEFAULTED_PARAMS: Final = ("temperature", "top_p", "top_k", "min_p", "repetition_penalty")
"""A daemon's generation config decides these, unless the request does."""


@dataclass
class _Choice:
    """What the client already has of one choice."""

    token_ids: list[int] = field(default_factory=list)
    texts: list[str] = field(default_factory=list)
    logprobs: list[Any] = field(default_factory=list)
    is_finished: bool = False
    last_rank: LastRank = field(default_factory=LastRank)


class PromptStream:
    """Stands in for one call of `AsyncLLM.generate`."""

    def __init__(
        self,
        journal: Journal,
        client: BaseEngineClient,
        model: ModelConfig,
        prompt: Mapping[str, Any],
        params: SamplingParams,
        adapter: str,
    ) -> None:
        self._journal, self._client, self._model, self._prompt = journal, client, model, prompt
        self._index, self._recorded = journal.add_prompt()
        self._params, self._adapter = params, adapter
        self._choices = [_Choice() for _ in range(params.n)]
        self._engine_ids: list[str] = []

    async def run(self, request_id: str, outputs: AsyncGenerator[RequestOutput]) -> AsyncGenerator[RequestOutput]:
        """Yield the recorded outputs, and then the engine's. Only iterating over `outputs` submits the prompt."""
        journal, index = self._journal, self._index
        try:
            digest, header = self._digest_prompt(), journal.prompts.get(index)
            if header is not None and header.digest != digest:
                self._fail("the request now has another prompt, adapter or default for sampling")
            context = self._measure_context()
            if header is not None and context < header.context:
                self._fail("this daemon would end the response earlier")
            journal.needs = Needs(self._adapter, max(context, journal.needs.context))
            for number, output in enumerate(self._recorded, 1):
                if number % REPLAYS_PER_YIELD == 0:
                    await asyncio.sleep(0)
                if not journal.try_turn(index):
                    await journal.wait_for_turn(index)
                yield self._replay(request_id, output, header)
                journal.end_turn()
            if self._recorded and self._recorded[-1].finished:
                self._client.observer.queue.skip(len(self._choices))
                return
            self._recorded = []
            CURRENT_PROMPT.set(self)  # no yield may follow, because vLLM takes each output in a new task
            async for live in outputs:
                if not self._engine_ids:  # the engine would repeat what the client has
                    self._fail("the engine did not get the replayed tokens")
                if not journal.try_turn(index):
                    await journal.wait_for_turn(index)
                if header is None:
                    header = Prompt(index, digest, live.num_cached_tokens, live.num_cache_creation_tokens, context)
                    journal.record(header)
                live.num_cached_tokens, live.num_cache_creation_tokens = (
                    header.cached_tokens,
                    header.cache_creation_tokens,
                )
                journal.record(self._describe(live))
                yield live
                journal.end_turn()
        except NotServedError as error:
            journal.is_interrupted = error.http_status == HTTPStatus.SERVICE_UNAVAILABLE
            raise
        finally:
            for engine_id in self._engine_ids:
                self._client.last_ranks.pop(engine_id, None)
            await outputs.aclose()

    def _digest_prompt(self) -> bytes:
        """A template can contain today's date, and a URL can lead to another image."""
        digest = hashlib.sha256(array("q", self._prompt.get("prompt_token_ids") or ()))
        digest.update(repr(sorted((self._prompt.get("mm_hashes") or {}).items())).encode())
        digest.update(repr((self._adapter, [getattr(self._params, name) for name in DEFAULTED_PARAMS])).encode())
        return digest.digest()[:16]

    def _measure_context(self) -> int:
        _, token_ids, embeds = extract_prompt_components(self._model, self._prompt)
        length = length_from_prompt_token_ids_or_embeds(token_ids, embeds)
        return int(min(length + (self._params.max_tokens or self._model.max_model_len), self._model.max_model_len))

    def _describe(self, output: RequestOutput) -> Output:
        deltas = [
            Delta(
                one.index,
                one.text,
                list(one.token_ids),
                self._choices[one.index].last_rank.rank,
                one.finish_reason,
                one.stop_reason,
                None if one.logprobs is None else list(one.logprobs),
            )
            for one in output.outputs
        ]
        prompt_logprobs = None if output.prompt_logprobs is None else list(output.prompt_logprobs)
        return Output(self._index, deltas, output.finished, prompt_logprobs)

    def _replay(self, request_id: str, output: Output, header: Prompt | None) -> RequestOutput:
        completions = []
        for delta in output.deltas:
            if header is None or not 0 <= delta.index < len(self._choices):
                self._fail("the journal belongs to another request")
            choice = self._choices[delta.index]
            choice.token_ids += delta.token_ids
            choice.texts.append(delta.text)
            choice.logprobs = (choice.logprobs + (delta.logprobs or []))[-CONTEXT_POSITIONS:]
            choice.is_finished, choice.last_rank.rank = delta.finish_reason is not None, delta.rank
            reasons = {"finish_reason": delta.finish_reason, "stop_reason": delta.stop_reason}
            completions.append(
                CompletionOutput(delta.index, delta.text, delta.token_ids, None, delta.logprobs, **reasons)
            )
        text, token_ids, embeds = extract_prompt_components(self._model, self._prompt)
        assert header is not None
        return RequestOutput(
            request_id,
            text,
            [0] * len(embeds) if token_ids is None else token_ids,
            output.prompt_logprobs,
            completions,
            output.finished,
            num_cached_tokens=header.cached_tokens,
            num_cache_creation_tokens=header.cache_creation_tokens,
        )

    def prepare_choice(self, request: EngineCoreRequest, index: int) -> bool:
        """Make the engine continue a choice after its replayed tokens. Return False if it has finished."""
        choice = self._choices[index]
        if choice.is_finished:
            self._client.finished_choices.add(request.request_id)
            return False
        if choice.token_ids:
            if not 0 <= min(choice.token_ids) <= max(choice.token_ids) < self._model.get_vocab_size():
                self._fail("the journal has tokens that the model lacks")
            prompt_len = length_from_prompt_token_ids_or_embeds(request.prompt_token_ids, request.prompt_embeds)
            room = self._model.max_model_len - prompt_len
            if len(choice.token_ids) >= min(room, request.sampling_params.max_tokens or room):
                self._fail("the response is already longer than this daemon allows")
            params = make_resume_params(request.sampling_params, choice.token_ids)
            request.sampling_params = with_rank_hint(params, choice.last_rank.rank)
        self._client.last_ranks[request.request_id] = choice.last_rank
        self._engine_ids.append(request.request_id)
        return True

    def restore_state(self, state: RequestState, index: int) -> None:
        """Bring vLLM's state of a choice to where the replay has left the client."""
        choice = self._choices[index]
        if not choice.token_ids:
            return
        stop_string = state.detokenizer.update(choice.token_ids, False)
        if stop_string or state.detokenizer.get_next_output_text(False, True) != "".join(choice.texts):
            self._fail("the tokens now decode to another text")
        state.sent_tokens_offset = len(choice.token_ids)
        if choice.logprobs:  # they complete a character that spans several tokens
            state.logprobs_processor.logprobs.extend(choice.logprobs)
        if state.stats is not None:  # only a first attempt reports when it was queued
            state.stats.queued_ts = time.monotonic()
        choice.token_ids, choice.texts = [], []

    def _fail(self, reason: str) -> NoReturn:
        """vLLM would wrap any other error, and log it as its own."""
        self._journal.failure = reason
        raise NotServedError(reason)


CURRENT_PROMPT: ContextVar[PromptStream | None] = ContextVar("CURRENT_PROMPT", default=None)
