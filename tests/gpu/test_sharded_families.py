"""Two ranks with two shards each match stock vLLM in one process, over NCCL, before and after a kill."""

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
from elastic_daemon.node.processes.launcher import CHILD_ENV_DEFAULTS
from tests.contract.models.families import ON_GPU

pytestmark = [pytest.mark.gpu, pytest.mark.timeout(900)]

LOGPROB_TOLERANCE = 0.1  # for bfloat16; a missing partial sum changes a logprob by 0.5


def deviations(report):
    """Return the logprob deviation from stock vLLM, for each process in each of its groups."""
    first, second = report["stock"]
    pairs = list(zip((first, first, second, second), report["together"], strict=True))
    for outputs in [process_report["alone"] for process_report in report["survivors"]] + [
        process_report["outputs"] for process_report in report["lone"]
    ]:
        pairs += zip(report["stock"], outputs, strict=True)
    return [compare_outputs(*pair)[1] for pair in pairs]


@pytest.mark.parametrize("family", sorted(ON_GPU))
def test_tensor_parallel_ranks_match_stock_vllm(family, tmp_path):
    command = [sys.executable, "-m", "tests.contract.rank.tensor_parallel.tp_ranks", str(tmp_path), f"{family}:2"]
    environment = {**CHILD_ENV_DEFAULTS, **GPU_ENVIRONMENT, **os.environ}
    process = subprocess.run(command, capture_output=True, text=True, check=False, env=environment)
    assert process.returncode == 0, process.stderr[-4000:]
    report = json.loads(process.stdout.splitlines()[-1])
    assert "failed" not in report, report
    assert [process_report.get("peer_fault", process_report) for process_report in report["survivors"]] == [True, True]
    assert max(deviations(report)) <= LOGPROB_TOLERANCE
