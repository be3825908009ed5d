"""The group follows the load through a kill, frees what it retires, and yields to an operator."""

import time
from pathlib import Path

import httpx
import psutil
import pytest

from bench.lib.metrics import parse_samples
from tests.e2e.cluster import Cluster, under_load
from tests.support import proc

pytestmark = [pytest.mark.chaos, pytest.mark.slow]

DOWN_WINDOW_S = 2.0
FLAGS = (
    *("--data-parallel-size", "2", "--max-ranks", "4", "--max-num-seqs", "2", "--restore", "auto"),
    *("--autoscale", "on", "--autoscale-down-window", str(DOWN_WINDOW_S), "--api-server-count", "2"),
)


def wait_for_size(cluster: Cluster, size: int) -> None:
    cluster.wait_for(lambda: len(cluster.active()) == size and cluster.health()["status"] == "ok")


@pytest.mark.newer_vllm
def test_two_ranks_grow_to_four_under_load_and_return(socket_dir: Path) -> None:
    with Cluster(socket_dir / "run", *FLAGS) as cluster, httpx.Client(base_url=cluster.url, timeout=60) as client:
        pool = cluster.runtime_dir / "scratch" / "kv-pool"
        with under_load(cluster, clients=10):  # which checks every stream
            cluster.wait_for(lambda: len(cluster.health()["ranks"]) > 2)
            victim = cluster.pid(1)
            cluster.kill(1)
            cluster.wait_for(lambda: cluster.pid(1) != victim if 1 in cluster.active() else False)
            wait_for_size(cluster, 4)
            pids = {cluster.pid(rank) for rank in cluster.active()}
            assert len(list(pool.glob("*.kv"))) >= 4

        wait_for_size(cluster, 2)
        retired = pids - {cluster.pid(rank) for rank in cluster.active()}
        assert len(retired) == 2
        cluster.wait_for(lambda: not any(map(psutil.pid_exists, retired)) and len(list(pool.glob("*.kv"))) == 2)
        # A deleted segment keeps its memory while it is mapped.
        cluster.wait_for(lambda: not any(".kv (deleted)" in proc.read(pid, "maps") for pid in cluster.descendants()))

        client.post("/scale_elastic_ep", json={"new_data_parallel_size": 3}).raise_for_status()
        time.sleep(1.5 * DOWN_WINDOW_S)  # in which it would otherwise shrink
        assert (cluster.health()["autoscale"]["enabled"], len(cluster.active())) == (False, 3)
        client.post("/autoscale", json={"enabled": True}).raise_for_status()
        wait_for_size(cluster, 2)

        metrics = client.get("/metrics").text
        for name in ("elastic_requests_lost_total", "elastic_requests_refused_total"):
            assert [sample.value for sample in parse_samples(metrics, name)] == [0]
        assert cluster.health()["autoscale"]["gpu_hours_saved"] > 0
