"""Conversations find their cached prefix on a real daemon, and a system prompt does not attract all requests."""

from argparse import Namespace

import httpx
import pytest

from bench.routing import MAX_SPREAD, MIN_HIT_RATIO, measure_hit_rate, measure_spread

pytestmark = [pytest.mark.e2e, pytest.mark.newer_vllm]

TRAFFIC = Namespace(ranks=2, clients=3, turns=4, pause=0.05, seed=1)


async def test_conversations_hit_the_cache_as_if_pinned(cluster):
    async with httpx.AsyncClient(base_url=cluster.url, timeout=60) as client:
        routed, pinned = [await measure_hit_rate(client, TRAFFIC, pinned) for pinned in (False, True)]
    assert routed >= MIN_HIT_RATIO * pinned > 0.5


async def test_requests_behind_a_system_prompt_are_spread(cluster):
    async with httpx.AsyncClient(base_url=cluster.url, timeout=60) as client:
        counts = await measure_spread(client, TRAFFIC)
    assert 0 < max(counts) <= MAX_SPREAD * sum(counts) / len(counts)
