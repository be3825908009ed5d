"""A rank that joins takes nothing from requests that run, whatever state they have."""

import asyncio

import httpx
import pytest

from bench.load import Load
from elastic_daemon.cli.drill.load import prompts_for, run_streams
from tests import nursery
from tests.e2e.cluster import Cluster

pytestmark = pytest.mark.chaos

TOKENS = 60
FLAGS = ("-dp", "1", "--max-ranks", "2", "--dtype", "float32", "--max-model-len", "256", "--watchdog", "off")
DRAFTS = '{"method": "ngram", "num_speculative_tokens": 3, "prompt_lookup_max": 3}'


@pytest.mark.parametrize(
    ("family", "more"),
    [
        pytest.param("granitemoehybrid", ("-tp", "2", "--no-enable-prefix-caching"), id="recurrent"),
        pytest.param(None, ("--kv-offloading-size", "0.05", "--speculative-config", DRAFTS), id="offloaded"),
    ],
)
def test_requests_go_on_as_they_are(family, more, tmp_path):
    model = [str(tmp_path / "model")] if family else []
    if family:
        status, said = nursery.run("tests.contract.families", family, *model, timeout_s=60)
        assert status == 0, said

    async def join(url):
        reference = await run_streams(url, prompts_for(4), TOKENS)
        async with Load(url, reference) as load, httpx.AsyncClient(timeout=240) as client:
            answer = await client.post(f"{url}/scale_elastic_ep", json={"new_data_parallel_size": 2})
            assert answer.status_code == 200, answer.text
        return load.outcome

    with Cluster(tmp_path / "run", *model, *FLAGS, *more) as cluster:
        assert asyncio.run(join(cluster.url)).wrong() == []
        (parked,) = cluster.logged("parked")
        assert parked["intact"] and parked["kept"]
