"""The daemon waits for a rank that is running a compiler. Excluding it at a fence would turn one loss into two."""

import os
import shutil
from pathlib import Path

import pytest

from elastic_daemon.controller.policy import Policy
from tests.e2e.cluster import Cluster, assert_same, expected_streams, run_streams

pytestmark = [
    pytest.mark.chaos,
    pytest.mark.slow,
    pytest.mark.skipif(
        not Path("/proc/thread-self/children").exists(), reason="this kernel does not list the children of a process"
    ),
]

START_TIMEOUT_S = 10


def compiling(directory, *flags):
    (directory / "nvcc").symlink_to(shutil.which("sh"))
    processor = ("--logits-processors", "tests.chaos.compiling_processor:Compiling")
    return Cluster(directory / "run", *flags, *processor, env={"COMPILERS": str(directory)})


def test_start_timeout_waits_for_a_compiler(tmp_path):
    (tmp_path / "start").write_text(f"sleep {START_TIMEOUT_S + 2}; true")
    with compiling(tmp_path, "-dp", "1", "--start-timeout", str(START_TIMEOUT_S)) as cluster:
        assert not (tmp_path / "start").exists()
        assert not cluster.logged("rank_excluded")


def test_fence_waits_for_the_compiler_of_a_tp_worker(tmp_path):
    with compiling(tmp_path, "-dp", "2", "-tp", "2") as cluster:
        survivor, victim = (row["pids"][-1] for row in cluster.health()["ranks"])
        (script := tmp_path / "script").write_text(f"kill -9 {victim}; sleep {Policy.fence_timeout_s + 2}; true")
        assert_same(
            run_streams(cluster, during=lambda: os.rename(script, tmp_path / str(survivor))), expected_streams()
        )
        recovery = cluster.health()["last_shrink"]
        assert recovery["ranks"] == [1]
        assert recovery["seconds"]["fence"] > Policy.fence_timeout_s
