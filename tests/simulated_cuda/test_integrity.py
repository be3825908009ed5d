"""Ranks without integrity checks, by choice or after a failed self-test, still serve and still guard their logits."""

import json
import os
import signal
from pathlib import Path

import httpx
import pytest

from bench.lib.log_errors import INTEGRITY_ALARMS
from elastic_daemon.wire.corruption_fault import Corruption, fault_environment
from tests.chaos.integrity.corruption import corrupt, wait_for_finding
from tests.e2e.cluster import PROMPTS, START_TIMEOUT_S, assert_correct_output
from tests.simulated_cuda.cluster import SimulatedCudaCluster
from tests.simulated_cuda.protocol import SELF_TEST_FAULTS_VARIABLE


def get_errors(cluster: SimulatedCudaCluster) -> list[str | None]:
    return [row["integrity_error"] for row in cluster.health()["ranks"]]


def scale(cluster: SimulatedCudaCluster, ranks: int) -> None:
    with cluster.control_client() as client:
        response = client.post("/scale_elastic_ep", json={"new_data_parallel_size": ranks}, timeout=START_TIMEOUT_S)
    assert response.is_success and len(cluster.active()) == ranks, response.text


def test_healthy_ranks_pass_the_self_test(cluster: SimulatedCudaCluster) -> None:
    assert set(get_errors(cluster)) == {None}
    cluster.wait_for(lambda: all(row["integrity"] for row in cluster.health()["ranks"][:3]))


def test_ranks_that_fail_the_self_test_serve_with_ranks_that_pass(socket_dir: Path) -> None:
    env = fault_environment(socket_dir) | {SELF_TEST_FAULTS_VARIABLE: json.dumps({"1.0": "blind", "2.0": "raising"})}
    flags = ("--data-parallel-size", "3", "--max-ranks", "3", "--survive-losses", "1")
    with SimulatedCudaCluster(socket_dir / "run", *flags, env=env) as cluster:
        passed, blind, raising = errors = get_errors(cluster)
        assert passed is None and "SelfTestFailed" in blind and "RuntimeError" in raising
        assert cluster.health()["reason"].endswith("1, 2")
        assert "\nelastic_integrity_unchecked_ranks 2.0" in httpx.get(f"{cluster.url}/metrics").text

        assert_correct_output(cluster, lambda: os.kill(cluster.supervisor_pid, signal.SIGKILL), prompts=PROMPTS[:4])
        cluster.wait_until_ok()
        assert get_errors(cluster) == errors

        for ranks in (2, 3):  # experts move to and from the rank with checks
            scale(cluster, ranks)
            cluster.verify_experts()
        finding = wait_for_finding(cluster, 0, corrupt(cluster, 0, Corruption("bit")))
        assert (finding["action"], len(finding["tensors"])) == ("reload", 1)
        cluster.wait_until_ok()
        assert_correct_output(cluster, prompts=PROMPTS[:4])
        assert [len(cluster.events(alarm)) for alarm in INTEGRITY_ALARMS] == [1, 0, 0]


@pytest.mark.slow
def test_rank_has_no_checks_if_one_shard_fails_the_self_test(socket_dir: Path) -> None:
    flags = ("--data-parallel-size", "2", "--tensor-parallel-size", "2")
    env = {SELF_TEST_FAULTS_VARIABLE: json.dumps({"1.1": "blind"})}
    with SimulatedCudaCluster(socket_dir / "run", *flags, env=env) as cluster:
        assert [error is None for error in get_errors(cluster)] == [True, False]
        assert_correct_output(cluster, max_tokens=8, prompts=PROMPTS[:4])


@pytest.mark.slow
def test_nan_fails_the_request_with_the_checks_off(socket_dir: Path) -> None:
    flags = ("--data-parallel-size", "1", "--integrity-checks", "off")
    with SimulatedCudaCluster(socket_dir / "run", *flags, env=fault_environment(socket_dir)) as cluster:
        corrupt(cluster, 0, Corruption("nan", layer=1))
        body = {"prompt": "1+1=", "max_tokens": 8, "temperature": 0}
        response = httpx.post(f"{cluster.url}/v1/completions", json=body, timeout=30)
        assert response.status_code == 422 and "NaN" in response.json()["error"]["message"]
        assert get_errors(cluster) == [None]
