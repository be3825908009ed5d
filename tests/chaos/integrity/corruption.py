"""Corrupt the ranks of a real daemon, and check what it reports and how it recovers."""

from datetime import datetime
from pathlib import Path
from typing import Any

from elastic_daemon.wire.corruption_fault import Corruption, Injection, fault_environment, inject
from tests.e2e.cluster import START_TIMEOUT_S, Cluster, assert_correct_output

FINDING = "corruption_detected"


def corruptible_cluster(directory: Path, *flags: str, **env: str) -> Cluster:
    return Cluster(directory / "run", "--restore", "auto", *flags, env=fault_environment(directory) | env, warm=not env)


def corrupt(cluster: Cluster, rank: int, corruption: Corruption, shard: int = 0) -> Injection:
    return inject(cluster.runtime_dir.parent, rank, corruption, shard)


def wait_for_check(cluster: Cluster, rank: int) -> None:
    before = cluster.health()["ranks"][rank]["integrity"]
    cluster.wait_for(lambda: cluster.health()["ranks"][rank]["integrity"] != before)


def wait_for_finding(cluster: Cluster, rank: int, injection: Injection | None = None) -> dict[str, Any]:
    """Return the only finding since `reset`, and assert that it names the rank and what was injected."""
    (finding,) = cluster.wait_for(lambda: cluster.events(FINDING))
    assert finding["rank"] == rank
    if injection is not None and injection.tensors:
        assert finding["tensors"] and all(name.startswith(injection.tensors) for name in finding["tensors"])
        assert datetime.fromisoformat(finding["last_good_at"]).timestamp() <= injection.time <= finding["time"]
    return finding


def assert_repaired(cluster: Cluster, finding: dict[str, Any]) -> None:
    """Assert that all ranks serve correct answers from correct experts, and that nothing else was reported."""
    cluster.wait_until_ok(START_TIMEOUT_S)
    assert_correct_output(cluster)
    cluster.verify_experts()
    assert cluster.events(FINDING)[-1] == finding
    assert not cluster.events("audit_inconclusive")


def forget_findings(cluster: Cluster) -> Cluster:
    """Prepare a shared daemon for the next fault, which would otherwise count as a repeat."""
    with cluster.control_client() as client:
        for rank in {finding["rank"] for finding in cluster.events(FINDING)}:
            response = client.post(f"/ranks/{rank}/release", json={})
            assert response.is_success, response.text
    return cluster.reset()
