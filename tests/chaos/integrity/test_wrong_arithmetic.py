"""A rank's MoE kernel computes wrong results from intact weights."""

from pathlib import Path

import pytest

from elastic_daemon.wire.corruption_fault import Corruption
from tests.chaos.integrity.corruption import FINDING, assert_repaired, corrupt, corruptible_cluster, wait_for_finding
from tests.e2e.cluster import START_TIMEOUT_S, assert_correct_output, under_load

pytestmark = [pytest.mark.chaos, pytest.mark.slow]


@pytest.mark.newer_vllm(slow=True)
def test_rank_that_begins_to_compute_wrongly_is_removed_from_three_and_from_two(socket_dir: Path) -> None:
    with corruptible_cluster(socket_dir, "--data-parallel-size", "3", "--survive-losses", "2") as cluster:
        gpu = cluster.health()["ranks"][1]["gpu"]
        with under_load(cluster, may_differ=True):
            corrupt(cluster, 1, Corruption("arithmetic"))
            finding = wait_for_finding(cluster, 1)
        assert (finding["gpu"], finding["cause"], finding["action"]) == (gpu, "audit", "restart")
        assert_repaired(cluster, finding)

        corrupt(cluster.reset(), 1, Corruption("arithmetic", factor=1.01))
        assert wait_for_finding(cluster, 1)["action"] == "exclude"
        cluster.wait_for(lambda: cluster.events("rank_waits_for_gpu") and cluster.active() == [0, 2])
        assert_correct_output(cluster)

        intact = cluster.pid(0)
        corrupt(cluster, 2, Corruption("arithmetic", factor=1.01))
        finding = cluster.wait_for(lambda: cluster.events(FINDING)[1])
        assert (finding["rank"], finding["cause"], finding["action"]) == (2, "audit", "restart")
        cluster.wait_for(lambda: cluster.events("rank_standby") and cluster.active() == [0, 2], START_TIMEOUT_S)
        assert_correct_output(cluster)
        assert cluster.pid(0) == intact and not cluster.events("audit_inconclusive")
