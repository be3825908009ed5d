"""vLLM's kernels for GPUs compute the right experts wherever their rank is, and have room for larger groups."""

import json
import subprocess
import sys

import pytest
import torch

pytestmark = [
    pytest.mark.gpu,
    pytest.mark.timeout(600),
    pytest.mark.skipif(not torch.cuda.is_available(), reason="no CUDA device"),
]


@pytest.mark.parametrize("backend", ["auto", "triton"])
@pytest.mark.parametrize("members", ["1", "2"])
def test_a_kernel_is_right_in_each_place_of_smaller_and_larger_groups(tmp_path, members, backend):
    flags = ("--dtype", "bfloat16", "--moe-backend", backend, "--no-enable-flashinfer-autotune")
    command = [sys.executable, "-m", "tests.contract.moved_rank", str(tmp_path), members, "vllm", *flags]
    ended = subprocess.run(command, capture_output=True, text=True, check=False)
    assert ended.returncode == 0, ended.stderr[-4000:]
    found = json.loads(ended.stdout.splitlines()[-1])
    assert (found["refused"], found["wrong"]) == (None, []), found
