"""A rank that may have peers avoids the torch calls that hold the GIL while they wait for the GPU."""

import contextlib
from types import SimpleNamespace
from unittest.mock import MagicMock

import pytest
import torch
from structlog.testing import capture_logs
from torch._inductor import config as inductor
from torch._inductor.runtime.triton_heuristics import StaticTritonCompileResult
from torch._inductor.triton_bundler import TritonBundle, TritonBundler
from vllm.v1.worker.workspace import WorkspaceManager

from elastic_daemon.patches import gil
from tests.contract.rank.gpu_workers import copy_of_gpu_worker

pytestmark = pytest.mark.contract


@pytest.fixture(autouse=True)
def freed(monkeypatch):
    """Record which call frees memory, and restore torch afterwards."""
    calls = []
    monkeypatch.setattr(torch.accelerator, "empty_cache", lambda: calls.append("with the GIL"))
    monkeypatch.setattr(torch.cuda, "empty_cache", lambda: calls.append("without"))
    monkeypatch.delenv(gil.STATIC_LAUNCHER_VARIABLE, raising=False)
    with inductor.patch(use_static_cuda_launcher=True):
        yield calls


def worker_of(monkeypatch, peers):
    module = copy_of_gpu_worker(monkeypatch)
    module.exact_sums, module.batch_invariance = MagicMock(), MagicMock()
    module.single_process_config = contextlib.nullcontext
    module.get_rank_plan, module.VLLM = MagicMock(), SimpleNamespace(uses_runner_v1=lambda _: False)
    monkeypatch.setattr(module.Worker, "init_device", lambda _: None)
    worker = object.__new__(module.ElasticGPUWorker)
    worker.device, worker.parallel_config, worker.install_groups = None, SimpleNamespace(enable_eplb=peers), MagicMock()
    worker.vllm_config = SimpleNamespace(compilation_config=SimpleNamespace(inductor_compile_config={}))
    return worker


@pytest.mark.parametrize("peers", [True, False])
def test_rank_without_peers_leaves_torch_unpatched(monkeypatch, peers):
    worker = worker_of(monkeypatch, peers)
    worker.init_device()
    assert inductor.use_static_triton_launcher != peers
    assert (torch.accelerator.empty_cache is torch.cuda.empty_cache) == peers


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


def test_workspace_grows_without_holding_the_gil(freed):
    gil.install({})
    manager = WorkspaceManager(torch.device("cpu"))
    for size in (1 << 10, 1 << 20):
        manager.get_simultaneous(((size,), torch.uint8))
    assert set(freed) == {"without"}


def test_outputs_are_copied_on_the_same_stream_with_a_class_that_releases_the_gil(monkeypatch):
    names = {"stream_id": 3, "device_index": 0, "device_type": 1}
    runner = SimpleNamespace(output_copy_stream=torch.Stream(**names))
    monkeypatch.setattr("elastic_daemon.rank.cuda_graphs.manager.install_cudagraph_manager", lambda: None)
    monkeypatch.setattr("elastic_daemon.rank.worker.runner_v2.ElasticRunnerV2", lambda *_: runner)
    worker = worker_of(monkeypatch, True)
    monkeypatch.setattr(torch.cuda, "Stream", dict)
    assert worker._make_model_runner().output_copy_stream == names
