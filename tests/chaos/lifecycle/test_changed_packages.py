"""Packages that are installed while the daemon runs are never mixed with the running ones."""

import os
import shutil

import pytest

from tests.e2e.cluster import Cluster, assert_correct_output

pytestmark = pytest.mark.chaos


@pytest.mark.slow
def test_no_rank_starts_while_another_torch_version_is_installed(tmp_path):
    (site := tmp_path / "site").mkdir()
    env = {"PYTHONPATH": os.pathsep.join(filter(None, (str(site), os.environ.get("PYTHONPATH"))))}
    with Cluster(tmp_path / "run", "--data-parallel-size", "2", "--restore", "auto", env=env, warm=False) as cluster:
        (record := site / "torch-9.0.dist-info").mkdir()
        (record / "METADATA").write_text("Metadata-Version: 2.1\nName: torch\nVersion: 9.0\n")
        assert_correct_output(cluster, during=lambda: cluster.kill(1))
        cluster.wait_for(lambda: "torch" in (reason := cluster.health()["reason"]) and "9.0" in reason)
        assert cluster.active() == [0]
        shutil.rmtree(record)
        cluster.wait_for(lambda: len(cluster.active()) == 2, 60)
