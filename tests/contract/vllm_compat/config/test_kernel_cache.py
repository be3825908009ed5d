"""A rank that loads a compiled model finds Triton's kernels where the one that has compiled it left them."""

import os

import pytest
from torch._inductor.runtime.cache_dir_utils import triton_cache_dir

from elastic_daemon.vllm_compat.config.defaults import TRITON_CACHE_ENV, pin_triton_cache_dir

pytestmark = [pytest.mark.contract, pytest.mark.newer_vllm]


def test_torch_and_triton_agree_on_the_place(monkeypatch, tmp_path):
    knobs = pytest.importorskip("triton.knobs", reason="Triton comes with vLLM's build for CUDA")
    monkeypatch.setattr(os, "environ", {"TORCHINDUCTOR_CACHE_DIR": str(tmp_path)})
    own = knobs.cache.dir
    assert triton_cache_dir(0) != own, "torch no longer has a place of its own"
    pin_triton_cache_dir()
    assert triton_cache_dir(0) == own


def test_a_place_that_the_user_has_named_stays(monkeypatch, tmp_path):
    monkeypatch.setenv(TRITON_CACHE_ENV, str(tmp_path))
    pin_triton_cache_dir()
    assert triton_cache_dir(0) == str(tmp_path)
