"""Ranks are killed under load, and no client may notice."""

import os
import signal
import time
from collections.abc import Callable, Iterator
from itertools import pairwise
from pathlib import Path

import pytest

from tests.e2e.cluster import (
    PROMPTS,
    START_TIMEOUT_S,
    Cluster,
    assert_correct_output,
    assert_same,
    expected_streams,
    run_streams,
)
from tests.support.messages import numbers_in

pytestmark = pytest.mark.chaos

StartCluster = Callable[..., Cluster]


@pytest.mark.parametrize(("victim", "block_size"), [(0, "32"), (2, "128")])
def test_kill_in_decode_then_while_idle_then_below_the_minimum(
    start_cluster: StartCluster, victim: int, block_size: str
) -> None:
    """With small blocks, a replayed request finds part of its output in the prefix cache, as well as its prompt."""
    cluster = start_cluster("--hold-timeout", "2", "--block-size", block_size)
    assert_correct_output(cluster, during=lambda: cluster.kill(victim))
    cluster.verify_experts()
    report = cluster.health()["last_shrink"]
    assert report["ranks"] == [victim]
    assert report["requests"]["lost"] == 0
    assert report["requests"]["kept"] > 0
    assert report["requests"]["replayed"] > 0

    idle_victim = next(rank for rank in (1, 3) if rank != victim)
    cluster.kill(idle_victim)
    cluster.wait_for(lambda: cluster.health()["data_parallel_size"]["active"] == 2)
    cluster.wait_for(lambda: cluster.health()["status"] == "degraded")
    assert_correct_output(cluster)
    cluster.verify_experts()

    cluster.kill(cluster.active()[0])
    cluster.wait_for(lambda: cluster.health()["status"] == "unavailable")
    health = cluster.health()
    assert numbers_in(health["reason"]).count(16) >= 2, "the number of experts, and of the slots that they need"
    assert health["survivable_losses"] == -1
    started = time.monotonic()
    (refused,) = run_streams(cluster, prompts=["count 5 from 5"])
    assert refused.error is not None
    assert refused.error.startswith("503")
    assert cluster.events("unavailable")[-1]["reason"] in refused.error
    assert time.monotonic() - started < 10


def test_rank_killed_during_startup_is_restarted(tmp_path: Path) -> None:
    cluster = Cluster(tmp_path / "run", "--data-parallel-size", "2")
    try:
        cluster.wait_for(lambda: len([row for row in cluster.health()["ranks"] if row["pids"]]) == 2, START_TIMEOUT_S)
        assert {row["state"] for row in cluster.health()["ranks"]} == {"starting"}
        cluster.kill(1)
        with cluster:  # waits for the status ok
            assert [event["attempt"] for event in cluster.events("rank_starting") if event["rank"] == 1] == [1, 2]
            assert cluster.active() == [0, 1]
            assert all(seen.error is None for seen in run_streams(cluster, max_tokens=10))
            cluster.verify_experts()
    finally:
        cluster.stop()


@pytest.fixture(scope="module")
def restoring(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """A shared daemon whose ranks restart. Steps have at most 64 tokens, so prompts are prefilled in chunks."""
    options = ("--max-num-batched-tokens", "64", "--max-num-seqs", "16")
    with Cluster(tmp_path_factory.mktemp("rd") / "run", *options, env={"ELASTIC_RESTORE": "auto"}) as cluster:
        yield cluster


@pytest.fixture
def all_serving(restoring: Cluster) -> Cluster:
    return restoring.reset()


def test_two_ranks_killed_at_once(all_serving: Cluster) -> None:
    assert_correct_output(all_serving, during=lambda: all_serving.kill(0, 1))
    all_serving.verify_experts()
    assert sorted(all_serving.health()["last_shrink"]["ranks"]) == [0, 1]


def test_second_death_during_the_recovery_of_the_first(all_serving: Cluster) -> None:
    def kill_both() -> None:
        first, second = all_serving.pid(3), all_serving.pid(1)
        os.kill(first, signal.SIGKILL)
        all_serving.wait_for(lambda: all_serving.events("recovery_started"))
        os.kill(second, signal.SIGKILL)

    assert_correct_output(all_serving, during=kill_both)
    all_serving.verify_experts()
    lost = {event["rank"] for event in all_serving.events("rank_excluded")[-2:]}
    assert lost == {1, 3}


def test_replayed_requests_resume_before_waiting_ones_start(all_serving: Cluster) -> None:
    """Two thirds of the requests wait for one of the 64 batch slots, so each survivor has a queue of two batches."""
    prompts, tokens = PROMPTS * 12, 40
    streams = run_streams(all_serving, prompts, tokens, during=lambda: all_serving.kill(2), at_tokens=64 * tokens // 2)
    assert_same(streams, expected_streams(prompts, tokens))
    assert all_serving.health()["last_shrink"]["requests"]["replayed"] > 0
    gaps = [max(pairwise(seen.arrivals), key=lambda pair: pair[1] - pair[0]) for seen in streams]
    begun_meanwhile = [sum(since < other.arrivals[0] < until for other in streams) for since, until in gaps]
    assert max(begun_meanwhile) <= 64


def test_kill_in_prefill(all_serving: Cluster) -> None:
    """The kill aborts a prefill step, which invalidates the blocks that the step added to the prefix cache."""
    prompts = [f"count {i} from {i + 1} " + "1 2 3 4 5 6 7 8 9 " * 25 for i in range(12)]
    reference = run_streams(all_serving, prompts, max_tokens=16)
    disturbed = run_streams(all_serving, prompts, max_tokens=16, during=lambda: all_serving.kill(2), at_tokens=3)
    assert_same(disturbed, reference)
    assert_same(run_streams(all_serving, prompts, max_tokens=16), reference)
    all_serving.verify_experts()


def test_missing_experts_come_from_the_checkpoint(start_cluster: StartCluster) -> None:
    """With five slots per rank, most experts have a single copy, which is lost with its rank."""
    options = ("--data-parallel-size", "5", "--eplb-config", '{"num_redundant_experts": 9}')
    cluster = start_cluster(*options, "--host-expert-copies", "off")
    assert cluster.health()["expert_safety"] == 0
    assert_correct_output(cluster, during=lambda: cluster.kill(4))
    assert cluster.events("regrouping")[-1]["loads"] > 0
    cluster.verify_experts()


def test_three_of_five_ranks_can_be_lost(start_cluster: StartCluster) -> None:
    cluster = start_cluster("--data-parallel-size", "5", "--survive-losses", "3")
    for victims in ((0,), (1, 2)):
        assert_correct_output(cluster, during=lambda victims=victims: cluster.kill(*victims))
        cluster.verify_experts()
    assert cluster.active() == [3, 4]


@pytest.fixture
def start_cluster(tmp_path: Path) -> object:
    running: list[Cluster] = []

    def start(*arguments: str) -> Cluster:
        cluster = Cluster(tmp_path / f"run{len(running)}", *arguments)
        running.append(cluster)
        return cluster.__enter__()

    yield start
    for cluster in running:
        cluster.stop()
