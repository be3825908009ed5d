"""Whether a fault keeps each bit of what a model computes. Equal tokens cannot tell: a drill has few close draws.

Some tokens are decoded before the fault. After it the daemon gets the first half of them in the prompt, as a rank does
that takes a request over, and decodes the others again.

How close the draws were in which tokens changed: that tells rounding from a model that has become another one.
"""

from __future__ import annotations

import asyncio
import random
import ssl
import uuid
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import httpx

from elastic_daemon.cli.drill.load import stream_client
from elastic_daemon.cli.drill.report import Comparison, StreamResult, TokenFlip, first_difference

TOP_LOGPROBS = 5
"""A token that is not among so many was in no close draw."""


async def measure_token_flips(
    url: str,
    reference: Sequence[StreamResult],
    disturbed: Sequence[StreamResult],
    comparison: Comparison,
    tls: ssl.SSLContext | None = None,
) -> tuple[TokenFlip, ...]:
    """Of each stream the first token that changed; those are left out of which the daemon says nothing.

    It asks only now: logprobs in the streams themselves would slow down what the drill measures.
    """
    async with stream_client(url, tls) as client:
        draws = await asyncio.gather(
            *(
                _measure_token_flip(
                    client, found.stream, found.position, reference[found.stream], disturbed[found.stream]
                )
                for found in comparison.differences
                if found.position is not None
            )
        )
    return tuple(draw for draw in draws if draw is not None)


async def _measure_token_flip(
    client: httpx.AsyncClient, stream: int, position: int, expected: StreamResult, actual: StreamResult
) -> TokenFlip | None:
    if position >= min(len(expected.token_ids), len(actual.token_ids)):
        return None
    try:
        prompt = (await request_completion(client, expected.prompt))["prompt_token_ids"]
        choice = await request_completion(client, [*prompt, *expected.token_ids[:position]])
    except httpx.HTTPError:
        return None
    (likeliest,) = choice["logprobs"]["top_logprobs"]
    one, other = (likeliest.get(f"token_id:{result.token_ids[position]}") for result in (expected, actual))
    return TokenFlip(stream, position, None if one is None or other is None else abs(one - other))


async def request_completion(client: httpx.AsyncClient, prompt: str | list[int], **fields: Any) -> Any:
    """The choice of one greedy token with the likeliest, unless `fields` say otherwise. Raises httpx.HTTPError."""
    body = {"prompt": prompt, "max_tokens": 1, "temperature": 0, "ignore_eos": True, "logprobs": TOP_LOGPROBS}
    body |= {"return_token_ids": True, "return_tokens_as_token_ids": True}
    answer = await client.post("/v1/completions", json=body | fields)
    return answer.raise_for_status().json()["choices"][0]


PROBE_SEQ_LEN = 600
"""Of prompt and output. Some kernels take up to 512 tokens of a prompt as they take those that they decode."""
RECOMPUTED_TOKENS = 8
"""Tokens that are decoded twice."""


@dataclass(frozen=True)
class LogprobBaseline:
    """`logprobs`: of the likeliest in place of each of `tokens`, which came after `before`."""

    prefix: list[int]
    tokens: Sequence[int]
    logprobs: Sequence[Mapping[str, float]]


async def record_baseline(url: str, text: str, tls: ssl.SSLContext | None = None) -> LogprobBaseline | None:
    """After a prompt of the tokens of `words`. None where the daemon gives no logprobs."""
    async with stream_client(url, tls) as client:
        try:
            longest = (await client.get("/v1/models")).raise_for_status().json()["data"][0]["max_model_len"]
            known = (await request_completion(client, text))["prompt_token_ids"]
            prompt = random.Random(0).choices(known, k=min(PROBE_SEQ_LEN, longest) - 2 * RECOMPUTED_TOKENS)
            choice = await request_completion(
                client, prompt, max_tokens=2 * RECOMPUTED_TOKENS, cache_salt=uuid.uuid4().hex
            )
        except httpx.HTTPError:
            return None
    tokens = choice["token_ids"]
    return LogprobBaseline(
        [*prompt, *tokens[:-RECOMPUTED_TOKENS]],
        tokens[-RECOMPUTED_TOKENS:],
        choice["logprobs"]["top_logprobs"][-RECOMPUTED_TOKENS:],
    )


async def measure_logprob_drift(url: str, baseline: LogprobBaseline, tls: ssl.SSLContext | None = None) -> float | None:
    """In nats, at most, of a logprob that is computed again. None where the daemon does not answer."""
    async with stream_client(url, tls) as client:
        try:
            choice = await request_completion(
                client, baseline.prefix, max_tokens=RECOMPUTED_TOKENS, cache_salt=uuid.uuid4().hex
            )
        except httpx.HTTPError:
            return None
    comparable = first_difference(baseline.tokens, choice["token_ids"]) + 1
    return max(map(max_logprob_difference, baseline.logprobs[:comparable], choice["logprobs"]["top_logprobs"]))


def max_logprob_difference(one: Mapping[str, float], other: Mapping[str, float]) -> float:
    """A token that is not among the likeliest of one side counts as the last of these."""
    last, others_last = min(one.values()), min(other.values())
    return max(abs(one.get(token, last) - other.get(token, others_last)) for token in {*one, *other})
