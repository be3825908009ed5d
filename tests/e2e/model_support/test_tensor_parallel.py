"""Tensor-parallel ranks produce the tokens of a single process, also when one of their processes or GPUs fails."""

import os
import signal
from collections.abc import Iterator
from pathlib import Path

import pytest

from elastic_daemon.settings.schema import BUNDLED_MODEL
from tests.e2e.cluster import (
    BUNDLED_COPY_FLAGS,
    TOKENS,
    Cluster,
    assert_correct_output,
    assert_same,
    run_streams,
    under_load,
)
from tests.e2e.stock_tokens import stock_tokens
from tests.support import proc
from tests.support.messages import numbers_in
from watchdog.simulator import Simulator

pytestmark = pytest.mark.e2e

OPTIONS = (
    *("--tensor-parallel-size", "2", "--data-parallel-size", "2", "--dtype", "float32", "--restore", "auto"),
    *("--spare-gpus", "1", "--gpu-probation", "1"),
)
CORE, TP_WORKER = 0, 1
"""Indices into a rank's `pids`."""
UNSURE = tuple(f"{word} {number}" for number in range(4) for word in ("the", "count from", "7 8"))
"""Prompts that the bundled model was not trained on, so that its output is sensitive to numerical errors."""


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with Cluster(tmp_path_factory.mktemp("tp", numbered=True) / "run", *OPTIONS) as running:
        yield running


def processes(cluster: Cluster, rank: int, shards: int = 2) -> list[int]:
    (pids,) = [row["pids"] for row in cluster.health()["ranks"] if row["rank"] == rank]
    assert len(set(pids)) == shards
    return list(pids)


def test_tokens_match_a_single_process(cluster: Cluster) -> None:
    assert_correct_output(cluster)
    seen = run_streams(cluster, UNSURE)
    assert [stream.token_ids for stream in seen] == stock_tokens(BUNDLED_MODEL, UNSURE, TOKENS)
    cluster.verify_experts()


@pytest.mark.parametrize(
    ("rank", "victim"), [(0, CORE), pytest.param(1, TP_WORKER, marks=pytest.mark.newer_vllm(slow=True))]
)
def test_killed_process_loses_its_rank_but_no_request(cluster: Cluster, rank: int, victim: int) -> None:
    lost, kept = processes(cluster, rank), processes(cluster, 1 - rank)
    assert_correct_output(cluster, during=lambda: os.kill(lost[victim], signal.SIGKILL))
    report = cluster.health()["last_shrink"]
    assert report["ranks"] == [rank]
    assert report["requests"]["lost"] == 0
    assert report["requests"]["replayed"] > 0
    assert {line["suspect"] for line in cluster.readmitted()} == {False}
    cluster.verify_experts()

    cluster.wait_until_ok()
    assert processes(cluster, 1 - rank) == kept
    assert not set(processes(cluster, rank)) & set(lost)
    assert not proc.alive(lost)
    assert_correct_output(cluster)
    cluster.verify_experts()


@pytest.mark.slow
def test_rank_with_a_lost_gpu_returns_on_a_spare(cluster: Cluster) -> None:
    cluster.reset()
    with Simulator.open(cluster.runtime_dir) as sim:
        cluster.wait_for_watchdog(5)
        first, second = (row["gpus"] for row in cluster.health()["ranks"])
        (spare,) = {gpu.uuid for gpu in sim.list()} - {*first, *second}
        assert len({*first, *second}) == 4
        bad = next(gpu.index for gpu in sim.list() if gpu.uuid == second[1])
        with under_load(cluster):  # one batch of streams may end before the watchdog's next poll
            sim.lose(bad)
            assert cluster.wait_for(cluster.last_shrink)["ranks"] == [1]
    cluster.wait_until_ok()
    assert [row["gpus"] for row in cluster.health()["ranks"]] == [first, [second[0], spare]]
    assert_correct_output(cluster)


@pytest.mark.parametrize("shards", [2, 3])
@pytest.mark.slow
def test_single_rank_continues_on_its_remaining_gpus(checkpoint_cache, tmp_path: Path, shards: int) -> None:
    model = BUNDLED_MODEL if shards == 2 else checkpoint_cache.path("tests.e2e.models", "divisible_by_six")
    options = (str(model), "--tensor-parallel-size", str(shards), "-dp", "1", "--gpu-probation", "1")
    options += BUNDLED_COPY_FLAGS
    with (
        Cluster(tmp_path / "run", *options, env={"ELASTIC_RESTORE": "auto"}) as alone,
        Simulator.open(tmp_path / "run") as sim,
    ):
        alone.wait_for_watchdog(shards)
        reference = run_streams(alone)
        worker = processes(alone, 0, shards)[TP_WORKER]
        sim.lose(1)  # before the streams, which may be shorter than the watchdog's poll interval
        alone.wait_for(lambda: "gpu_lost" in alone.health()["reason"])
        # The real driver would kill the worker.
        assert_same(run_streams(alone, during=lambda: os.kill(worker, signal.SIGKILL)), reference)
        assert alone.health()["status"] == "degraded"
        without_gpu = alone.health()["reason"]
        assert sorted(numbers_in(without_gpu)) == [0, 0, shards - 1, shards]
        sim.replace(1)
        alone.wait_for(lambda: alone.health()["reason"] != without_gpu)  # the new GPU has passed its probation
        assert "elastic-daemon release 0" in alone.health()["reason"]

        def release() -> None:
            with alone.control_client() as client:
                assert client.post("/ranks/0/release", json={}).status_code == 200

        assert_same(run_streams(alone, during=release), reference)
        assert alone.health()["status"] == "ok"
        assert len(alone.health()["ranks"][0]["gpus"]) == shards
