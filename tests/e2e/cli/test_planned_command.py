"""The command that `plan` prints starts, and survives the losses that it claims."""

import pytest

from elastic_daemon.settings.schema import BUNDLED_MODEL
from tests.e2e.cluster import Cluster, assert_correct_output
from tests.support.plans import plan_json, serve_arguments

pytestmark = pytest.mark.e2e


def test_planned_command_survives_its_losses(tmp_path):
    plan = plan_json(BUNDLED_MODEL, "-dp 3 --gpu-memory 24")
    losses = plan["recommended_survive_losses"]
    assert losses == 2
    on_cpu = ("--device", "cpu", "--dtype", "float32", "--served-model-name", "tiny-moe")
    with Cluster(tmp_path / "run", *serve_arguments(plan), *on_cpu) as cluster:
        assert cluster.health()["survivable_losses"] == losses
        assert_correct_output(cluster, during=lambda: cluster.kill(*range(losses)))
        assert len(cluster.active()) == plan["after_loss"]["ranks"]
