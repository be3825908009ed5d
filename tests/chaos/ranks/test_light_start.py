"""A rank that joins a serving group reads only a few experts, and its peers send the rest, whatever fails meanwhile."""

import json
import os
import signal

import httpx
import pytest

from tests.e2e.cluster import Cluster, assert_correct_output, under_load

pytestmark = [pytest.mark.chaos, pytest.mark.slow]

TWO_OF_THREE = "--data-parallel-size", "2", "--max-ranks", "3", "--spare-gpus", "1"


def serve(tmp_path, *arguments, env=None):
    return Cluster(tmp_path / "run", "--host-expert-copies", "off", *arguments, env=env)


def scale_up(cluster):
    httpx.post(f"{cluster.url}/scale_elastic_ep", json={"new_data_parallel_size": 3}, timeout=120).raise_for_status()
    first, *_, added = cluster.events("rank_standby")
    assert added["checkpoint_bytes"] < first["checkpoint_bytes"]


def wait_until_filled(cluster, size):
    def is_filled():
        maps = cluster.control("/experts").json()["ranks"].values()
        return len(maps) == size and all(len(set(layer)) == len(layer) for layers in maps for layer in layers)

    cluster.wait_for(is_filled)
    cluster.verify_experts()
    assert_correct_output(cluster)


@pytest.mark.parametrize("shards", [1, 2])
def test_restarted_rank_reads_little_and_can_then_serve_alone(tmp_path, shards):
    arguments = "--data-parallel-size", "2", "--tensor-parallel-size", str(shards)
    with serve(tmp_path, *arguments, "--restore", "auto") as cluster:
        with under_load(cluster):
            cluster.kill(1)
            cluster.wait_for(lambda: len(cluster.events("rank_standby")) == 3)
            wait_until_filled(cluster, 2)
        first, _, restart = cluster.events("rank_standby")
        assert 0 < restart["checkpoint_bytes"] < first["checkpoint_bytes"] / 2
        assert restart["seconds"].keys() == {"process", "weights", "warm_up", "verify"}
        assert_correct_output(cluster, during=lambda: cluster.kill(0))
        assert not any(regroup["loads"] for regroup in cluster.events("regrouping"))


@pytest.mark.parametrize("victim", [pytest.param(2, id="the new rank"), pytest.param(0, id="a peer")])
def test_rank_dies_during_the_fill(tmp_path, victim):
    fault = {"rank": victim, "point": "transfer", "layer": 2, "rearrangement": 1}
    environment = {"ELASTIC_FAULT_TRANSFER": json.dumps(fault)}
    with serve(tmp_path, *TWO_OF_THREE, env=environment) as cluster, under_load(cluster):
        scale_up(cluster)
        assert cluster.wait_for(lambda: cluster.events("rank_excluded"))[0]["rank"] == victim
        wait_until_filled(cluster, 2)


@pytest.mark.newer_vllm(slow=True)
def test_supervisor_dies_before_the_fill_is_complete(tmp_path):
    with serve(tmp_path, *TWO_OF_THREE) as cluster, under_load(cluster):
        supervisor = cluster.supervisor_pid
        scale_up(cluster)
        os.kill(supervisor, signal.SIGKILL)
        cluster.wait_for_failover(supervisor)
        wait_until_filled(cluster, 3)
