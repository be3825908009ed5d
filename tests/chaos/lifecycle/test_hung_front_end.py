"""A front end whose process is alive but unresponsive."""

import os
import signal

import pytest

from elastic_daemon.node.processes.event_loop_liveness import HANG_TIMEOUT_S
from tests.e2e.cluster import Cluster, assert_correct_output

pytestmark = pytest.mark.chaos


def test_hung_front_end_is_replaced_and_ranks_keep_running(tmp_path):
    with Cluster(tmp_path / "run", "--data-parallel-size", "2") as cluster:
        ranks = [cluster.pid(rank) for rank in range(2)]
        (front_end,) = cluster.find_processes("front end")
        os.kill(front_end, signal.SIGSTOP)
        cluster.wait_for(lambda: len(cluster.logged("frontend_ready")) == 2, 2 * HANG_TIMEOUT_S)
        assert len(cluster.events("frontend_hung")) == 1
        assert_correct_output(cluster)
        assert [cluster.pid(rank) for rank in range(2)] == ranks
