"""vLLM's groups of one member open no socket, and behave as they do with Gloo."""

import subprocess
import sys

import pytest

pytestmark = [pytest.mark.long, pytest.mark.contract, pytest.mark.newer_vllm]

PROGRAM = """
import sys
import psutil, torch, torch.distributed as dist
from vllm.distributed import parallel_state
from elastic_daemon.patches import local_groups

local_groups.install()
parallel_state.init_distributed_environment(1, 0, f"file://{sys.argv[1]}", 0, "gloo")
world = parallel_state.get_world_group()
world.barrier()
for group in (None, world.cpu_group, world.device_group):
    tensor, gathered, objects = torch.arange(3.0), torch.zeros(3), [None]
    dist.all_reduce(tensor, group=group)
    dist.broadcast(tensor, 0, group=group)
    dist.all_gather([gathered], tensor, group=group)
    dist.all_gather_object(objects, "own", group=group)
    assert (tensor.tolist(), gathered.tolist(), objects) == ([0, 1, 2], [0, 1, 2], ["own"])
assert not psutil.Process().net_connections()
parallel_state.destroy_distributed_environment()
"""


def test_groups_of_one_work_without_sockets(tmp_path):
    result = subprocess.run([sys.executable, "-c", PROGRAM, tmp_path / "store"], capture_output=True, check=False)
    assert result.returncode == 0, result.stderr.decode()
