"""Ranks leave and join while every batch slot is taken. Streams run until the test cancels them."""

import asyncio
import json

import httpx
import pytest

from tests.e2e.cluster import PROMPTS, Cluster, expected_streams

pytestmark = pytest.mark.chaos

FLAGS = ("--data-parallel-size", "3", "--max-num-seqs", "2")
ENDLESS, CHECKED = 2000, 300


class Clients:
    def __init__(self, http):
        self.http, self.tokens, self.open = http, {}, {}

    def begin(self, count):
        for prompt in PROMPTS[len(self.tokens) :][:count]:
            self.tokens[prompt] = []
            self.open[prompt] = asyncio.create_task(self._stream(prompt))

    async def _stream(self, prompt):
        body = {"prompt": prompt, "max_tokens": ENDLESS, "temperature": 0, "ignore_eos": True, "stream": True}
        async with self.http.stream("POST", "/v1/completions", json=body | {"return_token_ids": True}) as response:
            async for line in response.aiter_lines():
                if line.startswith("data: {"):
                    self.tokens[prompt] += json.loads(line.removeprefix("data: "))["choices"][0]["token_ids"]

    async def wait_for_progress(self, count):
        """Wait until this many streams have received ten more tokens."""
        before = {prompt: len(self.tokens[prompt]) for prompt in self.open}
        async with asyncio.timeout(90):
            while sum(len(self.tokens[prompt]) >= had + 10 for prompt, had in before.items()) < count:
                assert not any(task.done() for task in self.open.values())
                await asyncio.sleep(0.02)

    def cancel(self, count):
        for prompt in list(self.open)[:count]:
            self.open.pop(prompt).cancel()


def test_no_stream_waits_while_a_rank_has_capacity(tmp_path):
    async def serve(cluster):
        async with httpx.AsyncClient(base_url=cluster.url, timeout=180, verify=False) as http:
            clients = Clients(http)
            clients.begin(6)
            await clients.wait_for_progress(6)

            drained = asyncio.create_task(http.post("/ranks/2/drain", json={}))
            await asyncio.to_thread(cluster.wait_for, lambda: cluster.events("rank_draining"))
            await clients.wait_for_progress(6)
            assert not drained.done()
            clients.cancel(2)
            assert (await drained).status_code == 200
            await clients.wait_for_progress(4)

            clients.begin(2)
            await clients.wait_for_progress(4)
            assert (await http.post("/ranks/2/release", json={})).status_code == 200
            await clients.wait_for_progress(6)

            cluster.kill(0)
            await asyncio.to_thread(cluster.wait_for, lambda: cluster.events("rank_excluded"))
            await clients.wait_for_progress(6)
            clients.cancel(6)
            return clients.tokens

    with Cluster(tmp_path / "run", *FLAGS, env={"ELASTIC_RESTORE": "auto"}) as cluster:
        received = asyncio.run(serve(cluster))
    for right in expected_streams(list(received), CHECKED):
        tokens = received[right.prompt][:CHECKED]

        assert tokens == right.token_ids[: len(tokens)]
