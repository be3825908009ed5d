"""Bounds the cost of one HTTP request, which vLLM multiplies: each choice of each prompt is a separate engine request.

Memory is bounded by limits on the copies. They apply to the body as a whole, so they cover fields that vLLM adds later.
CPU time depends on more than size (a short grammar can be slow to validate), so it is measured instead: a request
yields the event loop after each time slice.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Mapping
from contextvars import ContextVar
from typing import Any

import msgspec

MAX_REQUEST_ID_CHARS = 1024
"""The id is also repeated for each token: in the rank's output, and in the streamed chunk."""

MAX_BODY_COPY_BYTES = 128 << 20
MAX_PROMPT_COPY_BYTES = 256 << 20
FREE_CHOICES = 8
"""Up to this many choices are exempt from `MAX_PROMPT_COPY_BYTES`, so that any prompt can have several."""

INTEGER_BYTES, VALUE_BYTES = 16, 64
"""The estimated size of a JSON integer, and of any other value or key without its characters."""

TIME_SLICE_S = 0.02
"""Short, because another client's request needs about 20 iterations of the event loop to get its first token."""


def estimate_bytes(value: Any) -> int:
    """Estimate the memory of one copy of a JSON value."""
    size, level = 0, [value]
    while level:
        others = [item for item in level if type(item) is not int]
        size += INTEGER_BYTES * (len(level) - len(others)) + VALUE_BYTES * len(others)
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
    sizes = {name: len(name) + estimate_bytes(content[name]) for name, count in copies.items() if count}
    return {name: size * copies[name] for name, size in sizes.items()}


def find_excess_cost(
    content: Mapping[str, Any], headers: list[tuple[bytes, bytes]], prompts: int, choices: int
) -> str | None:
    """Describe the limit that a request exceeds, or return None."""
    for request_id in (content.get("request_id"), *(value for name, value in headers if name == b"x-request-id")):
        if isinstance(request_id, str | bytes) and len(request_id) > MAX_REQUEST_ID_CHARS:
            return f"the request id has {len(request_id)} characters, but the limit is {MAX_REQUEST_ID_CHARS}"
    if prompts * choices == 1:
        return None
    copies = list(estimate_copies(content, prompts, choices).items())
    copies.append(("the headers", sum(len(value) for _, value in headers) * (prompts * choices - 1)))
    if (total := sum(size for _, size in copies)) <= MAX_BODY_COPY_BYTES:
        return None
    largest, _ = max(copies, key=lambda copy: copy[1])
    return _describe_excess(f"the request, mostly of {ascii(largest[:64])[1:-1]},", total, MAX_BODY_COPY_BYTES)


def _describe_excess(subject: str, size: int, limit: int) -> str:
    return (
        f"the copies of {subject} for all prompts and choices would take at least {size >> 20} MiB, but the limit is "
        f"{limit >> 20} MiB; shorten it, or split the request"
    )


class RequestBudget:
    """The memory and time that an HTTP request with several prompts or choices has used."""

    def __init__(self, prompts: int, choices: int, clock: Callable[[], float] = time.monotonic) -> None:
        self._uncharged_prompts, self._choices, self._clock = prompts, choices, clock
        self._copied_bytes = 0
        self._slice_end: float | None = None
        self._next_slice = asyncio.Event()

    def charge_prompt(self, size: int) -> str | None:
        """Count the copies of a processed prompt, whose size the body does not show. Describe any excess.

        Beam search submits its prompts again for each token, which replaces the earlier copies.
        """
        if self._choices <= FREE_CHOICES or not self._uncharged_prompts:
            return None
        self._uncharged_prompts -= 1
        self._copied_bytes += size * (self._choices - 1)
        if self._copied_bytes <= MAX_PROMPT_COPY_BYTES:
            return None
        return _describe_excess("the processed prompt", self._copied_bytes, MAX_PROMPT_COPY_BYTES)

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
"""None for a request with a single choice, which is not copied."""


async def wait_for_time_slice() -> None:
    """Let other clients run if the current HTTP request has used up its time slice."""
    if (budget := CURRENT_BUDGET.get()) is not None:
        await budget.wait_for_time_slice()
