"""Failures around the daemon: its log reader exits, its log disk is full, or its checkpoint is replaced."""

import os
import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from elastic_daemon.settings.schema import BUNDLED_FLAGS, BUNDLED_MODEL
from tests.e2e.cluster import Cluster, assert_correct_output
from tests.support.checkpoints import damage_tensor

pytestmark = [pytest.mark.chaos, pytest.mark.slow]

RANKS = 2


class PipedCluster(Cluster):
    """A daemon that serves a copy of the bundled model and logs to a pipe."""

    def __init__(self, directory: Path) -> None:
        self.model = directory / "model"
        shutil.copytree(BUNDLED_MODEL, self.model)
        self.reader, writer = os.pipe()
        flags = (str(self.model), "--served-model-name", "tiny-moe", *BUNDLED_FLAGS, "--data-parallel-size", str(RANKS))
        super().__init__(directory / "run", *flags, env={"ELASTIC_RESTORE": "auto"}, stdout=writer)
        os.close(writer)

    def lose_one(self) -> None:
        """Kill a rank under load, and assert that no client notices."""
        assert_correct_output(self, during=lambda: self.kill(self.active()[-1]))

    def wait_until_restored(self) -> None:
        self.wait_for(lambda: len(self.active()) == RANKS and self.health()["status"] == "ok", 90)

    def rank_starts(self) -> int:
        return len(self.events("rank_starting"))


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[PipedCluster]:
    """Each test leaves all ranks serving."""
    with PipedCluster(tmp_path_factory.mktemp("piped")) as running:
        yield running


def test_recovery_works_after_the_log_reader_exits(cluster: PipedCluster) -> None:
    os.close(cluster.reader)
    cluster.lose_one()
    cluster.wait_until_restored()


def test_rank_does_not_rejoin_with_a_replaced_checkpoint(cluster: PipedCluster) -> None:
    weights = cluster.model / "model.safetensors"
    loaded = weights.rename(weights.with_name("loaded"))
    shutil.copy(loaded, weights)
    damage_tensor(weights, "model.norm.weight")
    cluster.lose_one()
    (event,) = cluster.wait_for(lambda: cluster.events("weights_differ")[:1], 60)
    assert len(cluster.active()) == RANKS - 1
    assert "model.norm.weight" in event["reason"]
    loaded.rename(weights)
    cluster.wait_until_restored()
    assert_correct_output(cluster)


def test_recovery_works_when_the_log_disk_is_full(tmp_path: Path) -> None:
    full = os.open("/dev/full", os.O_WRONLY)
    with Cluster(tmp_path / "run", "--data-parallel-size", "2", stdout=full) as cluster:
        os.close(full)
        assert_correct_output(cluster, during=lambda: cluster.kill(1))
        assert cluster.active() == [0]
