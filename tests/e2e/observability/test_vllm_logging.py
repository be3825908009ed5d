"""vLLM logs only errors, plus whatever a flag or an environment variable turns on."""

import json
import os

import pytest

from tests.e2e.cluster import Cluster, assert_correct_output

pytestmark = [pytest.mark.e2e, pytest.mark.slow]


def test_requested_vllm_statistics_are_logged(tmp_path):
    flags = ("--data-parallel-size", "2", "--enable-logging-iteration-details")
    flags += ("--eplb-config", '{"log_balancedness": true, "log_balancedness_interval": 2}')
    with Cluster(tmp_path / "run", *flags, env={"VLLM_LOG_STATS_INTERVAL": "0.5"}) as cluster:
        assert_correct_output(cluster, lambda: cluster.kill(0), max_tokens=16)
        cluster.wait_for(lambda: "Avg generation throughput" in cluster.log)
        lines = cluster.log.splitlines()
    assert any("Iteration(" in line for line in lines)
    assert any(line.startswith("(rank 1 ") and "balancedness=" in line for line in lines), "rank 1 leads after the kill"
    assert not [line for line in lines if " INFO " in line and "loggers.py" not in line and "eplb_state.py" not in line]


def test_blocked_vllm_log_handler_does_not_stop_serving(tmp_path):
    os.mkfifo(fifo := tmp_path / "fifo")
    handlers = {"fifo": {"class": "logging.FileHandler", "filename": str(fifo)}}
    loggers = {"vllm": {"handlers": ["fifo"], "level": "INFO", "propagate": False}}
    (config := tmp_path / "logging.json").write_text(
        json.dumps({"version": 1, "handlers": handlers, "loggers": loggers})
    )
    flags = ("--data-parallel-size", "2", "--enable-log-requests", "--restore", "auto")
    with (
        open(os.open(fifo, os.O_RDWR | os.O_NONBLOCK), "wb", buffering=0) as pipe,
        Cluster(tmp_path / "run", *flags, env={"VLLM_LOGGING_CONFIG_PATH": str(config)}) as cluster,
    ):
        while pipe.write(b"."):
            pass
        assert_correct_output(cluster, lambda: cluster.kill(0), max_tokens=16)
        cluster.wait_for(lambda: cluster.active() == [0, 1])
        stalled = [json.loads(line) for line in cluster.log.splitlines() if "log_handler_stalled" in line]
    assert {None, 0} <= {line.get("rank") for line in stalled}, "the front end and the restarted rank"
