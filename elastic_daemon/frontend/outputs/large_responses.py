"""Makes vLLM's routes build large responses and large chunks in a thread.

A route dumps and encodes its response in one step. It therefore gets a large response without its choices, and
`CostGate` sends the body that the thread has encoded.
"""

import asyncio
import sys
import time
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import aclosing
from dataclasses import dataclass
from functools import partial
from typing import Any

from starlette.datastructures import State
from vllm.entrypoints.openai.responses.context import SimpleContext
from vllm.utils.async_utils import merge_async_iterators

from elastic_daemon import patches
from elastic_daemon.frontend.outputs.builder_threads import SWITCH_INTERVAL_S, build_stream, run_in_thread
from elastic_daemon.frontend.outputs.sliced_json import encode_response
from elastic_daemon.frontend.requests.cost import (
    CHOICE_BYTES,
    CURRENT_BUDGET,
    LARGE_OUTPUT_BYTES,
    MODEL_LOGPROB_BYTES,
    TOKEN_BYTES,
    RequestBudget,
    wait_for_time_slice,
)

Method = Callable[..., Any]
RESPONSES_DUMP_OPTIONS = {"mode": "json", "by_alias": True}


def offload_large_responses(state: State) -> None:
    """Patch the route handlers in the `state` of vLLM's application."""
    sys.setswitchinterval(SWITCH_INTERVAL_S)
    patches.wrap(
        "frontend.large_responses",
        state.openai_serving_completion,
        request_output_to_completion_response=_defer_completion,
        _create_completion=_finish_completion,
        completion_stream_generator=partial(_offload_stream, 1),
    )
    patches.wrap("frontend.large_responses", state.openai_serving_chat, chat_completion_full_generator=_offload_chat)
    patches.wrap(
        "frontend.large_responses", state.openai_serving_chat_batch, chat_completion_full_generator_batch=_offload_chat
    )
    for chat in (state.openai_serving_chat, state.anthropic_serving_messages):
        patches.wrap("frontend.large_responses", chat, chat_completion_stream_generator=partial(_offload_stream, 0))
    patches.wrap(
        "frontend.large_responses",
        state.openai_serving_responses,
        responses_full_generator=_offload_response,
        responses_stream_generator=_offload_response_stream,
    )
    for serving in (state.openai_serving_completion, state.openai_serving_chat_batch):
        patches.wrap("frontend.sliced_prompt_lists", serving, _get_trace_headers=_in_time_slice)


def _in_time_slice(method: Method) -> Method:
    """For the only coroutine that a route awaits in its loop over the prompts."""

    async def call(*args: Any, **kwargs: Any) -> Any:
        await wait_for_time_slice()
        return await method(*args, **kwargs)

    return call


async def _build(budget: RequestBudget, make_response: Callable[[], Any], field: str, **options: Any) -> Any:
    """Encode the response into the budget, and return it with an empty `field`. An error response stays as it is."""

    def build() -> tuple[Any, list[bytes] | None]:
        if not hasattr(response := make_response(), field):
            return response, None
        return response.model_copy(update={field: []}), encode_response(response, options)

    response, budget.response_body = await run_in_thread(build)
    return response


def _defer_completion(make_response: Method) -> Method:
    def defer(*args: Any, **kwargs: Any) -> Any:
        if (budget := CURRENT_BUDGET.get()) is None or not budget.is_large:
            return make_response(*args, **kwargs)
        return _build(budget, partial(make_response, *args, **kwargs), "choices")

    return defer


def _finish_completion(create: Method) -> Method:
    async def finish(*args: Any, **kwargs: Any) -> Any:
        response = await create(*args, **kwargs)
        return await response if asyncio.iscoroutine(response) else response

    return finish


