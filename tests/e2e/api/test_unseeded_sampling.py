"""A restarted rank does not repeat the random numbers of its previous incarnation for unseeded requests."""

import httpx
import pytest

from bench.lib.request_kinds import HIGH_ENTROPY_PROMPT
from tests.e2e.cluster import Cluster

pytestmark = [pytest.mark.e2e, pytest.mark.slow]


def sample(cluster, rank):
    body = {"prompt": HIGH_ENTROPY_PROMPT, "max_tokens": 24, "temperature": 2, "ignore_eos": True}
    headers = {"X-data-parallel-rank": str(rank)}
    response = httpx.post(f"{cluster.url}/v1/completions", json=body, headers=headers, timeout=60)
    return response.raise_for_status().json()["choices"][0]["text"]


def test_each_incarnation_samples_differently(socket_dir):
    """It needs its own daemon: the random generators must be unused."""
    with Cluster(socket_dir / "run", "-dp", "2", env={"ELASTIC_RESTORE": "auto"}) as cluster:
        samples, before = [sample(cluster, rank) for rank in (0, 1)], cluster.pid(0)
        cluster.kill(0)
        cluster.wait_for(lambda: cluster.active() == [0, 1] and cluster.pid(0) != before)
        samples.append(sample(cluster, 0))
    assert len(set(samples)) == len(samples)
