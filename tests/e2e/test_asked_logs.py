"""vLLM logs errors only, and what a flag or a variable asks for."""

import json
import os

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


def test_ranks_and_front_end_serve_on_when_nobody_reads_that(tmp_path):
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
        assert_right(cluster, lambda: cluster.kill(0), max_tokens=16)
        cluster.wait_for(lambda: cluster.active() == [0, 1])
        stalled = [json.loads(line) for line in cluster.log.splitlines() if "log_handler_stalled" in line]
    assert {None, 0} <= {line.get("rank") for line in stalled}, "the front end, and the rank that started meanwhile"
