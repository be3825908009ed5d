"""No response that is running when corruption is found reaches its client as both wrong and successful."""

import asyncio
import json
import os
import signal
import time
from datetime import datetime

import httpx
import pytest

from bench.lib.gateway import write_key
from elastic_daemon.wire.corruption_fault import Corruption
from tests.chaos.integrity.corruption import corrupt, corruptible_cluster, wait_for_check, wait_for_finding
from tests.e2e.cluster import PROMPTS, Trigger, expected_streams, run_streams, stream
from tests.support.clock import prepare_step
from tests.support.gateway import KEY, Gateway

pytestmark = [pytest.mark.chaos, pytest.mark.slow]

TOKENS = 200


@pytest.mark.parametrize(("api_servers", "step_s"), [("1", -600), pytest.param("2", 0, marks=pytest.mark.newer_vllm)])
def test_unsent_answers_are_generated_again_and_wrong_streams_end_with_an_error(socket_dir, api_servers, step_s):
    prompts, expected = PROMPTS[:4], expected_streams(PROMPTS[:4], TOKENS)

    async def complete(client, prompt):
        body = {"prompt": prompt, "max_tokens": TOKENS, "temperature": 0, "ignore_eos": True}
        return (await client.post("/v1/completions", json=body)).raise_for_status().json()

    def damage_and_check():
        """A drain begins with a whole check, which finds the damage before the responses end."""
        corrupt(cluster, 1, Corruption("finite"))
        run_streams(cluster, prompts[:1], 20)  # meanwhile, the others get as many tokens from the damaged experts
        httpx.post(f"{cluster.url}/ranks/1/drain", json={"wait": False}, timeout=60).raise_for_status()

    async def run():
        trigger = Trigger(damage_and_check, 40)
        async with httpx.AsyncClient(base_url=cluster.url, timeout=300) as client:
            answers = asyncio.gather(*(complete(client, prompt) for prompt in prompts))
            streams = await asyncio.gather(*(stream(client, prompt, TOKENS, trigger) for prompt in prompts))
            await trigger.done()
            return await answers, streams

    flags = "--data-parallel-size", "2", "--survive-losses", "1", "--api-server-count", api_servers
    env = prepare_step(socket_dir / "step", step_s) if step_s else {}
    with corruptible_cluster(socket_dir, *flags, **env) as cluster:
        (socket_dir / "step").touch()
        wait_for_check(cluster, 1)  # or the next one could find the damage before any wrong token is sent
        answers, streams = asyncio.run(run())
        finding = wait_for_finding(cluster, 1)
    assert datetime.fromisoformat(finding["last_good_at"]).timestamp() <= finding["time"] <= time.time() + step_s
    assert [answer["choices"][0]["text"] for answer in answers] == [one.text for one in expected]
    assert {answer["usage"]["completion_tokens"] for answer in answers} == {TOKENS}
    assert any(seen.error for seen in streams)
    for seen, right in zip(streams, expected, strict=True):
        assert json.loads(seen.error)["code"] == 500 if seen.error else seen.outcome == right.outcome


def test_a_stream_that_has_outlived_its_front_end_is_still_covered(socket_dir):
    def damage_and_kill():
        corrupt(cluster, 1, Corruption("finite"))
        run_streams(cluster, PROMPTS[:1], 10)
        os.kill(cluster.find_processes("front end")[0], signal.SIGKILL)

    flags = "--data-parallel-size", "2", "--gateway-key", str(write_key(socket_dir / "daemon.key", KEY))
    with corruptible_cluster(socket_dir, *flags) as cluster, Gateway(socket_dir, cluster.url) as gateway:
        streams = run_streams(gateway.wait_until_ready(1), PROMPTS[:4], 900, during=damage_and_kill, at_tokens=40)
        wait_for_finding(cluster, 1)
    assert any(seen.error for seen in streams)
    for seen, right in zip(streams, expected_streams(PROMPTS[:4], TOKENS), strict=True):
        assert seen.error or seen.token_ids[:TOKENS] == right.token_ids
