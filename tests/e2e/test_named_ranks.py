"""A router names the rank of a request, which has the beginning of its prompt in the cache."""

import signal

import httpx
import pytest

from bench.exposition import samples_of
from tests.e2e.cluster import PROMPTS, Cluster, right_answers

pytestmark = pytest.mark.e2e

OPTIONS = ("--data-parallel-size", "2", "--max-ranks", "3", "--spare-gpus", "1", "--api-server-count", "2")


def ask(cluster, rank):
    body = {"prompt": PROMPTS[0], "max_tokens": 4, "temperature": 0}
    headers = {"X-data-parallel-rank": str(rank)}
    return httpx.post(f"{cluster.url}/v1/completions", json=body, headers=headers, timeout=60)


def answered_by(cluster, rank):
    """The rank that answers a request which names `rank`."""

    def finished():
        samples = samples_of(httpx.get(f"{cluster.url}/metrics").text, "vllm:request_success_total")
        return {(int(one.labels["engine"]), one.value) for one in samples if one.value}

    before = finished()
    assert ask(cluster, rank).json()["choices"][0]["text"] == right_answers(PROMPTS[:1], 4)[0].text
    ((engine, _),) = cluster.wait_for(lambda: finished() - before)
    return engine


def test_the_rank_that_is_named_answers_as_long_as_it_serves(socket_dir):
    file = socket_dir / "daemon.toml"
    file.write_text("")
    with Cluster(socket_dir / "run", *OPTIONS, "--config", str(file)) as cluster:
        assert [answered_by(cluster, rank) for rank in (1, 0, 1, 2)] == [1, 0, 1, 0]
        assert [ask(cluster, rank).status_code for rank in (-1, 3)] == [400, 400]

        scale = {"new_data_parallel_size": 3}
        httpx.post(f"{cluster.url}/scale_elastic_ep", json=scale, timeout=200).raise_for_status()
        assert answered_by(cluster, 2) == 2

        cluster.kill(1)
        cluster.wait_for(lambda: cluster.active() == [0, 2])
        assert [answered_by(cluster, rank) for rank in (2, 1)] == [2, 0]

        file.write_text("ignore_rank_header = true")
        cluster.process.send_signal(signal.SIGHUP)
        cluster.wait_for(lambda: answered_by(cluster, 2) == 0)
