"""vLLM's MoE workspace grows with the group, or the group is refused."""

import contextlib
import weakref
from types import SimpleNamespace
from unittest.mock import MagicMock

import pytest
import torch
from vllm.v1.worker.workspace import WorkspaceManager

from elastic_daemon.errors import PeerLost
from elastic_daemon.rank.worker.workspace import ElasticWorkspace, StepMemoryPeak
from tests.contract.rank.gpu_workers import copy_of_gpu_worker

pytestmark = [pytest.mark.contract, pytest.mark.newer_vllm]

BYTES_PER_RANK = 4 << 20
TOKENS = 256


def step(manager, group_size):
    (scratch,) = manager.get_simultaneous(((group_size, BYTES_PER_RANK), torch.uint8))
    return scratch


@pytest.fixture
def manager(monkeypatch):
    """The workspace manager of a rank that has captured graphs for a group of two."""
    monkeypatch.setattr(torch.accelerator, "empty_cache", lambda: None)
    manager = WorkspaceManager(torch.device("cpu"))
    step(manager, 2)
    manager.lock()
    return manager


def test_workspace_grows_and_keeps_the_buffers_of_graphs(manager):
    first, workspace = weakref.ref(manager._current_workspaces[0]), ElasticWorkspace(manager, 2, TOKENS)
    with pytest.raises(AssertionError, match="locked"):
        step(manager, 3)
    for group_size in (3, 5):
        workspace.reserve(group_size)
        largest = step(manager, group_size)
    workspace.reserve(4)
    assert step(manager, 4).data_ptr() == largest.data_ptr() != first().data_ptr()


def test_previous_group_can_continue_after_out_of_memory(manager, monkeypatch):
    def full(*_):
        raise torch.OutOfMemoryError

    workspace = ElasticWorkspace(manager, 2, TOKENS)
    monkeypatch.setattr(torch.Tensor, "new_empty", full)
    with pytest.raises(PeerLost, match=r"\b3 ranks"):
        workspace.reserve(3)
    workspace.reserve(2)
    assert len(step(manager, 2)) == 2


class FakeGpu:
    """Fake torch memory statistics, in units of BYTES_PER_RANK. Its MoE layer briefly takes 3 for each of two ranks."""

    def __init__(self, monkeypatch):
        self.allocated = self.peak = 100
        self.free = self.cached = 0
        fakes = {
            "memory_allocated": lambda _: self.allocated * BYTES_PER_RANK,
            "max_memory_allocated": lambda _: self.peak * BYTES_PER_RANK,
            "memory_snapshot": lambda: [
                {"segment_pool_id": pool, "total_size": (1 + free) * BYTES_PER_RANK, "allocated_size": BYTES_PER_RANK}
                for pool, free in (((0, 0), self.cached), ((0, 1), 1000))
            ],
            "get_allocator_backend": lambda: "native",
            "memory_reserved": lambda _: (self.allocated + self.cached) * BYTES_PER_RANK,
            "mem_get_info": lambda _: (self.free * BYTES_PER_RANK, None),
            "reset_peak_memory_stats": lambda _: setattr(self, "peak", self.allocated),
        }
        for name, fake in fakes.items():
            monkeypatch.setattr(torch.cuda, name, fake)
        self.layer = SimpleNamespace(forward_modular=lambda: self.take(2 * 3, -2 * 3))

    def take(self, *amounts):
        for amount in amounts:
            self.allocated += amount
            self.peak = max(self.peak, self.allocated)

    def step(self):
        self.take(1, 9, -9)  # the rank's own tokens and their attention, which do not grow with the group
        self.layer.forward_modular()
        self.take(-1)

    def workspace(self, manager, tokens=TOKENS):
        peak = StepMemoryPeak.measure(self.step, [self.layer], torch.device("cuda"))
        return ElasticWorkspace(manager, 2, tokens, peak)


@pytest.mark.parametrize(("graphs", "scratch"), [(True, 4), (False, 2)])
def test_group_is_refused_if_its_largest_step_would_not_fit(manager, monkeypatch, graphs, scratch):
    if not graphs:
        manager.unlock()
    gpu, first = FakeGpu(monkeypatch), manager._current_workspaces[0]
    workspace = gpu.workspace(manager)
    gpu.free, gpu.cached = 4 * 3, scratch
    with pytest.raises(PeerLost, match=r"\b4 ranks"):
        workspace.reserve(4)
    assert manager._current_workspaces[0] is first
    gpu.free += 1
    workspace.reserve(4)
    assert len(step(manager, 4)) == 4
    gpu.free, gpu.cached = 1 + 5 * 3, 1  # the workspace for five replaces the one for four
    workspace.reserve(5)


