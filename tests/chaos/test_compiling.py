"""A rank that compiles when another one dies is waited for: to give it up would make two losses of one."""

import os
import shutil
from pathlib import Path

import pytest

from elastic_daemon.controller.policy import Policy
from tests.e2e.cluster import Cluster, assert_same, right_answers, run_streams

pytestmark = pytest.mark.chaos


@pytest.mark.skipif(not Path("/proc/thread-self/children").exists(), reason="this kernel does not list children")
def test_a_fence_waits_for_the_compiler_of_a_follower(tmp_path):
    (tmp_path / "nvcc").symlink_to(shutil.which("sh"))
    flags = ("-dp", "2", "-tp", "2", "--logits-processors", "tests.chaos.compiling:Compiling")
    with Cluster(tmp_path / "run", *flags, env={"COMPILERS": str(tmp_path)}) as cluster:
        survivor, victim = (row["pids"][-1] for row in cluster.health()["ranks"])
        (script := tmp_path / "script").write_text(f"kill -9 {victim}; sleep {Policy.fence_timeout_s + 2}; true")
        assert_same(run_streams(cluster, during=lambda: os.rename(script, tmp_path / str(survivor))), right_answers())
        recovery = cluster.health()["last_shrink"]
        assert recovery["ranks"] == [1]
        assert recovery["seconds"]["fence"] > Policy.fence_timeout_s
