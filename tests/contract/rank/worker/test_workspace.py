"""vLLM's scratch memory has room for the tokens of a group that has grown."""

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

OF_A_RANK = 4 << 20


def step(manager, members):
    (scratch,) = manager.get_simultaneous(((members, OF_A_RANK), torch.uint8))
    return scratch


@pytest.fixture
def manager(monkeypatch):
    """Of a rank that has captured graphs for a group of two."""
    monkeypatch.setattr(torch.accelerator, "empty_cache", lambda: None)
    manager = WorkspaceManager(torch.device("cpu"))
    step(manager, 2)
    manager.lock()
    return manager


def test_it_grows_with_the_group_and_what_graphs_use_stays(manager):
    first, workspace = weakref.ref(manager._current_workspaces[0]), ElasticWorkspace(manager, 2)
    with pytest.raises(AssertionError, match="locked"):
        step(manager, 3)
    for members in (3, 5):
        workspace.reserve(members)
        largest = step(manager, members)
    workspace.reserve(4)
    assert step(manager, 4).data_ptr() == largest.data_ptr() != first().data_ptr()


def test_without_memory_the_group_before_can_go_on(manager, monkeypatch):
    def full(*_):
        raise torch.OutOfMemoryError

    workspace = ElasticWorkspace(manager, 2)
    monkeypatch.setattr(torch.Tensor, "new_empty", full)
    with pytest.raises(PeerLost, match="tokens of 3 ranks"):
        workspace.reserve(3)
    workspace.reserve(2)
    assert len(step(manager, 2)) == 2


class Gpu:
    """What torch says of one, in units of OF_A_RANK. Its layer takes 3 for each of two ranks, and reports none."""

    def __init__(self, monkeypatch):
        self.allocated = self.peak = 100
        self.free = self.cached = 0
        said = {
            "memory_allocated": lambda _: self.allocated * OF_A_RANK,
            "max_memory_allocated": lambda _: self.peak * OF_A_RANK,
            "memory_snapshot": lambda: [
                {"segment_pool_id": pool, "total_size": (1 + free) * OF_A_RANK, "allocated_size": OF_A_RANK}
                for pool, free in (((0, 0), self.cached), ((0, 1), 1000))
            ],
            "get_allocator_backend": lambda: "native",
            "memory_reserved": lambda _: (self.allocated + self.cached) * OF_A_RANK,
            "mem_get_info": lambda _: (self.free * OF_A_RANK, None),
            "reset_peak_memory_stats": lambda _: setattr(self, "peak", self.allocated),
        }
        for name, answer in said.items():
            monkeypatch.setattr(torch.cuda, name, answer)
        self.layer = SimpleNamespace(forward_modular=lambda: self.take(2 * 3, -2 * 3))

    def take(self, *amounts):
        for amount in amounts:
            self.allocated += amount
            self.peak = max(self.peak, self.allocated)

    def step(self):
        self.take(1, 9, -9)  # the rank's own tokens, and attention over them: neither grows with the group
        self.layer.forward_modular()
        self.take(-1)

    def workspace(self, manager):
        return ElasticWorkspace(manager, 2, StepMemoryPeak.measure(self.step, [self.layer], torch.device("cuda")))


@pytest.mark.parametrize(("graphs", "scratch"), [(True, 4), (False, 2)])
def test_a_group_is_refused_whose_largest_step_would_not_fit(manager, monkeypatch, graphs, scratch):
    if not graphs:
        manager.unlock()
    gpu, first = Gpu(monkeypatch), manager._current_workspaces[0]
    workspace = gpu.workspace(manager)
    gpu.free, gpu.cached = 4 * 3, scratch
    with pytest.raises(PeerLost, match="tokens of 4 ranks"):
        workspace.reserve(4)
    assert manager._current_workspaces[0] is first
    gpu.free += 1
    workspace.reserve(4)
    assert len(step(manager, 4)) == 4
    gpu.free, gpu.cached = 1 + 5 * 3, 1  # the scratch memory of four is given back for that of five
    workspace.reserve(5)


def test_memory_is_counted_also_with_the_allocator_of_the_driver(manager, monkeypatch):
    gpu = Gpu(monkeypatch)
    monkeypatch.setattr(torch.cuda, "get_allocator_backend", lambda: "cudaMallocAsync")
    monkeypatch.setattr(torch.cuda, "memory_snapshot", MagicMock(side_effect=RuntimeError))
    workspace = gpu.workspace(manager)
    gpu.free, gpu.cached = 4 * 3, 4
    with pytest.raises(PeerLost, match="tokens of 4 ranks"):
        workspace.reserve(4)
    gpu.cached += 1
    workspace.reserve(4)
    assert len(step(manager, 4)) == 4


def test_a_group_grows_without_an_estimate_unless_the_device_has_failed(manager, monkeypatch):
    workspace = Gpu(monkeypatch).workspace(manager)
    errors = [RuntimeError("not with this allocator"), KeyError("total_size"), RuntimeError("CUDA error: Xid")]
    monkeypatch.setattr(torch.cuda, "memory_snapshot", MagicMock(side_effect=errors))
    for members in (3, 4):
        workspace.reserve(members)
        assert len(step(manager, members)) == members
    with pytest.raises(RuntimeError, match="CUDA error"):
        workspace.reserve(5)


@pytest.mark.parametrize("graphs", [True, False])
def test_no_group_is_refused_that_is_no_larger_than_one_before(manager, monkeypatch, graphs):
    if not graphs:
        manager.unlock()
    gpu = Gpu(monkeypatch)
    workspace = gpu.workspace(manager)
    workspace.reserve(2)
    gpu.free = 100
    workspace.reserve(4)
    gpu.free = 0  # as another rank on the same GPU may leave it
    for members in (3, 1, 4):
        workspace.reserve(members)


@pytest.mark.parametrize("max_ranks", [2, 4])
def test_a_rank_whose_group_may_grow_measures_a_step_before_there_are_graphs(manager, monkeypatch, max_ranks):
    gpu, module, order = Gpu(monkeypatch), copy_of_gpu_worker(monkeypatch), []

    @contextlib.contextmanager
    def rehearsal(_):
        order.append("as in the group")
        yield

    def dummy_run(*_, **__):
        order.append("step")
        gpu.step()

    module.get_rank_plan = lambda _: SimpleNamespace(members=(0, 1))
    module.current_workspace_manager = lambda: manager
    monkeypatch.setattr(module.ElasticWorker, "warmup_mode", rehearsal)
    monkeypatch.setattr(module.ElasticWorker, "compile_or_warm_up_model", lambda _: order.append("graphs"))
    worker = object.__new__(module.ElasticGPUWorker)
    worker._autotune_flashinfer = worker.verify_adapters = worker.vllm_config = worker.scheduler_config = (
        worker.device
    ) = MagicMock()
    worker.warm_up_group_sizes = lambda: order.append("rehearsed")
    worker.parallel_config = SimpleNamespace(elastic_ep_max_dp_size=max_ranks)
    model = SimpleNamespace(moe_layers=[SimpleNamespace(routed_experts=gpu.layer)])
    worker.model_runner = SimpleNamespace(_dummy_run=dummy_run, _moe_model=model)
    worker.compile_or_warm_up_model()
    assert order == ["rehearsed", "as in the group", *["step"] * (max_ranks > 2), "graphs"]
    if max_ranks > 2:
        gpu.free = 4 * 3  # enough for the scratch memory alone
        with pytest.raises(PeerLost, match="tokens of 4 ranks"):
            worker.connect(None, "", 0, 4, bool, None)
