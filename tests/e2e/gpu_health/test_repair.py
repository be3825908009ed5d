"""A failed GPU comes back without a command."""

import subprocess
import sys

import pytest

from tests.e2e.cluster import Cluster, under_load
from watchdog.simulator import Simulator

pytestmark = pytest.mark.e2e


def test_gpu_is_reset_and_one_that_cannot_be_stays_out(socket_dir):
    flags = "-dp", "3", "--survive-losses", "1", "--restore", "auto", "--watchdog-flags=--probation 600"
    with Cluster(socket_dir / "run", *flags) as cluster, Simulator.open(cluster.runtime_dir) as simulator:
        command = "simulate", "--runtime-dir", cluster.runtime_dir, "repair-hook", "--seconds", "1"
        gpus = [row["gpu"] for row in cluster.health()["ranks"]]
        cluster.wait_for_watchdog(3)
        with subprocess.Popen([sys.executable, "-m", "watchdog.cli", *command]) as hook, under_load(cluster, 2):
            try:
                simulator.xid(gpus[1], 95)
                simulator.recovery_action(gpus[1], 1)
                cluster.wait_for(lambda: gpus[1] in cluster.health()["gpus_out"])
                assert [row["gpu"] for row in cluster.wait_until_ok()["ranks"]] == gpus

                simulator.occupy(gpus[2], 1)
                simulator.xid(gpus[2], 95)
                cluster.wait_for(lambda: "in use by another client" in cluster.health()["gpus_out"][gpus[2]])
                assert cluster.active() == [0, 1]
            finally:
                hook.kill()
