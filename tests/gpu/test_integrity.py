"""On a GPU, checksums and audit raise no false alarm, find a flipped bit or a wrong element, and never wait."""

import json
import os
import subprocess
import sys

import pytest
import torch

if not torch.cuda.is_available():
    pytest.skip("no CUDA device", allow_module_level=True)

from bench.gpu_drill.session import GPU_ENVIRONMENT
from elastic_daemon.controller.integrity.audit_vote import audits_agree
from elastic_daemon.node.processes.launcher import CHILD_ENV_DEFAULTS
from elastic_daemon.rank.integrity.audit import ArithmeticAudit

pytestmark = [pytest.mark.gpu, pytest.mark.timeout(600)]


def test_checks_of_a_rank(tmp_path):
    command = [sys.executable, "-m", "tests.contract.rank.integrity.audited_rank", str(tmp_path)]
    environment = {**CHILD_ENV_DEFAULTS, **GPU_ENVIRONMENT, **os.environ}
    process = subprocess.run(command, capture_output=True, text=True, check=False, env=environment)
    assert process.returncode == 0, process.stderr[-4000:]
    report = json.loads(process.stdout.splitlines()[-1])
    assert len(report["first"]) > len(report["without_expert"]), "the audit includes the serving kernel"
    assert audits_agree(report["later"], report["first"])
    assert not audits_agree(report["wrong"], report["first"])
    assert not report["touched"]


@pytest.mark.parametrize("dtype", [torch.float32, torch.float16, torch.bfloat16])
def test_dense_audit_agrees_with_a_cpu(dtype):
    assert audits_agree(*(ArithmeticAudit(dtype, torch.device(device)).run() for device in ("cuda", "cpu")))
