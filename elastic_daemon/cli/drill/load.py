"""The load generator of a drill: streaming completion clients, and a probe for its own scheduling delay."""

import asyncio
import contextlib
import json
import random
import ssl
import string
import time
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from typing import Any

import httpx

from elastic_daemon.cli.client import httpx_verify
from elastic_daemon.cli.drill.report import SchedulingDelay, StreamResult
from elastic_daemon.cli.drill.sampling import GREEDY, Sampling
from elastic_daemon.settings.environment import api_key_header

OnToken = Callable[[int, int], None]
"""Called with a stream's index and the number of tokens that it just received."""

STREAM_IDLE_TIMEOUT_S = 120.0
"""A stream without data for this long counts as lost."""

PROBE_INTERVAL_S = 0.002

CACHEABLE_PROMPT_NUMBERS = 90
"""Two blocks of 128 tokens for the bundled model, and at least one for any other."""

REVERSE_PROMPT_LETTERS = 48
"""Several times the length of the words that the bundled model was trained to reverse."""


def make_prompts(streams: int) -> list[str]:
    """Return prompts for which the bundled model has long answers. They work with any other model too."""
    return [_count_prompt(index) for index in range(streams)]


def make_sampling_prompts(samplings: Sequence[Sampling]) -> list[str]:
    """Like `make_prompts`, but give random samplings a task on which the bundled model is unsure, so seeds matter."""
    return [(_reverse_prompt if sampling.is_random else _count_prompt)(i) for i, sampling in enumerate(samplings)]


def make_cacheable_prompts(streams: int) -> list[str]:
    """Like `make_prompts`, but with the start of the answer, so that each prompt fills a block of the KV cache."""
    return [_count_prompt(index, CACHEABLE_PROMPT_NUMBERS) for index in range(streams)]


def _count_prompt(index: int, solved: int = 0) -> str:
    step, first = index % 5 + 1, 2 + 7 * index % 90
    answer = "".join(f" {first + step * number}" for number in range(solved))
    return f"count {first} to {min(999, first + step * 174)} by {step} ={answer}"


def _reverse_prompt(index: int) -> str:
    return f"reverse {''.join(random.Random(index).choices(string.ascii_lowercase, k=REVERSE_PROMPT_LETTERS))} ="


async def run_streams(
    url: str,
    prompts: Sequence[str],
    tokens: int,
    on_token: OnToken | None = None,
    logprobs: int | None = None,
    tls: ssl.SSLContext | None = None,
    samplings: Sequence[Sampling] | None = None,
) -> list[StreamResult]:
    """Concurrently stream a completion of exactly `tokens` tokens for each prompt.

    A failed stream raises nothing; its result has the error. `samplings` has one entry per prompt (default: greedy).
    """
    samplings = samplings if samplings is not None else [GREEDY] * len(prompts)
    async with stream_client(url, tls) as client:
        streams = [
            run_stream(client, prompt, tokens, index, on_token, logprobs, sampling)
            for index, (prompt, sampling) in enumerate(zip(prompts, samplings, strict=True))
        ]
        return await asyncio.gather(*streams)


def stream_client(url: str, tls: ssl.SSLContext | None = None) -> httpx.AsyncClient:
    """Return a client for any number of concurrent streams, each with its own connection."""
    transport = _UnpooledTransport(httpx.create_ssl_context(httpx_verify(url, tls), trust_env=False))
    timeout = httpx.Timeout(STREAM_IDLE_TIMEOUT_S, connect=10)
    return httpx.AsyncClient(
        base_url=url, transport=transport, timeout=timeout, trust_env=False, headers=api_key_header()
    )


class _UnpooledTransport(httpx.AsyncBaseTransport):
    """Avoids httpx's pool, which scans all connections per request and would skew results with thousands of streams."""

    def __init__(self, tls: ssl.SSLContext) -> None:
        self._tls = tls

    async def handle_async_request(self, request: httpx.Request) -> httpx.Response:
        transport = httpx.AsyncHTTPTransport(self._tls, limits=httpx.Limits(max_keepalive_connections=0))
        return await transport.handle_async_request(request)


