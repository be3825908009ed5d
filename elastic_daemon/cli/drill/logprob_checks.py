"""Logprob measurements that distinguish rounding from corrupted weights after a fault.

Identical tokens do not prove identical logits, since a drill has few near-ties. So some tokens are decoded before the
fault. Afterwards their first half is sent in the prompt, as in a replay, and the second half is decoded again.
"""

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
"""A token outside the top logprobs was not in a near-tie."""

PROBE_SEQ_LEN = 600
"""Prompt plus output. Some kernels treat prompts of up to 512 tokens like decode steps, so this must be longer."""

RECOMPUTED_TOKENS = 8


async def measure_token_flips(
    url: str,
    reference: Sequence[StreamResult],
    disturbed: Sequence[StreamResult],
    comparison: Comparison,
    tls: ssl.SSLContext | None = None,
) -> tuple[TokenFlip, ...]:
    """Measure the logprob margin of each stream's first changed token, omitting those for which a request fails.

    This uses separate requests, because logprobs in the streams would slow down what the drill measures.
    """
    async with stream_client(url, tls) as client:
        measurements = (
            _measure_token_flip(client, diff.stream, diff.position, reference[diff.stream], disturbed[diff.stream])
            for diff in comparison.differences
            if diff.position is not None
        )
        return tuple(flip for flip in await asyncio.gather(*measurements) if flip is not None)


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
    (top,) = choice["logprobs"]["top_logprobs"]
    first, second = (top.get(f"token_id:{result.token_ids[position]}") for result in (expected, actual))
    return TokenFlip(stream, position, None if first is None or second is None else abs(first - second))


async def request_completion(client: httpx.AsyncClient, prompt: str | list[int], **fields: Any) -> Any:
    """Return the choice of a completion, by default one greedy token with top logprobs. Raises httpx.HTTPError."""
    body = {"prompt": prompt, "max_tokens": 1, "temperature": 0, "ignore_eos": True, "logprobs": TOP_LOGPROBS}
    body |= {"return_token_ids": True, "return_tokens_as_token_ids": True}
    response = await client.post("/v1/completions", json=body | fields)
    return response.raise_for_status().json()["choices"][0]


@dataclass(frozen=True)
class LogprobBaseline:
    """The `tokens` that followed `prefix` before the fault, with the top logprobs at each position."""

    prefix: list[int]
    tokens: Sequence[int]
    logprobs: Sequence[Mapping[str, float]]


async def record_baseline(url: str, text: str, tls: ssl.SSLContext | None = None) -> LogprobBaseline | None:
    """Decode after a long prompt drawn from the tokens of `text`. Return None if a request fails."""
    async with stream_client(url, tls) as client:
        try:
            max_len = (await client.get("/v1/models")).raise_for_status().json()["data"][0]["max_model_len"]
            vocabulary = (await request_completion(client, text))["prompt_token_ids"]
            prompt = random.Random(0).choices(vocabulary, k=min(PROBE_SEQ_LEN, max_len) - 2 * RECOMPUTED_TOKENS)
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
    """Recompute the baseline and return the largest logprob change in nats, or None if the request fails."""
    async with stream_client(url, tls) as client:
        try:
            choice = await request_completion(
                client, baseline.prefix, max_tokens=RECOMPUTED_TOKENS, cache_salt=uuid.uuid4().hex
            )
        except httpx.HTTPError:
            return None
    comparable = first_difference(baseline.tokens, choice["token_ids"]) + 1
    return max(map(max_logprob_difference, baseline.logprobs[:comparable], choice["logprobs"]["top_logprobs"]))


def max_logprob_difference(left: Mapping[str, float], right: Mapping[str, float]) -> float:
    """Compare two sets of top logprobs. A token missing from one side counts as that side's lowest logprob."""
    left_min, right_min = min(left.values()), min(right.values())
    return max(abs(left.get(token, left_min) - right.get(token, right_min)) for token in {*left, *right})
