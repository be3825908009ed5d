"""How close the draws were in which tokens changed: that tells rounding from a model that has become another one."""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import Sequence
from typing import Any

import httpx

from elastic_daemon.cli.drill.load import stream_client
from elastic_daemon.cli.drill.report import Comparison, Draw, StreamResult

LIKELIEST = 5
"""A token that is not among so many was in no close draw."""


async def weigh_draws(
    url: str,
    reference: Sequence[StreamResult],
    disturbed: Sequence[StreamResult],
    comparison: Comparison,
    tls: ssl.SSLContext | None = None,
) -> tuple[Draw, ...]:
    """Of each stream the first token that changed; those are left out of which the daemon says nothing.

    It asks only now: logprobs in the streams themselves would slow down what the drill measures.
    """
    async with stream_client(url, tls) as client:
        draws = await asyncio.gather(
            *(
                _weigh(client, found.stream, found.position, reference[found.stream], disturbed[found.stream])
                for found in comparison.differences
                if found.position is not None
            )
        )
    return tuple(draw for draw in draws if draw is not None)


async def _weigh(
    client: httpx.AsyncClient, stream: int, at: int, expected: StreamResult, actual: StreamResult
) -> Draw | None:
    if at >= min(len(expected.token_ids), len(actual.token_ids)):
        return None
    try:
        prompt = (await complete(client, expected.prompt))["prompt_token_ids"]
        choice = await complete(client, [*prompt, *expected.token_ids[:at]])
    except httpx.HTTPError:
        return None
    (likeliest,) = choice["logprobs"]["top_logprobs"]
    one, other = (likeliest.get(f"token_id:{result.token_ids[at]}") for result in (expected, actual))
    return Draw(stream, at, None if one is None or other is None else abs(one - other))


async def complete(client: httpx.AsyncClient, prompt: str | list[int], **fields: Any) -> Any:
    """The choice of one greedy token with the likeliest, unless `fields` say otherwise. Raises httpx.HTTPError."""
    body = {"prompt": prompt, "max_tokens": 1, "temperature": 0, "ignore_eos": True, "logprobs": LIKELIEST}
    body |= {"return_token_ids": True, "return_tokens_as_token_ids": True}
    answer = await client.post("/v1/completions", json=body | fields)
    return answer.raise_for_status().json()["choices"][0]
