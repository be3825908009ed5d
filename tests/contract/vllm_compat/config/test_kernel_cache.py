"""A restarted rank finds the Triton kernels that an earlier rank compiled."""

import os

import pytest
from torch._inductor.runtime.cache_dir_utils import triton_cache_dir

from elastic_daemon.vllm_compat.config.defaults import TRITON_CACHE_ENV, pin_triton_cache_dir

pytestmark = [pytest.mark.contract, pytest.mark.newer_vllm]


def test_torch_and_triton_use_the_same_cache_dir(monkeypatch, tmp_path):
    knobs = pytest.importorskip("triton.knobs", reason="Triton comes with vLLM's build for CUDA")
    monkeypatch.setattr(os, "environ", {"TORCHINDUCTOR_CACHE_DIR": str(tmp_path)})
    default = knobs.cache.dir
    assert triton_cache_dir(0) != default, "torch now uses Triton's default"
    pin_triton_cache_dir()
    assert triton_cache_dir(0) == default


def test_user_cache_dir_is_kept(monkeypatch, tmp_path):
    monkeypatch.setenv(TRITON_CACHE_ENV, str(tmp_path))
    pin_triton_cache_dir()
    assert triton_cache_dir(0) == str(tmp_path)
