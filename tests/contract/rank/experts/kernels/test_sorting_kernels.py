"""Kernels that sort tokens by expert have enough scratch memory in any group. vLLM's code runs up to the sort."""

import weakref
from types import SimpleNamespace

import pytest
import torch
from vllm.config import set_current_vllm_config
from vllm.model_executor.layers.fused_moe import config as moe
from vllm.model_executor.layers.fused_moe.activation import MoEActivation
from vllm.model_executor.layers.fused_moe.experts import cutlass_moe, fused_humming_moe
from vllm.model_executor.layers.fused_moe.experts.triton_cutlass_moe import TritonOrCutlassExperts
from vllm.model_executor.layers.fused_moe.moe_permute_unpermute import MoEPermuteScratch
from vllm.v1.worker import workspace as vllm_workspace

from elastic_daemon.errors import PeerLost
from elastic_daemon.rank.experts.kernel_view import ExpertIdRange, KernelIdMapper
from elastic_daemon.rank.worker.workspace import ElasticWorkspace
from tests.contract.models.moe_configs import made_for

pytestmark = [pytest.mark.contract, pytest.mark.newer_vllm]

WIDTH, MAX_TOKENS = 16, 32
FP8 = torch.float8_e4m3fn


class SortCalled(Exception):
    """Raised instead of sorting, with the ids, the expert map and the number of experts."""


def permute(_tokens, ids, _rows, slots, count, *_):
    raise SortCalled(ids, slots, count)


def scatter(ids, _rows, slots, count, *_):
    raise SortCalled(ids, slots, count)


@pytest.fixture(autouse=True)
def manager(monkeypatch):
    fake_ops = SimpleNamespace(
        moe_permute_unpermute_supported=lambda: True,
        moe_permute_sort_workspace_size=lambda rows, ids: rows,
        moe_permute_with_scratch=permute,
        moe_prepare_scatter=scatter,
    )
    monkeypatch.setattr(torch.ops, "_moe_C", fake_ops, raising=False)
    manager = vllm_workspace.WorkspaceManager(torch.device("cpu"))
    monkeypatch.setattr(vllm_workspace, "_manager", manager)
    return manager


def fp8(config, kernel_class=cutlass_moe.CutlassExpertsFp8):
    scale = torch.ones(config.num_local_experts)
    weights = torch.empty(len(scale), 2 * WIDTH, WIDTH, dtype=FP8), torch.empty(len(scale), WIDTH, WIDTH, dtype=FP8)
    return kernel_class(config, moe.fp8_w8a8_moe_quant_config(scale, scale)), weights, torch.ones(1)


def fp8_or_triton(config):
    return fp8(config, TritonOrCutlassExperts)


