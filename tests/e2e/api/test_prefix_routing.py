"""Conversations find their cached prefix on a real daemon, and a system prompt does not attract all requests."""

import asyncio
import random
import string
from collections import Counter

import httpx
import pytest

from bench.lib.metrics import parse_samples

pytestmark = [pytest.mark.e2e, pytest.mark.newer_vllm]

RANKS, CLIENTS, TURNS, PAUSE_S = 2, 3, 4, 0.05
FIRST_CHARS, TURN_CHARS, SYSTEM_CHARS, OUTPUT_TOKENS = 390, 150, 1000, 16
"""tiny-moe has one token per character."""
SHARED_REQUESTS_PER_RANK = 8
MIN_HIT_RATIO, MAX_SPREAD = 0.95, 1.5


def random_text(rng: random.Random, length: int) -> str:
    return "".join(rng.choices(string.ascii_lowercase + " ", k=length))


async def complete(client: httpx.AsyncClient, prompt: str, tokens: int, rank: int | None = None) -> str:
    body = {"prompt": prompt, "max_tokens": tokens, "temperature": 0, "ignore_eos": True}
    headers = {} if rank is None else {"X-data-parallel-rank": str(rank)}
    response = await client.post("/v1/completions", json=body, headers=headers)
    return str(response.raise_for_status().json()["choices"][0]["text"])


async def read_counter(client: httpx.AsyncClient, name: str) -> Counter[int]:
    """Return one of vLLM's counters by rank."""
    counts: Counter[int] = Counter()
    for sample in parse_samples((await client.get("/metrics")).text, name):
        counts[int(sample.labels["engine"])] += int(sample.value)
    return counts


async def measure_hit_rate(client: httpx.AsyncClient, pinned: bool) -> float:
    """Return the fraction of prompt tokens that came from the cache. Each prompt extends the previous turn."""

    async def converse(index: int) -> None:
        rng = random.Random(f"{pinned} {index}")
        prompt = random_text(rng, FIRST_CHARS)
        for _ in range(TURNS):
            await asyncio.sleep(rng.uniform(0, PAUSE_S))
            prompt += await complete(client, prompt, OUTPUT_TOKENS, index % RANKS if pinned else None)
            prompt += random_text(rng, TURN_CHARS)

    async def read_totals() -> list[int]:
        return [(await read_counter(client, f"vllm:prefix_cache_{name}_total")).total() for name in ("hits", "queries")]

    before = await read_totals()
    await asyncio.gather(*map(converse, range(CLIENTS)))
    hits, queries = (now - then for now, then in zip(await read_totals(), before, strict=True))
    return hits / queries if queries else 0.0


async def measure_spread(client: httpx.AsyncClient) -> list[int]:
    """Cache a system prompt on one rank, send a burst that shares it, and return the requests by rank."""
    rng = random.Random(1)
    system = random_text(rng, SYSTEM_CHARS)
    await complete(client, system, 1)
    before = await read_counter(client, "vllm:request_success_total")
    prompts = [system + random_text(rng, 30) for _ in range(SHARED_REQUESTS_PER_RANK * RANKS)]
    await asyncio.gather(*(complete(client, prompt, 4 * OUTPUT_TOKENS) for prompt in prompts))
    served = await read_counter(client, "vllm:request_success_total") - before
    return [served[rank] for rank in range(RANKS)]


async def test_conversations_hit_the_cache_as_if_pinned(cluster):
    async with httpx.AsyncClient(base_url=cluster.url, timeout=300) as client:
        routed, pinned = [await measure_hit_rate(client, pinned) for pinned in (False, True)]
    assert routed >= MIN_HIT_RATIO * pinned > 0.5


async def test_requests_behind_a_system_prompt_are_spread(cluster):
    async with httpx.AsyncClient(base_url=cluster.url, timeout=300) as client:
        counts = await measure_spread(client)
    assert 0 < max(counts) <= MAX_SPREAD * sum(counts) / len(counts)
