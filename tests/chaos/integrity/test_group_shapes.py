"""Changed weights in groups that need their own daemon: without a spare rank, with moving experts, with TP."""

from pathlib import Path

import pytest

from elastic_daemon.wire.corruption_fault import Corruption
from tests.chaos.balancing import BALANCING
from tests.chaos.integrity.corruption import (
    assert_repaired,
    corrupt,
    corruptible_cluster,
    forget_findings,
    wait_for_finding,
)
from tests.e2e.cluster import under_load

pytestmark = [pytest.mark.chaos, pytest.mark.slow]


@pytest.mark.parametrize("ranks", [1, 2])
def test_requests_wait_for_a_rank_that_cannot_be_spared(socket_dir: Path, ranks: int) -> None:
    """The second fault is a repeat, but excluding the GPU would end the service."""
    with corruptible_cluster(socket_dir, "--data-parallel-size", str(ranks), "--survive-losses", "0") as cluster:
        assert cluster.health()["survivable_losses"] == 0
        for target in ("expert", "dense"):
            with under_load(cluster.reset()):
                finding = wait_for_finding(cluster, 0, corrupt(cluster, 0, Corruption("nan", target)))
                cluster.wait_until_ok()
            assert_repaired(cluster, finding)
        assert (finding["repeat"], finding["action"]) == (True, "restart")


def test_damage_does_not_spread_while_experts_move(socket_dir: Path) -> None:
    """Experts move many times in each period of the checks, so most damage is found by a sender."""
    flags = ("--data-parallel-size", "3", "--survive-losses", "1", "--eplb-config", BALANCING)
    with corruptible_cluster(socket_dir, *flags) as cluster:
        for rank in range(3):
            with under_load(forget_findings(cluster), may_differ=True):
                corrupt(cluster, rank, Corruption("finite", layer=rank))
                finding = wait_for_finding(cluster, rank)
            assert_repaired(cluster, finding)


def test_damage_in_a_tp_worker(socket_dir: Path) -> None:
    flags = ("--data-parallel-size", "2", "--tensor-parallel-size", "2")
    with corruptible_cluster(socket_dir, *flags) as cluster:
        for corruption, action in ((Corruption("nan"), "reload"), (Corruption("bit", "dense"), "restart")):
            gpus = forget_findings(cluster).health()["ranks"][1]["gpus"]
            with under_load(cluster):
                finding = wait_for_finding(cluster, 1, corrupt(cluster, 1, corruption, shard=1))
            assert (finding["shard"], finding["gpu"], finding["action"]) == (1, gpus[1], action)
            assert_repaired(cluster, finding)
