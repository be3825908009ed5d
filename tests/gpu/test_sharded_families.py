"""Two ranks of two processes each say what stock vLLM says in one, over NCCL, also after one of them was killed."""

import json
import os
import subprocess
import sys

import pytest
import torch

if not torch.cuda.is_available():
    pytest.skip("no CUDA device", allow_module_level=True)

from bench.gpu.formats.benchmark import compare_outputs
from bench.gpu_drill.session import GPU_ENVIRONMENT
from elastic_daemon.process.launcher import CHILD_ENV_DEFAULTS
from tests.contract.models.families import ON_GPU

pytestmark = [pytest.mark.gpu, pytest.mark.timeout(900)]

ROUNDING = 0.1
"""Of a logprob in bfloat16. Half of a sum that is missing changes it by 0.5."""


def deviations(found):
    """From stock vLLM, of each process in each of its groups."""
    first, second = found["stock"]
    pairs = list(zip((first, first, second, second), found["together"], strict=True))
    for said in [one["alone"] for one in found["survivors"]] + [one["said"] for one in found["lone"]]:
        pairs += zip(found["stock"], said, strict=True)
    return [compare_outputs(*pair)[1] for pair in pairs]


@pytest.mark.parametrize("family", sorted(ON_GPU - {"jamba"}))  # which vLLM 0.35 lacks
def test_ranks_of_two_processes_say_what_one_says(family, tmp_path):
    command = [sys.executable, "-m", "tests.contract.rank.tensor_parallel.tp_ranks", str(tmp_path), f"{family}:2"]
    environment = {**CHILD_ENV_DEFAULTS, **GPU_ENVIRONMENT, **os.environ}
    ended = subprocess.run(command, capture_output=True, text=True, check=False, env=environment)
    assert ended.returncode == 0, ended.stderr[-4000:]
    found = json.loads(ended.stdout.splitlines()[-1])
    assert "failed" not in found, found
    assert [one.get("peer_fault", one) for one in found["survivors"]] == [True, True]
    assert max(deviations(found)) <= ROUNDING
