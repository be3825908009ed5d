"""Resumes streams from the middle without any fault, to measure how often a replay alone changes a token.

A replay computes the keys and values of all earlier tokens in one prefill instead of one at a time. That changes the
last bits of sums, and can flip a near-tie.
"""

import uuid
from collections.abc import Sequence
from dataclasses import replace
from typing import Any

from bench.gpu_drill.session import DaemonSession
from bench.gpu_drill.token_diff import TokenChange, find_token_change
from bench.lib.servers import http_client
from elastic_daemon.cli.drill.load import run_streams
from elastic_daemon.cli.drill.report import StreamResult
from elastic_daemon.cli.drill.sampling import Sampling

RESUME_INTERVAL_TOKENS = 8


def is_resumable(sampling: Sampling, device: str) -> bool:
    """Return whether a client can imitate a replay by appending the generated tokens to the prompt.

    Penalties and grammars treat prompt tokens differently. Seeded sampling works only with model runner V2, whose noise
    depends on the seed and position; V1's depends on how many tokens the request has sampled.
    """
    if sampling.kind == "greedy":
        return True
    return sampling.kind == "seeded" and device == "cuda"


async def resume_and_compare(
    session: DaemonSession, expected: StreamResult, *, midpoint_only: bool = False
) -> list[TokenChange | None]:
    """Resume `expected` at regular intervals, concurrently, and return the change of each resumed stream or None.

    Each request gets its own cache salt, so that it cannot reuse the KV cache of the reference run. With
    `midpoint_only`, the stream is resumed once, and may hit the cache.
    """
    interval = max(1, session.config.tokens // 2) if midpoint_only else RESUME_INTERVAL_TOKENS
    points = range(interval, session.config.tokens, interval)
    if not points or not is_resumable(expected.sampling, session.config.device):
        return []
    body = {"prompt": expected.prompt, "max_tokens": 1, "return_token_ids": True}
    async with http_client(session.daemon.url, 30.0) as client:
        response = await client.post("/v1/completions", json=body)
    prompt = response.raise_for_status().json()["choices"][0]["prompt_token_ids"]
    samplings = []
    for point in points:
        fields: dict[str, Any] = {**expected.sampling.fields, "prompt": [*prompt, *expected.token_ids[:point]]}
        if not midpoint_only:
            fields["cache_salt"] = uuid.uuid4().hex
        samplings.append(replace(expected.sampling, fields=fields))
    tokens = len(expected.token_ids) - interval
    streams = await run_streams(session.daemon.url, [expected.prompt] * len(points), tokens, samplings=samplings)
    resumed = zip(points, streams, strict=True)
    return [compare_resumed(expected, point, stream.token_ids) for point, stream in resumed if stream.error is None]


def compare_resumed(expected: StreamResult, resume_at: int, tokens: Sequence[int]) -> TokenChange | None:
    """Compare `expected` with its first `resume_at` tokens followed by `tokens`, ignoring any excess."""
    combined = (*expected.token_ids[:resume_at], *tokens)[: len(expected.token_ids)]
    return find_token_change(expected, replace(expected, token_ids=combined, logprobs=()))
