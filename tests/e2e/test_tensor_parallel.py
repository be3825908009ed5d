"""Two ranks of two processes each: the tokens of one process, also when any of them is killed."""

from __future__ import annotations

import os
import signal
from collections.abc import Iterator
from pathlib import Path

import pytest

from elastic_daemon.settings.settings import BUNDLED_MODEL
from tests import proc
from tests.e2e.cluster import Cluster, assert_right, assert_same, run_streams
from tests.e2e.test_families import FLAGS, checkpoint, stock_vllm
from tests.e2e.test_replacement import until_heard
from watchdog.simulator import Simulator

pytestmark = pytest.mark.e2e

OPTIONS = (
    *("--tensor-parallel-size", "2", "--data-parallel-size", "2", "--dtype", "float32", "--restore", "auto"),
    *("--spare-gpus", "1", "--gpu-probation", "1"),
)
CORE, FOLLOWER = 0, 1
"""Places among a rank's `pids`."""
UNSURE = tuple(f"{word} {number}" for number in range(4) for word in ("the", "count from", "7 8"))
"""The bundled model was not made for these. It says something all the same, and has to say it here too."""


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with Cluster(tmp_path_factory.mktemp("tp", numbered=True) / "run", *OPTIONS) as running:
        yield running


def processes(cluster: Cluster, rank: int, shards: int = 2) -> list[int]:
    (pids,) = [row["pids"] for row in cluster.health()["ranks"] if row["rank"] == rank]
    assert len(set(pids)) == shards
    return list(pids)


def test_tokens_are_those_of_one_process(cluster: Cluster) -> None:
    assert_right(cluster)
    seen = run_streams(cluster, UNSURE)
    assert [stream.token_ids for stream in seen] == stock_vllm(BUNDLED_MODEL, UNSURE)
    cluster.verify_experts()


@pytest.mark.parametrize(("rank", "victim"), [(0, CORE), (1, FOLLOWER)])
def test_a_killed_process_takes_its_rank_and_no_request(cluster: Cluster, rank: int, victim: int) -> None:
    reference = run_streams(cluster)
    lost, kept = processes(cluster, rank), processes(cluster, 1 - rank)
    assert_same(run_streams(cluster, during=lambda: os.kill(lost[victim], signal.SIGKILL)), reference)
    report = cluster.health()["last_shrink"]
    assert report["ranks"] == [rank]
    assert report["requests"]["lost"] == 0
    assert report["requests"]["replayed"] > 0
    assert {line["suspect"] for line in cluster.logged("request_readmitted")} == {False}
    cluster.verify_experts()

    cluster.wait_for(lambda: cluster.health()["status"] == "ok", 60)
    assert processes(cluster, 1 - rank) == kept
    assert not set(processes(cluster, rank)) & set(lost)
    assert not proc.alive(lost)
    assert_same(run_streams(cluster), reference)
    cluster.verify_experts()


def test_a_bad_gpu_takes_its_rank_which_returns_on_a_spare_one(cluster: Cluster) -> None:
    cluster.wait_for(lambda: cluster.health()["status"] == "ok", 60)
    with Simulator.open(cluster.runtime_dir) as sim:
        until_heard(cluster, 5)
        first, second = (row["gpus"] for row in cluster.health()["ranks"])
        (spare,) = {gpu.uuid for gpu in sim.list()} - {*first, *second}
        assert len({*first, *second}) == 4
        reference = run_streams(cluster)
        bad = next(gpu.index for gpu in sim.list() if gpu.uuid == second[1])
        assert_same(run_streams(cluster, during=lambda: sim.lose(bad)), reference)
    assert cluster.health()["last_shrink"]["ranks"] == [1]
    cluster.wait_for(lambda: cluster.health()["status"] == "ok", 60)
    assert [row["gpus"] for row in cluster.health()["ranks"]] == [first, [second[0], spare]]
    assert_same(run_streams(cluster), reference)


@pytest.mark.parametrize("shards", [2, 3])
def test_a_rank_alone_goes_on_with_the_gpus_that_are_left(tmp_path: Path, shards: int) -> None:
    model = BUNDLED_MODEL if shards == 2 else checkpoint("in_sixes", tmp_path / "model")
    options = (str(model), "--tensor-parallel-size", str(shards), "-dp", "1", "--gpu-probation", "1", *FLAGS)
    with (
        Cluster(tmp_path / "run", *options, env={"ELASTIC_RESTORE": "auto"}) as alone,
        Simulator.open(tmp_path / "run") as sim,
    ):
        until_heard(alone, shards)
        reference = run_streams(alone)

        def lose() -> None:
            sim.lose(1)
            alone.wait_for(lambda: "gpu_lost" in alone.health()["reason"])
            os.kill(processes(alone, 0, shards)[FOLLOWER], signal.SIGKILL)  # as the driver would end it

        assert_same(run_streams(alone, during=lose), reference)
        assert alone.health()["status"] == "degraded"
        assert f"computes on {shards - 1} of {shards} GPUs" in alone.health()["reason"]
        sim.replace(1)
        alone.wait_for(lambda: "; `elastic-daemon release 0` starts it on all" in alone.health()["reason"])

        def release() -> None:
            with alone.supervisor() as client:
                assert client.post("/ranks/0/release", json={}).status_code == 200

        assert_same(run_streams(alone, during=release), reference)
        assert alone.health()["status"] == "ok"
        assert len(alone.health()["ranks"][0]["gpus"]) == shards
