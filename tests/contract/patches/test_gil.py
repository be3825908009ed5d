"""Inductor and vLLM's workspace use the replacements for torch calls that hold the GIL while they wait for the GPU.

The GIL itself can be observed only on a GPU, by the kills in tests/gpu/test_gpu_drill.py.
"""

from unittest.mock import MagicMock

import pytest
import torch
from structlog.testing import capture_logs
from torch._inductor import config as inductor
from torch._inductor.runtime.triton_heuristics import StaticTritonCompileResult
from torch._inductor.triton_bundler import TritonBundle, TritonBundler
from vllm.v1.worker.workspace import WorkspaceManager

from elastic_daemon.patches import gil

pytestmark = pytest.mark.contract


@pytest.fixture(autouse=True)
def freed(monkeypatch):
    """Record which call frees memory, and restore torch afterwards."""
    calls = []
    monkeypatch.setattr(torch.accelerator, "empty_cache", lambda: calls.append("torch.accelerator"))
    monkeypatch.setattr(torch.cuda, "empty_cache", lambda: calls.append("torch.cuda"))
    monkeypatch.delenv(gil.STATIC_LAUNCHER_VARIABLE, raising=False)
    with inductor.patch(use_static_cuda_launcher=True):
        yield calls


def test_no_kernel_is_compiled_for_the_static_launcher():
    kernel = MagicMock(), {}, {"device_type": "none"}, None
    with inductor.patch(strict_static_cuda_launcher=True):  # Makes Inductor raise instead of falling back.
        with pytest.raises(Exception, match="device"):
            StaticTritonCompileResult.can_statically_launch(*kernel)
        gil.install({})
        assert StaticTritonCompileResult.can_statically_launch(*kernel) is None


def test_cached_static_launcher_kernels_are_not_used(monkeypatch):
    monkeypatch.setattr(TritonBundler, "is_enabled", lambda: True)
    monkeypatch.setattr(TritonBundler, "load_autotuners", lambda kept: kept)
    bundle, key = TritonBundle([], ["static"]), inductor.save_config_portable()
    assert TritonBundler.read_and_emit(bundle).statically_launched_kernel_names == ["static"]
    gil.install({})
    assert TritonBundler.read_and_emit(bundle).statically_launched_kernel_names == []
    assert inductor.save_config_portable() != key


@pytest.mark.parametrize("name", [*gil.STATIC_LAUNCHER_OPTIONS, gil.STATIC_LAUNCHER_VARIABLE, None])
def test_requesting_the_static_launcher_logs_a_warning(monkeypatch, name):
    options = {"combo_kernels": True}
    if name == gil.STATIC_LAUNCHER_VARIABLE:
        monkeypatch.setenv(name, "1")
    elif name:
        options[name] = True
    with capture_logs() as logs:
        gil.install(options)
    assert [(line["event"], name in line["flag"]) for line in logs] == [("flag_without_effect", True)] * bool(name)
    with inductor.patch(options):  # As vLLM does.
        assert inductor.combo_kernels and not inductor.use_static_triton_launcher


def test_workspace_frees_memory_through_torch_cuda(freed):
    gil.install({})
    manager = WorkspaceManager(torch.device("cpu"))
    for size in (1 << 10, 1 << 20):
        manager.get_simultaneous(((size,), torch.uint8))
    assert set(freed) == {"torch.cuda"}
