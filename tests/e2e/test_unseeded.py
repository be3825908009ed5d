"""A client that samples a prompt many times gets no sample twice because a rank has started again."""

import httpx
import pytest

from bench.chaos_requests import UNSURE
from tests.e2e.cluster import Cluster

pytestmark = pytest.mark.e2e


def sample(cluster, rank):
    body = {"prompt": UNSURE, "max_tokens": 24, "temperature": 2, "ignore_eos": True}
    headers = {"X-data-parallel-rank": str(rank)}
    answer = httpx.post(f"{cluster.url}/v1/completions", json=body, headers=headers, timeout=60)
    return answer.raise_for_status().json()["choices"][0]["text"]


def test_each_start_of_a_rank_draws_other_numbers(socket_dir):
    with Cluster(socket_dir / "run", "-dp", "2", env={"ELASTIC_RESTORE": "auto"}) as cluster:
        samples, before = [sample(cluster, rank) for rank in (0, 1)], cluster.pid(0)
        cluster.kill(0)
        cluster.wait_for(lambda: cluster.active() == [0, 1] and cluster.pid(0) != before)
        samples.append(sample(cluster, 0))
    assert len(set(samples)) == len(samples)