def _offload_chat(make_response: Method) -> Method:
    """For one conversation, or for a batch with a list of generators."""

    async def offload(budget: RequestBudget, request: Any, outputs: Any, *args: Any, **kwargs: Any) -> Any:
        created, generators = int(time.time()), outputs if isinstance(outputs, list) else [outputs]
        final = {index: output async for index, output in merge_async_iterators(*generators)}

        async def respond() -> Any:
            replays = [_replay(final[index]) for index in range(len(generators))]
            response = await make_response(request, replays if outputs is generators else replays[0], *args, **kwargs)
            return response.model_copy(update={"created": created}) if hasattr(response, "created") else response

        return await (_build(budget, lambda: asyncio.run(respond()), "choices") if budget.is_large else respond())

    def choose(*args: Any, **kwargs: Any) -> Any:
        if (budget := CURRENT_BUDGET.get()) is None or not budget.is_metered:
            return make_response(*args, **kwargs)
        return offload(budget, *args, **kwargs)

    return choose


async def _replay(*outputs: Any) -> AsyncGenerator[Any]:
    for output in outputs:
        yield output


def _offload_stream(position: int, make_chunks: Method) -> Method:
    """`position` is that of the outputs among the arguments after the request."""

    def offload(request: Any, *args: Any, **kwargs: Any) -> Any:
        if (budget := CURRENT_BUDGET.get()) is None or not (budget.is_metered or getattr(request, "tools", None)):
            return make_chunks(request, *args, **kwargs)
        before, (outputs, *after) = args[:position], args[position:]
        return build_stream(lambda feed: make_chunks(request, *before, feed, *after, **kwargs), outputs, _is_large)

    return offload


def _is_large(item: Any) -> bool:
    """`item` is an output, a pair of a prompt's index and its output, or the context of a response."""
    if isinstance(item, Exception):
        return (budget := CURRENT_BUDGET.get()) is not None and budget.keeps_streamed_outputs and budget.is_large
    output = item[1] if isinstance(item, tuple) else getattr(item, "last_output", item)
    size = _estimate_logprobs(output.prompt_logprobs)
    for choice in output.outputs:
        size += CHOICE_BYTES + TOKEN_BYTES * len(choice.token_ids) + _estimate_logprobs(choice.logprobs)
    return size > LARGE_OUTPUT_BYTES


def _estimate_logprobs(positions: Any) -> int:
    return len(positions) * len(positions[-1] or ()) * MODEL_LOGPROB_BYTES if positions else 0


def _can_leave_loop(request: Any, context: Any) -> bool:
    """The response store and the sessions of built-in tools belong to the event loop."""
    return not request.store and isinstance(context, SimpleContext)


def _offload_response(make_response: Method) -> Callable[..., Awaitable[Any]]:
    async def offload(request: Any, params: Any, outputs: Any, context: Any, *args: Any, **kwargs: Any) -> Any:
        if (budget := CURRENT_BUDGET.get()) is not None and not request.stream and _can_leave_loop(request, context):
            kwargs = {"created_time": int(time.time()), **kwargs}
            async for _ in outputs:  # the context collects them
                pass
            if budget.is_large:
                respond = partial(make_response, request, params, _replay(), context, *args, **kwargs)
                return await _build(budget, lambda: asyncio.run(respond()), "output", **RESPONSES_DUMP_OPTIONS)
        return await make_response(request, params, outputs, context, *args, **kwargs)

    return offload


def _offload_response_stream(make_events: Method) -> Method:
    def offload(request: Any, params: Any, outputs: Any, context: Any, *args: Any, **kwargs: Any) -> Any:
        def make(source: Any) -> Any:
            return make_events(request, params, source, context, *args, **kwargs)

        can_be_slow = params.logprobs is not None or request.tools
        if can_be_slow and (budget := CURRENT_BUDGET.get()) is not None and _can_leave_loop(request, context):
            return _encode_summaries(budget, build_stream(make, outputs, _is_large))
        return make(outputs)

    return offload


@dataclass
class _EncodedEvent:
    """All that the route uses of an event."""

    type: str
    text: str

    def model_dump_json(self, **_: Any) -> str:
        return self.text


async def _encode_summaries(budget: RequestBudget, events: AsyncGenerator[Any]) -> AsyncGenerator[Any]:
    """Encode in a thread the events that repeat earlier deltas."""

    def encode(event: Any) -> _EncodedEvent:
        return _EncodedEvent(event.type, b"".join(encode_response(event, RESPONSES_DUMP_OPTIONS)).decode())

    async with aclosing(events):
        async for event in events:
            is_summary = budget.is_large and not event.type.endswith(".delta")
            yield await run_in_thread(encode, event) if is_summary else event
