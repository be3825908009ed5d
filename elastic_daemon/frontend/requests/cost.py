"""Bounds the cost of one HTTP request, which vLLM multiplies: each choice of each prompt is a separate engine request.

The limit on the body's copies applies to it as a whole, so it covers fields that vLLM adds later. Processed prompts and
outputs, which the body does not show, are charged to a budget. CPU time depends on more than size, so it is measured
instead: a request yields the event loop after each time slice.
"""

import asyncio
import contextlib
import time
from collections.abc import Callable, Mapping
from contextvars import ContextVar
from typing import Any

import msgspec

from elastic_daemon.frontend.outputs.garbage_collection import postpone_full_collections

MAX_REQUEST_ID_CHARS = 1024
"""The id is also repeated for each token: in the rank's output, and in the streamed chunk."""

MAX_BODY_COPY_BYTES = 128 << 20
MAX_HELD_BYTES = 512 << 20
"""For processed prompts and outputs."""

LARGE_OUTPUT_BYTES = 4 << 20
"""Building a response or chunk of this size takes about one time slice."""

MANY_OBJECTS_BYTES = 64 << 20
"""From this size, a request postpones full garbage collections."""

CHOICE_BYTES = 4096
"""A choice without its tokens: its state while it runs, and its objects in the response."""

TOKEN_BYTES = 64
"""A token in the lists of the rank, the ledger and the detokenizer, and its text."""

LOGPROB_BYTES, MODEL_LOGPROB_BYTES = 400, 2048
"""A logprob as vLLM's object and as JSON. The chat and Responses routes add a pydantic model for an output's,
which takes about 1 kB and counts double, because it is five objects for the garbage collector."""

INTEGER_BYTES, VALUE_BYTES = 16, 64
"""The estimated size of a JSON integer, and of any other value or key without its characters."""

PARAMETER_FACTOR = 3
"""A value outside the prompt counts this many times: each copy is also validated, and decoded by a rank."""

TIME_SLICE_S = 0.02
"""Short, because another client's request needs about 20 iterations of the event loop to get its first token."""


def estimate_bytes(value: Any, factor: int = 1) -> int:
    """Estimate the memory of one copy of a JSON value. `factor` applies to all but its characters."""
    size, level = 0, [value]
    while level:
        others = [item for item in level if type(item) is not int]
        size += factor * (INTEGER_BYTES * (len(level) - len(others)) + VALUE_BYTES * len(others))
        level = []
        for item in others:
            if type(item) is str:
                # A response escapes control characters, and in memory one emoji widens all characters.
                size += len(msgspec.json.encode(item)) if item.isascii() else 4 * len(item)
            elif type(item) is list:
                level += item
            elif type(item) is dict:
                level += [*item, *item.values()]
    return size


def estimate_copies(content: Mapping[str, Any], prompts: int, choices: int) -> dict[str, int]:
    """Estimate the bytes of each field's additional copies: prompts are copied per choice, all else per prompt too."""
    prompt_fields = ("messages",) if "messages" in content else ("prompt", "prompt_embeds")
    copies = {name: (choices if name in prompt_fields else prompts * choices) - 1 for name in content}
    factors = {name: 1 if name in prompt_fields else PARAMETER_FACTOR for name, count in copies.items() if count}
    return {name: (len(name) + estimate_bytes(content[name], factors[name])) * copies[name] for name in factors}


def estimate_all_copies(
    content: Mapping[str, Any], headers: list[tuple[bytes, bytes]], prompts: int, choices: int
) -> list[tuple[str, int]]:
    if prompts * choices == 1:
        return []
    header_bytes = sum(len(value) for _, value in headers) * (prompts * choices - 1)
    return [*estimate_copies(content, prompts, choices).items(), ("the headers", header_bytes)]


