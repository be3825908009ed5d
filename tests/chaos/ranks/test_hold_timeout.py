"""When no rank is left for longer than the hold timeout, each API route reports the error in its own format."""

import asyncio
import os
import signal

import anthropic
import openai
import pytest

from tests.e2e.cluster import Cluster, assert_correct_output, run_streams
from tests.support.messages import numbers_in

pytestmark = [pytest.mark.chaos, pytest.mark.newer_vllm(slow=True)]

EXPERTS = 16
CHAT = [{"role": "user", "content": "count"}]
LONG = {"model": "tiny-moe", "extra_body": {"temperature": 0, "ignore_eos": True}}
TOKENS = 1500


async def error_of(stream):
    with pytest.raises((openai.APIError, anthropic.APIError)) as raised:
        async for _ in stream:
            pass
    return str(raised.value)


async def lose_all_ranks(cluster):
    """Kill all ranks under requests on every route. Return the number of those requests."""
    options = {"api_key": "none", "max_retries": 0, "timeout": 30}
    async with (
        openai.AsyncOpenAI(base_url=f"{cluster.url}/v1", **options) as client,
        anthropic.AsyncAnthropic(base_url=cluster.url, **options) as other,
    ):
        response = {"input": "count", "max_output_tokens": TOKENS, **LONG}
        unstreamed = await client.responses.create(background=True, **response)
        streams = [
            await client.responses.create(stream=True, background=True, **response),
            await client.responses.create(stream=True, **response),
            await client.completions.create(stream=True, prompt="count", max_tokens=TOKENS, **LONG),
            await client.chat.completions.create(stream=True, messages=CHAT, max_tokens=TOKENS, **LONG),
            await other.messages.create(stream=True, messages=CHAT, max_tokens=TOKENS, **LONG),
        ]
        created, *_ = [await anext(stream) for stream in streams]
        cluster.kill(0, 1)
        for error in await asyncio.gather(*map(error_of, streams)):
            assert numbers_in(error).count(EXPERTS) >= 2, "the number of experts, and of the slots that they need"
        for stored in (unstreamed, created.response):
            assert (await client.responses.retrieve(stored.id)).status == "failed"
        return len(streams) + 1


def test_every_route_reports_the_cause_and_the_ranks_come_back(tmp_path):
    flags = ("--data-parallel-size", "2", "--hold-timeout", "0.2", "--restore", "auto")
    with Cluster(tmp_path / "run", *flags, env={"VLLM_ENABLE_RESPONSES_API_STORE": "1"}) as cluster:
        started = len(cluster.log)
        lost = asyncio.run(lose_all_ranks(cluster))
        cluster.wait_until_ok()
        assert cluster.health()["last_shrink"]["requests"] == {"kept": 0, "replayed": 0, "restarted": 0, "lost": lost}
        assert "Traceback" not in cluster.log[started:]
        assert_correct_output(cluster)


def test_requests_fail_when_no_step_finishes_although_nothing_has_noticed(tmp_path):
    with Cluster(tmp_path / "run", "-dp", "2", "--hold-timeout", "1", "--watchdog", "off") as cluster:
        pid = cluster.pid(1)
        streams = run_streams(cluster, max_tokens=200, at_tokens=20, during=lambda: os.kill(pid, signal.SIGSTOP))
        os.kill(pid, signal.SIGCONT)
        assert all("--hold-timeout" in stream.error for stream in streams)
        assert_correct_output(cluster)
