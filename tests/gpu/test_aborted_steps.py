"""Requests resume after aborted steps despite garbage in the KV cache, which GPU attention reads past the end."""

import json
import subprocess
import sys
from pathlib import Path

import pytest
import torch

from tests.contract.models.draft_models import drafting_flags
from tests.contract.rank.engine.aborted_steps import PROMPTS, TOKENS

pytestmark = [
    pytest.mark.gpu,
    pytest.mark.timeout(300),
    pytest.mark.skipif(not torch.cuda.is_available(), reason="no CUDA device"),
]


@pytest.mark.parametrize("method", [None, "ngram", "draft_model", "eagle3", "mtp"])
def test_requests_resume_after_aborted_steps_leave_nan(tmp_path: Path, method: str | None) -> None:
    flags = drafting_flags(method, tmp_path / "model") if method else ()
    command = [sys.executable, "-m", "tests.contract.rank.engine.aborted_steps", str(tmp_path), *flags]
    process = subprocess.run(command, capture_output=True, text=True, check=False)
    assert process.returncode == 0, process.stderr[-4000:]
    report = json.loads(process.stdout.splitlines()[-1])
    assert [len(tokens) for tokens in report["undisturbed"]] == [TOKENS] * len(PROMPTS)
    assert report["aborted"] == report["undisturbed"]