def w4a8(config):
    slots = config.num_local_experts
    groups, channels = torch.empty(slots, dtype=FP8), torch.ones(slots)
    scales = moe.int4_w4afp8_moe_quant_config(groups, groups, channels, channels, True, True)
    weights = [torch.empty(slots, rows, WIDTH // 8, dtype=torch.int32) for rows in (2 * WIDTH, WIDTH)]
    return cutlass_moe.CutlassExpertsW4A8Fp8(config, scales, None, None, 128), weights, torch.ones(1)


def humming(config, kernel_class=fused_humming_moe.HummingGroupedExperts):
    """Build the kernel without its constructor, which needs a GPU."""
    experts = kernel_class.__new__(kernel_class)
    experts.moe_config, experts.num_experts = config, config.num_local_experts
    experts.estimate_local_valid_shape_m = len
    experts.prepare_buffers = lambda buffer, *_: {"quanted_gate_up_input": torch.empty(len(buffer), WIDTH, dtype=FP8)}
    return experts, (None, None), None


def humming_quantized(config):
    return *humming(config)[:2], torch.ones(1)


KERNELS = [fp8, fp8_or_triton, w4a8, humming, humming_quantized]


class FakeLayer:
    """The parts of rank 0's layer that `KernelIdMapper` uses."""

    def __init__(self, make, group_size, slots, max_ranks=4):
        self.moe_config = made_for(0, group_size, slots, WIDTH, WIDTH)
        self.experts, self._weights, self._scale = make(self.moe_config)
        kernel = SimpleNamespace(fused_experts=self.experts, impl=SimpleNamespace(_fused_experts=self._apply))
        self.quant_method = SimpleNamespace(moe_kernel=kernel)
        config = SimpleNamespace(parallel_config=SimpleNamespace(elastic_ep_max_dp_size=max_ranks))
        config.scheduler_config = SimpleNamespace(max_num_batched_tokens=256)
        with set_current_vllm_config(config):
            self.mapper = KernelIdMapper.for_layer(self)

    def parameters(self):
        yield torch.empty(0)

    def _apply(self, topk_ids, global_num_experts, expert_map):
        tokens = torch.empty(len(topk_ids), WIDTH, dtype=FP8)
        buffer = torch.empty(topk_ids.numel(), 2 * WIDTH, dtype=torch.bfloat16)
        routing = None, topk_ids, MoEActivation.SILU, global_num_experts, expert_map
        self.experts.apply(None, tokens, *self._weights, *routing, self._scale, None, buffer, buffer, None, False)

    def step(self, group_rank, group_size):
        """Run the largest step, routed to the last expert of the first and of the last rank. Return their slots."""
        slots = self.moe_config.num_local_experts
        id_range = ExpertIdRange(group_rank * slots, slots, group_size * slots)
        self.mapper.set_range(id_range)
        expert_map = torch.full((id_range.num_physical,), -1, dtype=torch.int32)
        expert_map[id_range.local_ids] = torch.arange(slots)
        topk_ids = torch.tensor([[slots - 1, id_range.num_physical - 1]] * group_size * MAX_TOKENS, dtype=torch.int32)
        with pytest.raises(SortCalled) as sort:
            self.mapper(
                topk_ids=topk_ids,
                global_num_experts=id_range.num_physical,
                expert_map=expert_map if group_size > 1 else None,
            )
        ids, kernel_map, count = sort.value.args
        assert ids.max() < count and (kernel_map is None or len(kernel_map) == count), "the GPU would read past the map"
        return (ids if kernel_map is None else kernel_map[ids])[0].tolist()


def get_scratch(manager):
    (scratch,) = (
        resource for resource in manager._persistent_resources[0].values() if isinstance(resource, MoEPermuteScratch)
    )
    return scratch


@pytest.mark.parametrize("make", KERNELS)
def test_scratch_grows_with_group_and_captured_buffers_stay_alive(manager, make):
    layer = FakeLayer(make, 2, 8)
    layer.step(0, 2)
    manager.lock()
    first, workspace = weakref.ref(get_scratch(manager).permuted_idx), ElasticWorkspace(manager, 2, 256)
    for group_size in (3, 5, 4):
        workspace.reserve(group_size)
        assert layer.step(0, group_size) == [7, -1]
    assert manager.is_locked()
    assert first() is not None


def test_previous_group_still_works_after_out_of_memory(manager, monkeypatch):
    def out_of_memory(*_):
        raise torch.OutOfMemoryError

    layer = FakeLayer(fp8, 2, 8)
    layer.step(0, 2)
    manager.lock()
    first, workspace = get_scratch(manager), ElasticWorkspace(manager, 2, 256)
    monkeypatch.setattr(torch.ops._moe_C, "moe_permute_sort_workspace_size", out_of_memory)
    with pytest.raises(PeerLost, match=r"\b3 ranks"):
        workspace.reserve(3)
    assert manager.is_locked() and get_scratch(manager) is first
    assert layer.step(1, 2) == [-1, 7]


@pytest.mark.parametrize("make", KERNELS)
@pytest.mark.parametrize(("slots", "warmed_up_for"), [(8, 1), (512, 1), (512, 2)])
def test_kernel_built_for_one_rank_works_in_any_group(manager, make, slots, warmed_up_for):
    layer, last = FakeLayer(make, 1, slots), slots - 1
    layer.step(0, warmed_up_for)
    manager.lock()
    ElasticWorkspace(manager, warmed_up_for, 256).reserve(3)
    assert [layer.step(group_rank, 3) for group_rank in range(3)] == [[last, -1], [-1, -1], [-1, last]]
    assert layer.step(0, 1) == [last, last]
    assert layer.moe_config.num_experts == slots


def test_single_rank_skips_translation_if_not_needed():
    indexed = FakeLayer(lambda config: humming(config, fused_humming_moe.HummingIndexedExperts), 1, 8)
    assert indexed.mapper.num_kernel_ids == FakeLayer(fp8, 1, 8, max_ranks=1).mapper.num_kernel_ids == 8