def test_workspace_that_holds_a_full_chunk_does_not_grow(manager, monkeypatch):
    gpu, first = FakeGpu(monkeypatch), manager._current_workspaces[0]
    workspace = gpu.workspace(manager, tokens=8192)
    gpu.free = 1 + 4 * 3  # only for the gathered tokens
    workspace.reserve(4)
    assert manager._current_workspaces[0] is first
    with pytest.raises(PeerLost, match=r"\b5 ranks"):
        workspace.reserve(5)


def test_estimate_supports_the_cuda_malloc_async_allocator(manager, monkeypatch):
    gpu = FakeGpu(monkeypatch)
    monkeypatch.setattr(torch.cuda, "get_allocator_backend", lambda: "cudaMallocAsync")
    monkeypatch.setattr(torch.cuda, "memory_snapshot", MagicMock(side_effect=RuntimeError))
    workspace = gpu.workspace(manager)
    gpu.free, gpu.cached = 4 * 3, 4
    with pytest.raises(PeerLost, match=r"\b4 ranks"):
        workspace.reserve(4)
    gpu.cached += 1
    workspace.reserve(4)
    assert len(step(manager, 4)) == 4


def test_failed_estimate_is_ignored_unless_the_device_failed(manager, monkeypatch):
    workspace = FakeGpu(monkeypatch).workspace(manager)
    errors = [RuntimeError("not with this allocator"), KeyError("total_size"), RuntimeError("CUDA error: Xid")]
    monkeypatch.setattr(torch.cuda, "memory_snapshot", MagicMock(side_effect=errors))
    for group_size in (3, 4):
        workspace.reserve(group_size)
        assert len(step(manager, group_size)) == group_size
    with pytest.raises(RuntimeError, match="CUDA error"):
        workspace.reserve(5)


@pytest.mark.parametrize("graphs", [True, False])
def test_group_no_larger_than_an_earlier_one_is_never_refused(manager, monkeypatch, graphs):
    if not graphs:
        manager.unlock()
    gpu = FakeGpu(monkeypatch)
    workspace = gpu.workspace(manager)
    workspace.reserve(2)
    gpu.free = 100
    workspace.reserve(4)
    gpu.free = 0  # for example, because another rank shares the GPU
    for group_size in (3, 1, 4):
        workspace.reserve(group_size)


@pytest.mark.parametrize("max_ranks", [2, 4])
def test_step_is_measured_before_graph_capture_if_the_group_may_grow(manager, monkeypatch, max_ranks):
    gpu, module, calls = FakeGpu(monkeypatch), copy_of_gpu_worker(monkeypatch), []

    @contextlib.contextmanager
    def warmup_mode(_):
        calls.append("warm-up mode")
        yield

    def dummy_run(*_, **__):
        calls.append("step")
        gpu.step()

    module.get_rank_plan = lambda _: SimpleNamespace(members=(0, 1))
    module.current_workspace_manager = lambda: manager
    monkeypatch.setattr(module.ElasticWorker, "warmup_mode", warmup_mode)
    monkeypatch.setattr(module.ElasticWorker, "compile_or_warm_up_model", lambda _: calls.append("graphs"))
    worker = object.__new__(module.ElasticGPUWorker)
    worker._autotune_flashinfer = worker.verify_adapters = worker.vllm_config = worker.scheduler_config = (
        worker.device
    ) = MagicMock()
    worker.scheduler_config.max_num_batched_tokens = TOKENS
    worker.warm_up_group_sizes = lambda: calls.append("group sizes")
    worker.parallel_config = SimpleNamespace(elastic_ep_max_dp_size=max_ranks)
    model = SimpleNamespace(moe_layers=[SimpleNamespace(routed_experts=gpu.layer)])
    worker.model_runner = SimpleNamespace(_dummy_run=dummy_run, _moe_model=model)
    worker.compile_or_warm_up_model()
    assert calls == ["group sizes", "warm-up mode", *["step"] * (max_ranks > 2), "graphs"]
    if max_ranks > 2:
        gpu.free = 4 * 3  # only enough for the workspace
        with pytest.raises(PeerLost, match=r"\b4 ranks"):
            worker.connect(None, "", 0, 4, bool, None)
