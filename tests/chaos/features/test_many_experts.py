"""A model with 512 experts, in a group with more slots than vLLM's own tables and kernels support."""

import httpx
import pytest

from bench.gpu.checkpoint import ModelShape, write_checkpoint
from tests.e2e.cluster import Cluster

pytestmark = [pytest.mark.chaos, pytest.mark.slow]

SHAPE = ModelShape(layers=2, hidden=64, experts=512, expert=32, heads=1, kv_heads=1, head=32, vocabulary=256)


def scores(cluster):
    """Return each rank's logprobs of a prompt that uses most experts."""
    body = {"prompt": list(range(1, 200)), "max_tokens": 1, "temperature": 0, "echo": True, "logprobs": 0}
    found = []
    for rank in cluster.active():
        headers = {"X-data-parallel-rank": str(rank)}
        response = httpx.post(f"{cluster.url}/v1/completions", json=body, headers=headers, timeout=120)
        found.append(response.raise_for_status().json()["choices"][0]["logprobs"]["token_logprobs"][1:])
    return found


def scale(cluster, ranks):
    body = {"new_data_parallel_size": ranks}
    httpx.post(f"{cluster.url}/scale_elastic_ep", json=body, timeout=200).raise_for_status()


def test_group_grows_to_1536_slots_and_shrinks_to_two_ranks(tmp_path):
    write_checkpoint(tmp_path / "model", SHAPE, "float32")
    flags = ("-dp", "2", "--survive-losses", "0", "--spare-gpus", "4", "--dtype", "float32")
    with Cluster(tmp_path / "run", str(tmp_path / "model"), *flags) as cluster:
        expected = pytest.approx(scores(cluster)[0], abs=1e-3)
        scale(cluster, 6)
        assert scores(cluster) == [expected] * 6
        cluster.kill(0, 1, 2, 3)
        cluster.wait_for(lambda: cluster.active() == [4, 5])
        assert scores(cluster) == [expected] * 2
        cluster.verify_experts()
