"""vLLM's kernels for GPUs compute the right experts wherever their rank is, and have room for larger groups."""

import json
import subprocess
import sys

import pytest
import torch

from bench.gpu.checkpoint import ModelShape, write_checkpoint

pytestmark = [
    pytest.mark.gpu,
    pytest.mark.timeout(600),
    pytest.mark.skipif(not torch.cuda.is_available(), reason="no CUDA device"),
]


def assert_right(tmp_path, members, backend, *more):
    flags = ("--dtype", "bfloat16", "--moe-backend", backend, "--no-enable-flashinfer-autotune", *more)
    command = [sys.executable, "-m", "tests.contract.rank.experts.moved_rank", str(tmp_path), members, "vllm", *flags]
    ended = subprocess.run(command, capture_output=True, text=True, check=False)
    assert ended.returncode == 0, ended.stderr[-4000:]
    found = json.loads(ended.stdout.splitlines()[-1])
    assert (found["refused"], found["wrong"]) == (None, []), found


@pytest.mark.parametrize("backend", ["auto", "triton"])
@pytest.mark.parametrize("members", ["1", "2"])
def test_a_kernel_is_right_in_each_place_of_smaller_and_larger_groups(tmp_path, members, backend):
    assert_right(tmp_path, members, backend)


@pytest.mark.parametrize("backend", ["auto", "triton"])
def test_two_ranks_hold_512_experts_each(tmp_path, backend):
    write_checkpoint(
        tmp_path / "model",
        ModelShape(layers=1, hidden=256, experts=512, expert=128, heads=4, kv_heads=2, vocabulary=256),
    )
    assert_right(tmp_path, "2", backend, "--model", str(tmp_path / "model"))
