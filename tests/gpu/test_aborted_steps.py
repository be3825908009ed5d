"""Requests resume after aborted steps despite garbage in the KV cache, which GPU attention reads past the end."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest
import torch

from elastic_daemon.vllm_compat.by_version import VLLM
from tests.contract.models.draft_models import drafting_flags
from tests.contract.rank.engine.aborted_steps import PROMPTS, TOKENS

pytestmark = [
    pytest.mark.gpu,
    pytest.mark.timeout(300),
    pytest.mark.skipif(not torch.cuda.is_available(), reason="no CUDA device"),
]


CASES = (
    [("0", None), ("1", None)]
    if VLLM.has_runner_v1
    else [("1", method) for method in (None, "ngram", "draft_model", "eagle3", "mtp")]
)
"""Pairs of VLLM_USE_V2_MODEL_RUNNER and the speculative decoding method."""


@pytest.mark.parametrize(("runner", "method"), CASES)
def test_requests_resume_after_aborted_steps_leave_nan(tmp_path: Path, runner: str, method: str | None) -> None:
    flags = drafting_flags(method, tmp_path / "model") if method else ()
    command = [sys.executable, "-m", "tests.contract.rank.engine.aborted_steps", str(tmp_path), *flags]
    environment = {**os.environ, "VLLM_USE_V2_MODEL_RUNNER": runner}
    process = subprocess.run(command, capture_output=True, text=True, check=False, env=environment)
    assert process.returncode == 0, process.stderr[-4000:]
    report = json.loads(process.stdout.splitlines()[-1])
    assert [len(tokens) for tokens in report["undisturbed"]] == [TOKENS] * len(PROMPTS)
    assert report["aborted"] == report["undisturbed"]
