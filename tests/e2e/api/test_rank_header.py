"""A cache-aware router picks the rank of a request with the X-data-parallel-rank header."""

import signal

import httpx
import pytest

from tests.e2e.cluster import Cluster
from tests.e2e.metrics import complete_on_rank, serving_rank

pytestmark = [pytest.mark.e2e, pytest.mark.slow, pytest.mark.newer_vllm]

OPTIONS = ("--data-parallel-size", "2", "--max-ranks", "3", "--spare-gpus", "1", "--api-server-count", "2")


def test_requested_rank_serves_while_it_is_active(socket_dir):
    file = socket_dir / "daemon.toml"
    file.write_text("")
    with Cluster(socket_dir / "run", *OPTIONS, "--config", str(file)) as cluster:
        assert [serving_rank(cluster, rank) for rank in (1, 0, 1, 2)] == [1, 0, 1, 0]
        assert [complete_on_rank(cluster, rank).status_code for rank in (-1, 3)] == [400, 400]

        scale = {"new_data_parallel_size": 3}
        httpx.post(f"{cluster.url}/scale_elastic_ep", json=scale, timeout=200).raise_for_status()
        assert serving_rank(cluster, 2) == 2

        cluster.kill(1)
        cluster.wait_for(lambda: cluster.active() == [0, 2])
        assert [serving_rank(cluster, rank) for rank in (2, 1)] == [2, 0]

        file.write_text("ignore_rank_header = true")
        cluster.process.send_signal(signal.SIGHUP)
        cluster.wait_for(lambda: serving_rank(cluster, 2) == 0)
