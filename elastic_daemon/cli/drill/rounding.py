"""Whether a fault keeps each bit of what a model computes. Equal tokens cannot tell: a drill has few close draws.

Some tokens are decoded before the fault. After it the daemon gets the first half of them in the prompt, as a rank does
that takes a request over, and decodes the others again.
"""

from __future__ import annotations

import random
import ssl
import uuid
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

import httpx

from elastic_daemon.cli.drill.draws import complete
from elastic_daemon.cli.drill.load import stream_client
from elastic_daemon.cli.drill.report import first_difference

LENGTH = 600
"""Of prompt and output. Some kernels take up to 512 tokens of a prompt as they take those that they decode."""
AGAIN = 8
"""Tokens that are decoded twice."""


@dataclass(frozen=True)
class Decoded:
    """`logprobs`: of the likeliest in place of each of `tokens`, which came after `before`."""

    before: list[int]
    tokens: Sequence[int]
    logprobs: Sequence[Mapping[str, float]]


async def decode(url: str, words: str, tls: ssl.SSLContext | None = None) -> Decoded | None:
    """After a prompt of the tokens of `words`. None where the daemon gives no logprobs."""
    async with stream_client(url, tls) as client:
        try:
            longest = (await client.get("/v1/models")).raise_for_status().json()["data"][0]["max_model_len"]
            known = (await complete(client, words))["prompt_token_ids"]
            prompt = random.Random(0).choices(known, k=min(LENGTH, longest) - 2 * AGAIN)
            choice = await complete(client, prompt, max_tokens=2 * AGAIN, cache_salt=uuid.uuid4().hex)
        except httpx.HTTPError:
            return None
    tokens = choice["token_ids"]
    return Decoded([*prompt, *tokens[:-AGAIN]], tokens[-AGAIN:], choice["logprobs"]["top_logprobs"][-AGAIN:])


async def deviation(url: str, decoded: Decoded, tls: ssl.SSLContext | None = None) -> float | None:
    """In nats, at most, of a logprob that is computed again. None where the daemon does not answer."""
    async with stream_client(url, tls) as client:
        try:
            choice = await complete(client, decoded.before, max_tokens=AGAIN, cache_salt=uuid.uuid4().hex)
        except httpx.HTTPError:
            return None
    comparable = first_difference(decoded.tokens, choice["token_ids"]) + 1
    return max(map(farthest, decoded.logprobs[:comparable], choice["logprobs"]["top_logprobs"]))


def farthest(one: Mapping[str, float], other: Mapping[str, float]) -> float:
    """A token that is not among the likeliest of one side counts as the last of these."""
    last, others_last = min(one.values()), min(other.values())
    return max(abs(one.get(token, last) - other.get(token, others_last)) for token in {*one, *other})
