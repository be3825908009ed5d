"""vLLM logs errors only, and what a flag or a variable asks for."""

import pytest

from tests.e2e.cluster import Cluster, assert_right

pytestmark = pytest.mark.e2e


def test_ranks_and_front_end_log_what_is_asked_for(tmp_path):
    flags = ("--data-parallel-size", "2", "--enable-logging-iteration-details")
    flags += ("--eplb-config", '{"log_balancedness": true, "log_balancedness_interval": 2}')
    with Cluster(tmp_path / "run", *flags, env={"VLLM_LOG_STATS_INTERVAL": "0.5"}) as cluster:
        assert_right(cluster, lambda: cluster.kill(0), max_tokens=16)
        cluster.wait_for(lambda: "Avg generation throughput" in cluster.log)
        lines = cluster.log.splitlines()
    assert any("Iteration(" in line for line in lines)
    assert any(line.startswith("(rank 1 ") and "balancedness=" in line for line in lines), "it is the first one now"
    assert not [line for line in lines if " INFO " in line and "loggers.py" not in line and "eplb_state.py" not in line]