async def run_stream(
    client: httpx.AsyncClient,
    prompt: str,
    tokens: int,
    number: int = 0,
    on_token: OnToken | None = None,
    logprobs: int | None = None,
    sampling: Sampling = GREEDY,
) -> StreamResult:
    """Stream one completion. `number` is passed to `on_token`, and `logprobs` is the number of top logprobs."""
    body = {"prompt": prompt, "max_tokens": tokens, "temperature": 0, "ignore_eos": True, "stream": True}
    body |= {"stream_options": {"include_usage": True}, "return_token_ids": True}
    if logprobs is not None:
        body |= {"logprobs": logprobs, "return_tokens_as_token_ids": True}
    body |= sampling.fields
    reader = _StreamReader(number, on_token)
    started = time.monotonic()
    try:
        async with client.stream("POST", "/v1/completions", json=body) as response:
            await reader.read(response)
    except httpx.HTTPError as error:
        reader.error = f"{type(error).__name__}: {error}"
    except ValueError as error:
        reader.error = f"not a completion stream: {error}"
    return StreamResult(
        prompt=prompt,
        token_ids=tuple(reader.token_ids),
        text="".join(reader.texts),
        finish_reason=reader.finish_reason,
        completion_tokens=reader.completion_tokens,
        error=reader.error,
        started=started,
        ended=time.monotonic(),
        arrivals=tuple(reader.arrivals),
        logprobs=tuple(reader.logprobs),
        sampling=sampling,
    )


class _StreamReader:
    """Accumulates the server-sent events of one completion."""

    def __init__(self, number: int, on_token: OnToken | None) -> None:
        self._number, self._on_token = number, on_token
        self.token_ids: list[int] = []
        self.texts: list[str] = []
        self.logprobs: list[Mapping[int, float]] = []
        self.arrivals: list[float] = []
        self.completion_tokens: int | None = None
        self.finish_reason: str | None = None
        self.error: str | None = None

    async def read(self, response: httpx.Response) -> None:
        if response.status_code != 200:
            self.error = f"{response.status_code}: {(await response.aread()).decode(errors='replace')[:500]}"
            return
        done = False
        async for line in response.aiter_lines():
            if line == "data: [DONE]":
                done = True
            elif line.startswith("data: "):
                self._on_chunk(json.loads(line.removeprefix("data: ")))
        if not done and self.error is None:
            self.error = "the stream ended without [DONE]"

    def _on_chunk(self, chunk: dict[str, Any]) -> None:
        if "error" in chunk:
            self.error = json.dumps(chunk["error"])
            return
        if chunk.get("usage"):
            self.completion_tokens = chunk["usage"]["completion_tokens"]
        for choice in chunk["choices"]:
            token_ids = choice.get("token_ids") or []
            self.finish_reason = choice["finish_reason"] or self.finish_reason
            if token_ids or choice["text"]:
                self.arrivals.append(time.monotonic())
                self.token_ids += token_ids
                self.texts.append(choice["text"])
                for top in (choice.get("logprobs") or {}).get("top_logprobs") or []:
                    self.logprobs.append({int(key.removeprefix("token_id:")): value for key, value in top.items()})
                if self._on_token is not None:
                    self._on_token(self._number, len(token_ids) or 1)


@contextlib.asynccontextmanager
async def scheduling_probe() -> AsyncIterator[list[SchedulingDelay]]:
    """Record how late this event loop wakes from short sleeps, to separate the machine's delays from the daemon's."""
    delays: list[SchedulingDelay] = []

    async def measure() -> None:
        while True:
            due = time.monotonic() + PROBE_INTERVAL_S
            await asyncio.sleep(PROBE_INTERVAL_S)
            woken = time.monotonic()
            delays.append(SchedulingDelay(woken, woken - due))

    task = asyncio.create_task(measure())
    try:
        yield delays
    finally:
        task.cancel()
