"""Tests the sampling modes of drill streams, and the request fields that they produce."""

import asyncio
import contextlib
import json
import re
from collections import Counter
from collections.abc import AsyncIterator
from typing import Any

from bench.lib.load_generator import LoadGenerator, StreamCounts
from elastic_daemon.cli.drill.load import make_prompts, make_sampling_prompts, run_streams
from elastic_daemon.cli.drill.sampling import GREEDY, PENALISED, constrained_sampling, make_samplings, seeded_sampling

CHUNK = {"choices": [{"text": "a", "token_ids": [7], "finish_reason": "length"}]}
USAGE = {"choices": [], "usage": {"completion_tokens": 1}}
RESPONSE = f"data: {json.dumps(CHUNK)}\n\ndata: {json.dumps(USAGE)}\n\ndata: [DONE]\n\n"


@contextlib.asynccontextmanager
async def recording_server(bodies: list[dict[str, Any]]) -> AsyncIterator[str]:
    """Yield the URL of a server that records each request body and responds with one token."""

    async def handle(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        head = (await reader.readuntil(b"\r\n\r\n")).decode().lower()
        match = re.search(r"content-length: (\d+)", head)
        assert match is not None
        bodies.append(json.loads(await reader.readexactly(int(match[1]))))
        writer.write(f"HTTP/1.1 200 OK\r\nConnection: close\r\n\r\n{RESPONSE}".encode())
        await writer.drain()
        writer.close()

    async with await asyncio.start_server(handle, "127.0.0.1", 0) as server:
        yield f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}"


def test_sampling_modes() -> None:
    assert make_samplings("greedy", 2, 60) == [GREEDY] * 2
    assert make_samplings("seeded", 3, 60) == [seeded_sampling(0), seeded_sampling(1), seeded_sampling(2)]
    assert make_samplings("mixed", 6, 60) == [
        GREEDY,
        seeded_sampling(1),
        PENALISED,
        constrained_sampling(60),
        seeded_sampling(4),
        PENALISED,
    ]


def test_each_of_four_ranks_gets_streams_of_several_kinds() -> None:
    mixed = [sampling.kind for sampling in make_samplings("mixed", 16, 60)]
    assert all(len(set(mixed[rank::4])) == 4 for rank in range(4))


def test_seeds_are_distinct() -> None:
    seeds = [sampling.fields["seed"] for sampling in make_samplings("seeded", 8, 60)]
    assert len(set(seeds)) == 8


def test_regex_outlasts_the_stream_and_requires_separators() -> None:
    expression = constrained_sampling(60).fields["structured_outputs"]["regex"]
    shortest = "0123456789012345;" * 16
    assert re.fullmatch(expression, shortest) and len(shortest) > 4 * 60
    assert not re.fullmatch(expression, shortest[1:] + "0")


def test_only_random_streams_get_ambiguous_prompts() -> None:
    prompts = make_sampling_prompts(make_samplings("mixed", 8, 60))
    default_prompts = make_prompts(8)
    assert [number for number in range(8) if prompts[number] != default_prompts[number]] == [1, 4]
    assert len(set(prompts)) == 8
    assert prompts == make_sampling_prompts(make_samplings("mixed", 8, 60))


async def test_load_generator_repeats_each_streams_sampling() -> None:
    bodies: list[dict[str, Any]] = []
    samplings = [GREEDY, seeded_sampling(5)]
    async with recording_server(bodies) as url:
        reference = await run_streams(url, ["p", "q"], 1, samplings=samplings)
        assert [stream.sampling for stream in reference] == samplings
        outcome = StreamCounts()
        async with LoadGenerator(url, reference, outcome):
            while min(Counter(body["prompt"] for body in bodies).values()) < 2:
                await asyncio.sleep(0.01)
    assert not (outcome.lost or outcome.refused or outcome.changed)
    for prompt, expected in (("p", (0, None)), ("q", (0.8, 1005))):
        sent = [body for body in bodies if body["prompt"] == prompt]
        assert {(body["temperature"], body.get("seed")) for body in sent} == {expected}


async def test_streams_are_greedy_by_default() -> None:
    bodies: list[dict[str, Any]] = []
    async with recording_server(bodies) as url:
        (stream,) = await run_streams(url, ["p"], 1)
    assert stream.sampling == GREEDY
    assert bodies[0]["temperature"] == 0 and "seed" not in bodies[0]
