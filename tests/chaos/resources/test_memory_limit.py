"""Host expert copies in a memory-limited container, with a model whose experts use most of that memory."""

import os
import tempfile
from pathlib import Path

import pytest

from bench.gpu.checkpoint import ModelShape, write_checkpoint
from tests.e2e.cluster import PROMPTS, Cluster, assert_same, run_streams
from tests.support.cgroups import temporary_cgroup

pytestmark = [pytest.mark.chaos, pytest.mark.slow]

SHAPE = ModelShape(layers=3, hidden=512, heads=4, kv_heads=2, vocabulary=1024)
ALL = SHAPE.layers * SHAPE.experts


@pytest.fixture
def model(tmp_path):
    """A checkpoint that is not in the page cache, so that reading it counts against the ranks' limit."""
    with tempfile.TemporaryDirectory(dir=tmp_path) as directory:
        write_checkpoint(Path(directory), SHAPE, "float32")
        for path in Path(directory).glob("*.safetensors"):
            with path.open("rb") as file:
                os.fsync(file.fileno())
                os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
        yield directory


def copies(cluster):
    return cluster.control("/placement").json()["host_copies"]


def test_host_copies_are_dropped_to_make_memory_for_a_returning_rank(model):
    flags = ["--data-parallel-size", "3", "--survive-losses", "1", "--max-model-len", "256", "--dtype", "float32"]
    with temporary_cgroup() as group, tempfile.TemporaryDirectory(dir="/dev/shm") as memory:
        with group.entered():
            starting = Cluster(Path(memory, "run"), model, "--served-model-name", "tiny-moe", *flags, warm=False)
        with starting as cluster:
            undisturbed = run_streams(cluster, PROMPTS[:2], 8)
            cluster.wait_for(lambda: copies(cluster) == ALL // 2, 60)
            group.limit(int(group.unreclaimable_bytes / 0.8))  # with room for the buffer through which a rank is filled

            cluster.kill(2)
            cluster.wait_for(lambda: copies(cluster) == ALL, 60)

            with cluster.control_client() as client:
                response = client.post("/scale_elastic_ep", json={"new_data_parallel_size": 3}, timeout=180)
            assert (response.status_code, group.oom_kills) == (200, 0), response.text
            assert cluster.events("host_copies_dropped")
            cluster.wait_for(lambda: cluster.health()["expert_safety"] == 1, 60)

            assert_same(run_streams(cluster, PROMPTS[:2], 8, during=lambda: cluster.kill(0)), undisturbed)
            cluster.verify_experts()
            assert group.oom_kills == 0
