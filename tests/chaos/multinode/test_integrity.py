"""Integrity checks on a worker node, which gets the setting from the head, and what an operator sees of them."""

import contextlib
import socket
from pathlib import Path

import pytest
from prometheus_client.parser import text_string_to_metric_families

from elastic_daemon.wire.corruption_fault import Corruption, fault_environment
from tests.chaos.integrity.corruption import assert_repaired, corrupt, corruptible_cluster, wait_for_finding
from tests.e2e.agent import Agent
from tests.e2e.cluster import Cluster, under_load
from tests.support.certificates import make_hosts_key

pytestmark = [pytest.mark.chaos, pytest.mark.slow]


def metric(cluster: Cluster, name: str, **labels: str) -> float:
    families = text_string_to_metric_families(cluster.control("/metrics").text)
    (value,) = (one.value for family in families for one in family.samples if (one.name, one.labels) == (name, labels))
    return value


def test_corruption_on_a_worker_node_is_repaired_and_reported(socket_dir: Path) -> None:
    key = make_hosts_key(socket_dir / "hosts.pem")
    with socket.create_server(("127.0.0.1", 0)) as free:
        head = f"127.0.0.1:{free.getsockname()[1]}"
    flags = ("--data-parallel-size", "2", "--local-ranks", "1", "--hosts-listen", head, "--hosts-key", str(key))
    with contextlib.ExitStack() as stack:
        agent = Agent(socket_dir, key, "worker", head, fault_environment(socket_dir))
        stack.callback(agent.process.kill)
        cluster = stack.enter_context(corruptible_cluster(socket_dir, *flags))
        cluster.wait_for(lambda: all(rank["integrity"] for rank in cluster.health()["ranks"]))
        assert metric(cluster, "elastic_integrity_period_seconds") > 0
        assert metric(cluster, "elastic_integrity_checks_total") >= 2

        (remote,) = (rank for rank in cluster.health()["ranks"] if rank["host"] == "worker")
        with under_load(cluster):
            finding = wait_for_finding(cluster, remote["rank"], corrupt(cluster, remote["rank"], Corruption("nan")))
        assert_repaired(cluster, finding)
        assert (finding["host"], finding["gpu"]) == ("worker", remote["gpu"])
        assert metric(cluster, "elastic_corruptions_total", cause="checksum", action="reload") == 1
