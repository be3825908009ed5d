"""vLLM's GPU kernels compute the right experts at any position, and have enough memory for larger groups."""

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


def assert_kernel_correct(tmp_path, group_size, backend, *extra_flags):
    flags = ("--dtype", "bfloat16", "--moe-backend", backend, "--no-enable-flashinfer-autotune", *extra_flags)
    command = [
        sys.executable,
        "-m",
        "tests.contract.rank.experts.moved_rank",
        str(tmp_path),
        group_size,
        "vllm",
        *flags,
    ]
    process = subprocess.run(command, capture_output=True, text=True, check=False)
    assert process.returncode == 0, process.stderr[-4000:]
    report = json.loads(process.stdout.splitlines()[-1])
    assert (report["refused"], report["wrong"]) == (None, []), report


@pytest.mark.parametrize("backend", ["auto", "triton"])
@pytest.mark.parametrize("group_size", ["1", "2"])
def test_kernel_is_correct_at_every_position_and_group_size(tmp_path, group_size, backend):
    assert_kernel_correct(tmp_path, group_size, backend)


@pytest.mark.parametrize("backend", ["auto", "triton"])
def test_two_ranks_hold_512_experts_each(tmp_path, backend):
    write_checkpoint(
        tmp_path / "model",
        ModelShape(layers=1, hidden=256, experts=512, expert=128, heads=4, kv_heads=2, vocabulary=256),
    )
    assert_kernel_correct(tmp_path, "2", backend, "--model", str(tmp_path / "model"))
