"""A joining rank does not disturb the state of running requests."""

import asyncio

import httpx
import pytest

from bench.lib.load_generator import LoadGenerator
from elastic_daemon.cli.drill.load import make_prompts, run_streams
from tests.e2e.cluster import Cluster

pytestmark = pytest.mark.chaos

TOKENS = 60
FLAGS = ("-dp", "1", "--max-ranks", "2", "--dtype", "float32", "--max-model-len", "256", "--watchdog", "off")
DRAFTS = '{"method": "ngram", "num_speculative_tokens": 3, "prompt_lookup_max": 3}'


@pytest.mark.parametrize(
    ("family", "more"),
    [
        pytest.param("granitemoehybrid", ("-tp", "2", "--no-enable-prefix-caching"), id="recurrent"),
        pytest.param(
            None,
            ("--kv-offloading-size", "0.05", "--speculative-config", DRAFTS),
            id="offloaded",
            marks=pytest.mark.newer_vllm(slow=True),
        ),
    ],
)
def test_running_requests_keep_their_state_when_a_rank_joins(family, more, checkpoint_cache, tmp_path):
    model = [str(checkpoint_cache.path("tests.contract.models.families", family))] if family else []

    async def join(url):
        reference = await run_streams(url, make_prompts(4), TOKENS)
        async with LoadGenerator(url, reference) as load, httpx.AsyncClient(timeout=240) as client:
            response = await client.post(f"{url}/scale_elastic_ep", json={"new_data_parallel_size": 2})
            assert response.status_code == 200, response.text
        return load.outcome

    with Cluster(tmp_path / "run", *model, *FLAGS, *more) as cluster:
        assert asyncio.run(join(cluster.url)).failures() == []
        (parked,) = cluster.logged("parked")
        assert parked["intact"] and parked["kept"]
