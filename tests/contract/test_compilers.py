"""A rank that compiles says so on its page. Each of the real compilers is tried where it is installed."""

import json
import os
import subprocess
import sys
from importlib.util import find_spec

import pytest

pytestmark = pytest.mark.contract


@pytest.mark.parametrize("compiler", ["torch", "triton", "cutlass", "flashinfer", "flashinfer_download"])
def test_it_is_announced_and_stacks_are_still_shown(tmp_path, compiler):
    if find_spec(compiler.partition("_")[0]) is None:
        pytest.skip(f"{compiler} comes with vLLM's build for CUDA")
    environment = {"TRITON_INTERPRET": "0", "TRITON_CACHE_DIR": str(tmp_path), "CUTE_DSL_ARCH": "sm_90a"}
    environment |= {
        "FLASHINFER_CUBINS_REPOSITORY": str(tmp_path / "server"),
        "FLASHINFER_CUBIN_DIR": str(tmp_path / "cubins"),
        "FLASHINFER_NO_DOWNLOAD": "",
    }
    command = [sys.executable, "-m", "tests.contract.compiling_rank", str(tmp_path), compiler]
    ended = subprocess.run(command, capture_output=True, text=True, check=False, env=os.environ | environment)
    assert ended.returncode == 0, ended.stderr[-3000:]
    assert json.loads(ended.stdout.splitlines()[-1]) == [
        *("LOADING", "COMPILING", "LOADING", "progress"),
        *("DECODE", "COMPILING", "DECODE"),
    ]
    assert "most recent call first" in ended.stderr
