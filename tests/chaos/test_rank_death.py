"""SIGKILL of ranks under load: no client may notice."""

from __future__ import annotations

import os
import signal
import time
from collections.abc import Callable, Iterator
from itertools import pairwise
from pathlib import Path

import pytest

from tests.e2e.cluster import PROMPTS, START_TIMEOUT_S, Cluster, assert_right, assert_same, right_answers, run_streams

pytestmark = pytest.mark.chaos

StartCluster = Callable[..., Cluster]


@pytest.mark.parametrize(("victim", "block_size"), [(0, "32"), (2, "128")])
def test_kill_in_decode_then_the_next_while_idle_then_unavailable(
    start_cluster: StartCluster, victim: int, block_size: str
) -> None:
    """One life of a deployment: a kill in decode, one while idle, and a third that leaves too few slots.

    With small blocks a replayed request finds more of itself in the prefix cache than its prompt.
    """
    cluster = start_cluster("--hold-timeout", "2", "--block-size", block_size)
    assert_right(cluster, during=lambda: cluster.kill(victim))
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
    assert_right(cluster)
    cluster.verify_experts()

    cluster.kill(cluster.active()[0])
    cluster.wait_for(lambda: cluster.health()["status"] == "unavailable")
    health = cluster.health()
    assert "16 experts need 16 slots" in health["reason"]
    assert health["survivable_losses"] == -1
    started = time.monotonic()
    (refused,) = run_streams(cluster, prompts=["count 5 from 5"])
    assert refused.error is not None
    assert refused.error.startswith("503")
    assert "16 slots" in refused.error
    assert time.monotonic() - started < 10


def test_a_rank_killed_while_the_others_start_is_started_again(tmp_path: Path) -> None:
    cluster = Cluster(tmp_path / "run", "--data-parallel-size", "2")
    try:
        cluster.wait_for(lambda: len([row for row in cluster.health()["ranks"] if row["pids"]]) == 2, START_TIMEOUT_S)
        assert {row["state"] for row in cluster.health()["ranks"]} == {"starting"}
        cluster.kill(1)
        with cluster:  # waits until it is ok, by itself
            assert [event["attempt"] for event in cluster.events("rank_starting") if event["rank"] == 1] == [1, 2]
            assert cluster.active() == [0, 1]
            assert all(seen.error is None for seen in run_streams(cluster, max_tokens=10))
            cluster.verify_experts()
    finally:
        cluster.stop()


@pytest.fixture(scope="module")
def restoring(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """Its ranks come back, so that tests can share it. A step has 64 tokens at most: it prefills prompts in parts."""
    options = ("--max-num-batched-tokens", "64", "--max-num-seqs", "16")
    with Cluster(tmp_path_factory.mktemp("rd") / "run", *options, env={"ELASTIC_RESTORE": "auto"}) as cluster:
        yield cluster


@pytest.fixture
def whole(restoring: Cluster) -> Cluster:
    """All four ranks serve."""
    restoring.wait_for(lambda: restoring.health()["status"] == "ok", 60)
    return restoring


def test_two_ranks_at_once(whole: Cluster) -> None:
    assert_right(whole, during=lambda: whole.kill(0, 1))
    whole.verify_experts()
    assert sorted(whole.health()["last_shrink"]["ranks"]) == [0, 1]


def test_second_death_during_the_recovery_of_the_first(whole: Cluster) -> None:
    started = len(whole.events("recovery_started"))

    def kill_both() -> None:
        first, second = whole.pid(3), whole.pid(1)
        os.kill(first, signal.SIGKILL)
        whole.wait_for(lambda: len(whole.events("recovery_started")) > started)
        os.kill(second, signal.SIGKILL)

    assert_right(whole, during=kill_both)
    whole.verify_experts()
    lost = {event["rank"] for event in whole.events("rank_excluded")[-2:]}
    assert lost == {1, 3}


@pytest.mark.thorough
def test_answers_that_have_begun_go_on_before_those_that_wait(whole: Cluster) -> None:
    """Two thirds of the requests wait for one of the 64 seats. Each survivor has a queue for two more rounds."""
    prompts, tokens = PROMPTS * 12, 40
    streams = run_streams(whole, prompts, tokens, during=lambda: whole.kill(2), at_tokens=64 * tokens // 2)
    assert_same(streams, right_answers(prompts, tokens))
    assert whole.health()["last_shrink"]["requests"]["replayed"] > 0
    gaps = [max(pairwise(seen.arrivals), key=lambda pair: pair[1] - pair[0]) for seen in streams]
    begun_meanwhile = [sum(since < other.arrivals[0] < until for other in streams) for since, until in gaps]
    assert max(begun_meanwhile) <= 64


def test_kill_in_prefill(whole: Cluster) -> None:
    """Prompts are long and the step that prefills them is cut: what it registered in the prefix cache is void."""
    prompts = [f"count {i} from {i + 1} " + "1 2 3 4 5 6 7 8 9 " * 25 for i in range(12)]
    reference = run_streams(whole, prompts, max_tokens=16)
    disturbed = run_streams(whole, prompts, max_tokens=16, during=lambda: whole.kill(2), at_tokens=3)
    assert_same(disturbed, reference)
    assert_same(run_streams(whole, prompts, max_tokens=16), reference)
    whole.verify_experts()


def test_missing_experts_come_from_the_checkpoint(start_cluster: StartCluster) -> None:
    """Five ranks with five slots: most experts have one copy only, and go with the rank that holds them."""
    options = ("--data-parallel-size", "5", "--eplb-config", '{"num_redundant_experts": 9}')
    cluster = start_cluster(*options, "--host-expert-copies", "off")
    assert cluster.health()["expert_safety"] == 0
    assert_right(cluster, during=lambda: cluster.kill(4))
    assert cluster.events("regrouping")[-1]["loads"] > 0
    cluster.verify_experts()


@pytest.mark.thorough
def test_three_of_five_ranks_may_go(start_cluster: StartCluster) -> None:
    cluster = start_cluster("--data-parallel-size", "5", "--survive-losses", "3")
    for victims in ((0,), (1, 2)):
        assert_right(cluster, during=lambda victims=victims: cluster.kill(*victims))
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