def find_excess_cost(
    content: Mapping[str, Any], headers: list[tuple[bytes, bytes]], copies: list[tuple[str, int]]
) -> str | None:
    """Describe the limit that a request with these `copies` exceeds, or return None."""
    for request_id in (content.get("request_id"), *(value for name, value in headers if name == b"x-request-id")):
        if isinstance(request_id, str | bytes) and len(request_id) > MAX_REQUEST_ID_CHARS:
            return f"the request id has {len(request_id)} characters, but the limit is {MAX_REQUEST_ID_CHARS}"
    if (total := sum(size for _, size in copies)) <= MAX_BODY_COPY_BYTES:
        return None
    largest, _ = max(copies, key=lambda copy: copy[1])
    return (
        f"the copies of the request, mostly of {ascii(largest[:64])[1:-1]}, for all prompts and choices would take at "
        f"least {total >> 20} MiB, but the limit is {MAX_BODY_COPY_BYTES >> 20} MiB; shorten it, or split the request"
    )


def _find_excess_memory(size: int) -> str | None:
    if size <= MAX_HELD_BYTES:
        return None
    return (
        f"the prompts and unsent outputs of this request need more than the limit of {MAX_HELD_BYTES >> 20} MiB; "
        "ask for fewer prompts, choices, tokens or logprobs, or stream the response and read it as it arrives"
    )


class RequestBudget:
    """The memory and time that an HTTP request has used."""

    def __init__(self, prompts: int, choices: int, clock: Callable[[], float] = time.monotonic) -> None:
        self.choices, self._uncharged_prompts, self._clock = choices, prompts, clock
        self.is_metered = prompts * choices > 1
        """Whether outputs are charged. The context length bounds a single choice without logprobs."""
        self.keeps_streamed_outputs = False
        """Whether the stream's last event repeats all outputs."""
        self.output_logprob_bytes = LOGPROB_BYTES
        self.response_body: list[bytes] | None = None
        """If set, it replaces the body that the route returns."""
        self._held_bytes = self._certain_bytes = 0
        self._postponement: contextlib.ExitStack | None = None
        self._slice_end: float | None = None
        self._next_slice = asyncio.Event()

    @property
    def is_large(self) -> bool:
        return self._held_bytes > LARGE_OUTPUT_BYTES

    def charge_prompt(self, size: int, certain_output_size: int = 0) -> str | None:
        """Count a processed prompt with all its copies. Describe any excess, including that of outputs yet to come.

        Beam search submits its prompts again for each token, which replaces the earlier copies.
        """
        if not self._uncharged_prompts:
            return None
        self._uncharged_prompts -= 1
        self._certain_bytes += size + certain_output_size
        return self.charge(size) or _find_excess_memory(self._certain_bytes)

    def charge(self, size: int) -> str | None:
        """Count memory that the request now holds. Describe any excess."""
        self._held_bytes += size
        if self._held_bytes > MANY_OBJECTS_BYTES and self._postponement is None:
            self._postponement = contextlib.ExitStack()
            self._postponement.enter_context(postpone_full_collections())
        return _find_excess_memory(self._held_bytes)

    def close(self) -> None:
        self.response_body = None  # the connection's context can keep the budget
        if self._postponement is not None:
            self._postponement.close()
        self._postponement = contextlib.ExitStack()  # a background response may still be charged

    def refund(self, size: int) -> None:
        self._held_bytes -= size

    async def wait_for_time_slice(self) -> None:
        """Wait until the request has time left in the event loop's current iteration. Each prompt has its own task."""
        while self._slice_end is not None and self._clock() >= self._slice_end:
            await self._next_slice.wait()
        if self._slice_end is None:
            self._slice_end = self._clock() + TIME_SLICE_S
            asyncio.get_running_loop().call_soon(self._end_slice, self._slice_end)

    def _end_slice(self, deadline: float) -> None:
        """A slow step cannot be interrupted, so other clients then get as much time as it took in excess."""
        if (excess_s := self._clock() - deadline) > TIME_SLICE_S:
            asyncio.get_running_loop().call_later(excess_s, self._resume)
        else:
            self._resume()

    def _resume(self) -> None:
        self._slice_end = None
        self._next_slice.set()
        self._next_slice.clear()


CURRENT_BUDGET: ContextVar[RequestBudget | None] = ContextVar("request_budget", default=None)


async def wait_for_time_slice() -> None:
    """Let other clients run if the current HTTP request has used up its time slice."""
    if (budget := CURRENT_BUDGET.get()) is not None and budget.is_metered:
        await budget.wait_for_time_slice()
