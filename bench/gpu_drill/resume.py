"""Streams that go on from their middle where nothing has happened: how often that alone changes a token.

A stream that a dead rank had goes on at another one. That computes keys and values of all its tokens at once, not one
after the other as before: sums come out different in their last bits, and of two tokens that are about as likely the
other one may come.
"""

from __future__ import annotations

import os
import uuid
from collections.abc import Sequence
from dataclasses import replace
from typing import Any

from bench.gpu_drill.session import V2_RUNNER_ENV, DaemonSession
from bench.gpu_drill.token_diff import TokenChange, find_token_change
from bench.lib.servers import http_client
from elastic_daemon.cli.drill.load import run_streams
from elastic_daemon.cli.drill.report import StreamResult
from elastic_daemon.cli.drill.sampling import Sampling

RESUME_INTERVAL_TOKENS = 8
"""Tokens from one point where a stream is taken up to the next."""


def is_resumable(sampling: Sampling, device: str) -> bool:
    """Whether a client can take a stream up as a rank does, with its tokens as the end of a prompt.

    Not where tokens are counted or matched that a prompt does not have. What runner V2 draws follows from seed and
    position; what V1 draws, from how often it has drawn for this request.
    """
    if sampling.kind == "greedy":
        return True
    return sampling.kind == "seeded" and device == "cuda" and os.environ.get(V2_RUNNER_ENV, "1") != "0"


async def resume_and_compare(
    session: DaemonSession, expected: StreamResult, *, midpoint_only: bool = False
) -> list[TokenChange | None]:
    """How `expected` of `life` changes when it is taken up after every few tokens, all at once; nothing if it is not
    resumable. Each has a salt of its own: else it would find the keys and values of the undisturbed stream.

    `once`: in its middle alone, and with what is kept of it."""
    every = max(1, session.config.tokens // 2) if midpoint_only else RESUME_INTERVAL_TOKENS
    points = range(every, session.config.tokens, every)
    if not points or not is_resumable(expected.sampling, session.config.device):
        return []
    body = {"prompt": expected.prompt, "max_tokens": 1, "return_token_ids": True}
    async with http_client(session.daemon.url, 30.0) as asking:
        answer = await asking.post("/v1/completions", json=body)
    prompt = answer.raise_for_status().json()["choices"][0]["prompt_token_ids"]
    samplings = []
    for after in points:
        own: dict[str, Any] = {"prompt": [*prompt, *expected.token_ids[:after]]}
        if not midpoint_only:
            own["cache_salt"] = uuid.uuid4().hex
        samplings.append(replace(expected.sampling, fields={**expected.sampling.fields, **own}))
    tokens = len(expected.token_ids) - every
    streams = await run_streams(session.daemon.url, [expected.prompt] * len(points), tokens, samplings=samplings)
    ended = zip(points, streams, strict=True)
    return [compare_resumed(expected, after, stream.token_ids) for after, stream in ended if stream.error is None]


def compare_resumed(expected: StreamResult, resume_at: int, tokens: Sequence[int]) -> TokenChange | None:
    """What changed of `expected`, taken up after so many tokens. `tokens`: those since then, and perhaps more."""
    whole = (*expected.token_ids[:resume_at], *tokens)[: len(expected.token_ids)]
    return find_token_change(expected, replace(expected, token_ids=whole, logprobs=()))
