"""Requests go on after void steps, whatever these have left in the KV cache. Attention kernels of GPUs read past the
last token of a request."""

from __future__ import annotations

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


CELLS = (
    [("0", None), ("1", None)]
    if VLLM.has_runner_v1
    else [("1", method) for method in (None, "ngram", "draft_model", "eagle3", "mtp")]
)
"""Whether the model runner is the second one, and how tokens are drafted."""


@pytest.mark.parametrize(("runner", "method"), CELLS)
def test_requests_go_on_behind_what_is_no_number(tmp_path: Path, runner: str, method: str | None) -> None:
    flags = drafting_flags(method, tmp_path / "model") if method else ()
    command = [sys.executable, "-m", "tests.contract.rank.engine.aborted_steps", str(tmp_path), *flags]
    environment = {**os.environ, "VLLM_USE_V2_MODEL_RUNNER": runner}
    ended = subprocess.run(command, capture_output=True, text=True, check=False, env=environment)
    assert ended.returncode == 0, ended.stderr[-4000:]
    said = json.loads(ended.stdout.splitlines()[-1])
    assert [len(tokens) for tokens in said["undisturbed"]] == [TOKENS] * len(PROMPTS)
    assert said["void"] == said["undisturbed"]
